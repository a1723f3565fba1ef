//! Diagnosis rules for drains and rollouts: those that do not finish, take too many pods or lose requests.

use super::evidence::Evidence;
use super::{admission, has_failures, overload, pods, workloads};
use crate::cause::Predicate;
use crate::finding::Findings;
use crate::inference::required_by_budget;
use crate::manifests::Budget;
use crate::{
    FaultType, Finding, Millis, PlannedFault, Rule, Severity, Symptom, SymptomKind, Workload,
};

pub(super) fn explain_stuck_rollout(
    evidence: &Evidence,
    workload: &Workload,
    symptom: &Symptom,
    findings: &mut Findings,
) {
    let id = &workload.id;
    let unschedulable = evidence.timeline.unschedulable.get(id);
    let waits_for_volume = evidence.has_symptom(id, &SymptomKind::AttachFailed)
        || unschedulable.is_some_and(|pod| pod.involves(Predicate::ReadWriteOncePod));
    if waits_for_volume && workload.is_deployment() {
        return findings.add(
            Rule::StuckRollout,
            workload.object,
            "spec.strategy.type",
            "The rollout never finishes: the new pod waits for a ReadWriteOnce volume, which the old pod keeps until the new one is ready.",
            "Use Recreate, or a StatefulSet.",
        );
    }

    // A quota or a host port is a more specific cause than the strategy.
    let has_host_port = workload.host_port_field().is_some();
    if let Some(unschedulable) = unschedulable
        && !has_host_port
        && !workload.is_stateful_set()
    {
        return findings.add(
            Rule::StuckRollout,
            workload.object,
            max_unavailable_field(workload),
            &format!(
                "The rollout never finishes: no old pod may stop first, and the new one cannot be scheduled: {}",
                unschedulable.reasons
            ),
            "Make room for one more pod, or set maxUnavailable to 1.",
        );
    }
    let mut causes = Findings::default();
    pods::explain_missing_pods(evidence, workload, &mut causes);
    findings.extend(causes.map(|cause| Finding {
        explanation: format!("The rollout never finishes. {}", cause.explanation),
        ..cause
    }));

    if findings.is_empty() && symptom.cause.is_webhook_rejection() {
        admission::explain_rejection(evidence, workload, symptom, findings);
    } else if findings.is_empty() {
        let field = if workload.is_deployment() {
            "spec.progressDeadlineSeconds"
        } else {
            "spec.updateStrategy"
        };
        findings.add(
            Rule::StuckRollout,
            workload.object,
            field,
            &format!("The rollout failed: {}.", symptom.message),
            "Allow for the time that a pod needs to become available.",
        );
    }
}

pub(super) fn explain_stuck_drain(
    evidence: &Evidence,
    workload: &Workload,
    symptom: &Symptom,
    findings: &mut Findings,
) {
    let id = &workload.id;
    let replicas = evidence.manifests.min_replicas(workload);
    let budgets = evidence.manifests.budgets_of(workload);
    let is_kill = |symptom: &Symptom| {
        matches!(
            symptom.kind,
            SymptomKind::ProbeRestart(_) | SymptomKind::OomKilled(_)
        )
    };
    match budgets[..] {
        _ if budgets.is_empty() || symptom.cause.is_webhook_rejection() => {
            admission::explain_rejection(evidence, workload, symptom, findings)
        }
        [budget] if required_by_budget(budget, replicas) >= replicas => {
            let autoscaled = evidence
                .manifests
                .autoscaler_of(workload)
                .map_or("", |_| ", its autoscaler's minReplicas");
            let suggestion = if replicas == 1 {
                "Use maxUnavailable: 1 if each drain may interrupt the only pod. If it may not, suppress this finding."
            } else {
                "Use maxUnavailable: 1."
            };
            findings.add(
                Rule::StuckDrain,
                budget.object,
                budget_field(budget),
                &format!("No drain finishes, because the budget allows no eviction while {id} has {replicas} pod(s){autoscaled}."),
                suggestion,
            );
        }
        [_] if evidence.symptoms_of(id).any(is_kill) => {
            overload::explain_kills(evidence, workload, findings)
        }
        [budget] => {
            pods::explain_missing_pods(evidence, workload, findings);
            if !findings.is_empty() {
                return;
            }
            findings.add(
                Rule::StuckDrain,
                budget.object,
                budget_field(budget),
                &format!("A drain did not finish, because too few pods of {id} became ready for another eviction."),
                "Make sure that an evicted pod can run on another node, and that the selector matches only this workload.",
            );
        }
        _ => {
            for budget in budgets {
                let explanation =
                    format!("No drain finishes, because several budgets select the pods of {id}.");
                findings.add(
                    Rule::StuckDrain,
                    budget.object,
                    "spec.selector",
                    &explanation,
                    "Give each pod at most one budget.",
                );
            }
        }
    }
}

