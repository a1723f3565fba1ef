//! Diagnosis rules for drains and rollouts: those that do not finish, take too many pods or lose requests.

use super::{Suspect, admission, overload, pods, workloads};
use crate::cause::{Predicate, Unschedulable};
use crate::finding::Findings;
use crate::inference::required_by_budget;
use crate::manifests::Budget;
use crate::timeline::has_failures;
use crate::{
    FaultType, Finding, Millis, PlannedFault, Rule, Severity, Symptom, SymptomKind, Workload,
};

pub(super) fn explain_stuck_rollout(
    workload: &Suspect,
    symptom: &Symptom,
    findings: &mut Findings,
) {
    let unschedulable = workload.unschedulable();
    let has_busy_claim = |pod: &Unschedulable| pod.involves(Predicate::ReadWriteOncePod);
    let waits_for_volume = workload.has_symptom(&SymptomKind::AttachFailed)
        || unschedulable.as_ref().is_some_and(has_busy_claim);
    if waits_for_volume && workload.is_deployment() {
        return findings
            .add(Rule::StuckRollout, workload.object, "spec.strategy.type")
            .because("The rollout never finishes: the new pod waits for a ReadWriteOnce volume, which the old pod keeps until the new one is ready.")
            .suggest("Use Recreate, or a StatefulSet.");
    }

    // A quota or a host port is a more specific cause than the strategy.
    if let Some(unschedulable) = unschedulable
        && workload.host_port_field().is_none()
        && !workload.is_stateful_set()
    {
        return findings
            .add(Rule::StuckRollout, workload.object, max_unavailable_field(workload))
            .because(format!(
                "The rollout never finishes: no old pod may stop first, and the new one cannot be scheduled: {}",
                unschedulable.reasons
            ))
            .suggest("Make room for one more pod, or set maxUnavailable to 1.");
    }
    let mut causes = Findings::default();
    pods::explain_missing_pods(workload, &mut causes);
    findings.extend(causes.map(|cause| Finding {
        explanation: format!("The rollout never finishes. {}", cause.explanation),
        ..cause
    }));

    if findings.is_empty() && symptom.is_webhook_rejection() {
        admission::explain_rejection(workload, symptom, findings);
    } else if findings.is_empty() {
        let field = match workload.is_deployment() {
            true => "spec.progressDeadlineSeconds",
            false => "spec.updateStrategy",
        };
        findings
            .add(Rule::StuckRollout, workload.object, field)
            .because(format!("The rollout failed: {}.", symptom.message))
            .suggest("Allow for the time that a pod needs to become available.");
    }
}

pub(super) fn explain_stuck_drain(workload: &Suspect, symptom: &Symptom, findings: &mut Findings) {
    let id = &workload.id;
    let replicas = workload.evidence.manifests.min_replicas(workload);
    let budgets = workload.evidence.manifests.budgets_of(workload);
    let was_killed = workload.symptoms().any(|symptom| symptom.kind.is_kill());
    match budgets[..] {
        _ if budgets.is_empty() || symptom.is_webhook_rejection() => {
            admission::explain_rejection(workload, symptom, findings)
        }
        [budget] if required_by_budget(budget, replicas) >= replicas => {
            let autoscaled = match workload.autoscaler() {
                Some(_) => ", its autoscaler's minReplicas",
                None => "",
            };
            let suggestion = if replicas == 1 {
                "Use maxUnavailable: 1 if each drain may interrupt the only pod. If it may not, suppress this finding."
            } else {
                "Use maxUnavailable: 1."
            };
            findings
                .add(Rule::StuckDrain, budget.object, budget_field(budget))
                .because(format!("No drain finishes, because the budget allows no eviction while {id} has {replicas} pod(s){autoscaled}."))
                .suggest(suggestion);
        }
        [_] if was_killed => overload::explain_kills(workload, findings),
        [budget] => {
            pods::explain_missing_pods(workload, findings);
            if findings.is_empty() {
                findings
                    .add(Rule::StuckDrain, budget.object, budget_field(budget))
                    .because(format!("A drain did not finish, because too few pods of {id} became ready for another eviction."))
                    .suggest("Make sure that an evicted pod can run on another node, and that the selector matches only this workload.");
            }
        }
        _ => {
            for budget in budgets {
                findings
                    .add(Rule::StuckDrain, budget.object, "spec.selector")
                    .because(format!(
                        "No drain finishes, because several budgets select the pods of {id}."
                    ))
                    .suggest("Give each pod at most one budget.");
            }
        }
    }
}