/// Explains why a drain or a rollout left fewer than `required` ready pods.
pub(super) fn explain_shortage(
    evidence: &Evidence,
    workload: &Workload,
    fault: &PlannedFault,
    required: u64,
    findings: &mut Findings,
) {
    let object = workload.object;
    let explanation = format!(
        "The {fault} left {} with fewer than {required} ready pod(s).",
        workload.id
    );
    let is_rollout = fault.fault_type == FaultType::Rollout;
    let has_exclusive_volume = !evidence.manifests.exclusive_claims_of(workload).is_empty();
    let can_surge = is_rollout
        && !workload.is_stateful_set()
        && !has_exclusive_volume
        && !evidence.application(workload).single_writer;

    if workload.replicas() <= required && !can_surge {
        workloads::suggest_replicas(evidence, workload, &explanation, required + 1, findings);
    } else if is_rollout && workload.uses_recreate() {
        let finding = Finding::new(
            Rule::RolloutOutage,
            object,
            "spec.strategy.type",
            "Recreate stops all pods before it starts new ones.",
            "Use RollingUpdate, if two versions may run at the same time.",
        );
        // Several replicas or a delay before SIGTERM show that the outage was not chosen.
        let has_delay = workload
            .containers()
            .any(|container| container.pre_stop_time() > Millis::ZERO);
        findings.insert(match workload.replicas() > 1 || has_delay {
            true => finding,
            false => finding.with_severity(Severity::Warning),
        });
    } else if is_rollout {
        let suggestion = if can_surge {
            "Set it to 0, with a maxSurge of at least 1."
        } else {
            "Set it to 1."
        };
        let finding = Finding::new(
            Rule::RolloutOutage,
            object,
            max_unavailable_field(workload),
            "The rollout stopped pods before their replacements were ready.",
            suggestion,
        );
        // With one replica, this setting is how a rollout finishes on a single node.
        findings.insert(match workload.replicas() {
            1 => finding.with_severity(Severity::Warning),
            _ => finding,
        });
    } else {
        let (object, field, suggestion) = match evidence.manifests.budgets_of(workload).first() {
            Some(&budget) => (
                budget.object,
                budget_field(budget),
                "Use maxUnavailable: 1.",
            ),
            None => (
                object,
                "PodDisruptionBudget",
                "Add a PodDisruptionBudget with maxUnavailable: 1 that selects these pods.",
            ),
        };
        findings.add(
            Rule::DisruptionBudget,
            object,
            field,
            &explanation,
            suggestion,
        );
    }
}

/// Checks whether the pods of a workload got requests for `service` before they listened, or after they had stopped.
pub(super) fn explain_lost_requests(
    evidence: &Evidence,
    service: &str,
    workload: &Workload,
    findings: &mut Findings,
) {
    let application = evidence.application(workload);
    let mut faults = evidence.maintenance_of(workload);
    let Some(fault) = faults.find(|fault| has_failures(evidence.seconds_of(fault), service)) else {
        return;
    };
    if application.single_writer {
        return;
    }

    for service in evidence.manifests.services_of(workload) {
        if service.publishes_unready_pods() && !service.is_headless() {
            let explanation =
                format!("During the {fault}, requests went to pods that were not ready.");
            let finding = Finding::new(
                Rule::UnreadyEndpoints,
                service.object,
                "spec.publishNotReadyAddresses",
                &explanation,
                "Set it only on a headless Service for peer discovery.",
            );
            findings.insert(match workload.replicas() {
                1 => finding.with_severity(Severity::Warning),
                _ => finding,
            });
        }
    }

    explain_early_requests(evidence, workload, fault, findings);

    let main = evidence.main_container(workload);
    let propagation = evidence.scenario.profile.endpoint_propagation();
    if !main.has_unknown_pre_stop() && main.pre_stop_time() + application.shutdown <= propagation {
        let finding = Finding::new(
            Rule::PreStop,
            workload.object,
            &main.field("lifecycle.preStop"),
            &format!(
                "During the {fault}, old pods stopped listening before their clients knew, which takes up to {propagation}."
            ),
            "Add a preStop hook that sleeps for 5 seconds. If the application keeps listening after SIGTERM, measure that with --measure.",
        );
        findings.insert(finding.with_severity(severity_of_model(application.known.shutdown)));
    }

    let needed = propagation + application.latency_p99.unwrap_or(application.latency);
    if workload.grace_period() < needed {
        let finding = Finding::new(
            Rule::GracePeriod,
            workload.object,
            &workload.pod_field("terminationGracePeriodSeconds"),
            &format!(
                "During the {fault}, old pods were killed before their last requests had finished, which takes {needed}."
            ),
            "Raise the grace period.",
        );
        findings.insert(finding.with_severity(Severity::Warning));
    }
}

/// Explains why the members of a quorum were down together during a drain or a rollout, with or without load.
pub(super) fn explain_lost_quorum(
    evidence: &Evidence,
    workload: &Workload,
    findings: &mut Findings,
) {
    let quorum = evidence.application(workload).quorum;
    for fault in evidence.maintenance_of(workload) {
        explain_early_requests(evidence, workload, fault, findings);
    }
    if findings.is_empty() && evidence.has_only_maintenance() {
        workloads::explain_availability(evidence, workload, quorum, findings);
    }
}

/// Checks whether new pods counted as ready before they listened.
fn explain_early_requests(
    evidence: &Evidence,
    workload: &Workload,
    fault: &PlannedFault,
    findings: &mut Findings,
) {
    let application = evidence.application(workload);
    let main = evidence.main_container(workload);
    let has_probe = main.spec.startup_probe.is_some()
        || workload
            .containers()
            .any(|container| !container.is_init && container.spec.readiness_probe.is_some());
    let startup = application.startup;
    if !has_probe && startup > main.post_start_time() {
        let finding = Finding::new(
            Rule::ReadinessProbe,
            workload.object,
            &main.field("readinessProbe"),
            &format!(
                "During the {fault}, new pods counted as ready at once, but needed {startup} to start."
            ),
            "Add a readiness probe.",
        );
        let mut causes = Findings::default();
        causes.insert(finding.with_severity(severity_of_model(application.known.startup)));
        findings.extend(workloads::grade_quorum(evidence, workload, fault, causes));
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