/// Explains why a drain or a rollout left fewer than `required` ready pods.
pub(super) fn explain_shortage(
    workload: &Suspect,
    fault: &PlannedFault,
    required: u64,
    findings: &mut Findings,
) {
    let manifests = workload.evidence.manifests;
    let object = workload.object;
    let id = &workload.id;
    let explanation = format!("The {fault} left {id} with fewer than {required} ready pod(s).");
    let is_rollout = fault.fault_type == FaultType::Rollout;
    let can_surge = is_rollout
        && !workload.is_stateful_set()
        && manifests.exclusive_claims_of(workload).is_empty()
        && !workload.application.single_writer;

    if workload.replicas() <= required && !can_surge {
        workloads::suggest_replicas(workload, &explanation, required + 1, findings);
    } else if is_rollout && workload.uses_recreate() {
        // Several replicas or a delay before SIGTERM show that the outage was not chosen.
        let has_delay = workload
            .containers()
            .any(|container| container.pre_stop_time() > Millis::ZERO);
        findings
            .add(Rule::RolloutOutage, object, "spec.strategy.type")
            .warning_if(workload.replicas() <= 1 && !has_delay)
            .because("Recreate stops all pods before it starts new ones.")
            .suggest("Use RollingUpdate, if two versions may run at the same time.");
    } else if is_rollout {
        let suggestion = match can_surge {
            true => "Set it to 0, with a maxSurge of at least 1.",
            false => "Set it to 1.",
        };
        // With one replica, this setting is how a rollout finishes on a single node.
        findings
            .add(Rule::RolloutOutage, object, max_unavailable_field(workload))
            .warning_if(workload.replicas() == 1)
            .because("The rollout stopped pods before their replacements were ready.")
            .suggest(suggestion);
    } else if let Some(&budget) = manifests.budgets_of(workload).first() {
        findings
            .add(Rule::DisruptionBudget, budget.object, budget_field(budget))
            .because(explanation)
            .suggest("Use maxUnavailable: 1.");
    } else {
        findings
            .add(Rule::DisruptionBudget, object, "PodDisruptionBudget")
            .because(explanation)
            .suggest("Add a PodDisruptionBudget with maxUnavailable: 1 that selects these pods.");
    }
}

/// Checks whether the pods of a workload got requests for `service` before they listened, or after they had stopped.
pub(super) fn explain_lost_requests(workload: &Suspect, service: &str, findings: &mut Findings) {
    let evidence = workload.evidence;
    let application = &workload.application;
    let mut faults = workload.maintenance();
    let Some(fault) = faults.find(|fault| has_failures(evidence.seconds_of(fault), service)) else {
        return;
    };
    if application.single_writer {
        return;
    }

    for service in evidence.manifests.services_of(workload) {
        if service.publishes_unready_pods() && !service.is_headless() {
            let field = "spec.publishNotReadyAddresses";
            findings
                .add(Rule::UnreadyEndpoints, service.object, field)
                .warning_if(workload.replicas() == 1)
                .because(format!(
                    "During the {fault}, requests went to pods that were not ready."
                ))
                .suggest("Set it only on a headless Service for peer discovery.");
        }
    }

    explain_early_requests(workload, fault, findings);

    let main = workload.main_container();
    let propagation = evidence.scenario.profile.endpoint_propagation();
    if !main.has_unknown_pre_stop() && main.pre_stop_time() + application.shutdown <= propagation {
        findings
            .add(Rule::PreStop, workload.object, &main.field("lifecycle.preStop"))
            .with_severity(severity_of_model(application.known.shutdown))
            .because(format!("During the {fault}, old pods stopped listening before their clients knew, which takes up to {propagation}."))
            .suggest("Add a preStop hook that sleeps for 5 seconds. If the application keeps listening after SIGTERM, measure that with --measure.");
    }

    let needed = propagation + application.latency_p99.unwrap_or(application.latency);
    if workload.grace_period() < needed {
        let field = workload.pod_field("terminationGracePeriodSeconds");
        findings
            .add(Rule::GracePeriod, workload.object, &field)
            .with_severity(Severity::Warning)
            .because(format!("During the {fault}, old pods were killed before their last requests had finished, which takes {needed}."))
            .suggest("Raise the grace period.");
    }
}

/// Explains why the members of a quorum were down together during a drain or a rollout, with or without load.
pub(super) fn explain_lost_quorum(workload: &Suspect, findings: &mut Findings) {
    for fault in workload.maintenance() {
        explain_early_requests(workload, fault, findings);
    }
    if findings.is_empty() && workload.evidence.has_only_maintenance() {
        workloads::explain_availability(workload, workload.application.quorum, findings);
    }
}

/// Checks whether new pods counted as ready before they listened.
fn explain_early_requests(workload: &Suspect, fault: &PlannedFault, findings: &mut Findings) {
    let main = workload.main_container();
    let has_probe = main.spec.startup_probe.is_some()
        || workload
            .containers()
            .any(|container| !container.is_init && container.spec.readiness_probe.is_some());
    let startup = workload.application.startup;
    if !has_probe && startup > main.post_start_time() {
        let mut causes = Findings::default();
        causes
            .add(Rule::ReadinessProbe, workload.object, &main.field("readinessProbe"))
            .with_severity(severity_of_model(workload.application.known.startup))
            .because(format!("During the {fault}, new pods counted as ready at once, but needed {startup} to start."))
            .suggest("Add a readiness probe.");
        findings.extend(workloads::grade_quorum(workload, fault, causes));
    }
}

/// Returns the severity of a finding that depends on a field of the application's model.
fn severity_of_model(is_known: bool) -> Severity {
    match is_known {
        true => Severity::Warning,
        false => Severity::Note,
    }
}

fn max_unavailable_field(workload: &Workload) -> &'static str {
    match workload.is_deployment() {
        true => "spec.strategy.rollingUpdate.maxUnavailable",
        false => "spec.updateStrategy.rollingUpdate.maxUnavailable",
    }
}

fn budget_field(budget: Budget) -> &'static str {
    match budget.spec.max_unavailable.is_none() {
        true => "spec.minAvailable",
        false => "spec.maxUnavailable",
    }
}
