//! Diagnosis rules for a workload's number of replicas and their placement.

use super::suspect::{Disruption, Suspect};
use super::{maintenance, overload, pods};
use crate::finding::Findings;
use crate::inference::is_data_store;
use crate::manifests::Toleration;
use crate::nodes::HOSTNAME_LABEL;
use crate::timeline::ready_counts;
use crate::{
    FaultType, Finding, PlannedFault, Profile, Rule, Severity, SymptomKind, Workload, ZONE_LABEL,
};

/// Explains why a workload had fewer than `required` ready pods, if it had.
pub(super) fn explain_availability(workload: &Suspect, required: u64, findings: &mut Findings) {
    let evidence = workload.evidence;
    let falls_short = |seconds| ready_counts(seconds, &workload.id).any(|ready| ready < required);
    for disruption in workload.disruptions() {
        let fault = disruption.fault;
        let mut causes = Findings::default();
        match fault.fault_type {
            FaultType::Rollout | FaultType::Drain | FaultType::NodeUpgrade => {
                if disruption.impact.ready >= required && falls_short(evidence.seconds_of(fault)) {
                    maintenance::explain_shortage(workload, fault, required, &mut causes);
                }
            }
            // These faults take no pod away.
            FaultType::Latency | FaultType::Errors | FaultType::Slowdown | FaultType::JobHang => {}
            _ => explain_lost_replicas(workload, &disruption, required, &mut causes),
        }
        findings.extend(grade_quorum(workload, fault, causes));
    }

    if falls_short(&evidence.timeline.seconds) || workload.is_overloaded() {
        pods::explain_missing_pods(workload, findings);
    } else {
        overload::explain_kills(workload, findings);
    }
}

/// Turns the causes of a fault's effect on a workload into those of a lost quorum, if the workload has lost one.
pub(super) fn grade_quorum(
    workload: &Suspect,
    fault: &PlannedFault,
    causes: Findings,
) -> Vec<Finding> {
    let quorum = workload.application.quorum;
    let seconds = &workload.evidence.timeline.seconds;
    let is_lost = workload.has_symptom(&SymptomKind::QuorumLost)
        || ready_counts(seconds, &workload.id).any(|ready| ready < quorum);
    if !is_lost {
        return causes.into_vec();
    }

    // Few teams expect to survive the loss of a zone without having planned for it.
    let is_known = workload.application.known.quorum;
    let severity = match is_known && fault.fault_type != FaultType::ZoneLoss {
        true => Severity::Error,
        false => Severity::Warning,
    };
    causes.map(|finding| Finding {
        rule: Rule::QuorumLost,
        severity,
        explanation: format!("{} The quorum of {quorum} was lost.", finding.explanation),
        ..finding
    })
}

/// Explains why the replacements for the pods of a lost node came late.
pub(super) fn explain_slow_failover(workload: &Suspect, findings: &mut Findings) {
    let scenario = workload.evidence.scenario;
    let takes_all = |Disruption { fault, impact }| {
        fault.fault_type.affects_nodes() && impact.lost == impact.ready
    };
    let waiting_time = match workload.lost_node_toleration() {
        Toleration::Forever => "ever".into(),
        Toleration::For(time) => time.to_string(),
        Toleration::Default if scenario.profile == Profile::Kubernetes => {
            scenario.profile.default_toleration().to_string()
        }
        Toleration::Default => return,
    };

    // More replicas or their spreading would remove the outage, unless the scenario allows for one.
    if scenario.mode.has_own_expectations
        && workload.is_deployment()
        && can_add_replicas(workload)
        && workload.disruptions().any(takes_all)
    {
        findings
            .add(Rule::SlowFailover, workload.object, &workload.pod_field("tolerations"))
            .because(format!("The pods of a lost node stay on it for {waiting_time} before they are replaced."))
            .suggest("Tolerate node.kubernetes.io/unreachable and not-ready with a shorter tolerationSeconds.");
    }
}

/// Returns true if another replica would share the work. That of a database would have its own data, or corrupt shared data.
pub(super) fn can_add_replicas(workload: &Suspect) -> bool {
    !workload.is_daemon_set() && !is_data_store(workload, &workload.application)
}

/// Suggests `count` replicas if that is safe, and otherwise the nearest remedy that is.
pub(super) fn suggest_replicas(
    workload: &Suspect,
    explanation: &str,
    count: u64,
    findings: &mut Findings,
) {
    let mut add = |rule, object, field: &str, suggestion: &str| {
        findings
            .add(rule, object, field)
            .because(explanation)
            .suggest(suggestion);
    };
    let object = workload.object;
    let rule = match workload.replicas() {
        1 => Rule::SingleReplica,
        _ => Rule::TooFewReplicas,
    };

    if workload.application.quorum > 0 {
        let suggestion = "Run an odd number of members, at least 3, in at least 3 zones.";
        add(Rule::TooFewReplicas, object, "spec.replicas", suggestion);
    } else if workload.is_daemon_set() {
        let field = workload.pod_field("nodeSelector");
        let suggestion = "Run the DaemonSet on nodes in several zones.";
        add(Rule::TooFewReplicas, object, &field, suggestion);
    } else if !can_add_replicas(workload) {
        let field = pods::storage_field(workload);
        let suggestion = "Do not scale a single writer. Use the application's own failover, or accept the downtime with a suppression.";
        add(Rule::SingleReplica, object, &field, suggestion);
    } else if let Some(autoscaler) = workload.autoscaler() {
        let suggestion = format!("Set it to at least {count}.");
        add(rule, autoscaler.object, "spec.minReplicas", &suggestion);
    } else if workload.replicas() == 1 {
        let suggestion = format!(
            "Run at least {count} replicas if several pods can safely run at once. Otherwise, set singleWriter in the scenario."
        );
        add(rule, object, "spec.replicas", &suggestion);
    } else {
        let suggestion = format!("Run at least {count} replicas.");
        add(rule, object, "spec.replicas", &suggestion);
    }
}

/// Checks a fault that left too few ready pods: they were either spread unevenly, or too few to begin with.
fn explain_lost_replicas(
    workload: &Suspect,
    disruption: &Disruption,
    required: u64,
    findings: &mut Findings,
) {
    let Disruption { fault, impact } = disruption;
    let replicas = workload.replicas();
    let follows_earlier_loss = impact.ready < replicas && impact.lost == 1;
    if follows_earlier_loss || impact.ready - impact.lost >= required {
        return;
    }

    let explanation = format!(
        "The {fault} took {} of the {} ready replicas of {}.",
        impact.lost, impact.ready, workload.id
    );
    let failure_domains = fault.fault_type.targets(workload.evidence.manifests);
    let even_share = impact.ready.div_ceil(failure_domains.len().max(1) as u64);
    if fault.fault_type.affects_nodes() && impact.lost > even_share {
        suggest_spreading(workload, fault.fault_type, &explanation, findings);
    } else {
        let count = (required + impact.lost).max(replicas + 1);
        suggest_replicas(workload, &explanation, count, findings);
    }
}

fn suggest_spreading(
    workload: &Suspect,
    fault_type: FaultType,
    explanation: &str,
    findings: &mut Findings,
) {
    if pods::explain_pinning_volumes(workload, explanation, findings) {
        return;
    }

    let topology_key = match fault_type {
        FaultType::ZoneLoss => ZONE_LABEL,
        _ => HOSTNAME_LABEL,
    };
    let (field, action) = match placement_restriction(workload) {
        Some(restriction) => (restriction, "Relax this restriction, and add"),
        None => ("topologySpreadConstraints", "Add"),
    };
    findings
        .add(Rule::Spreading, workload.object, &workload.pod_field(field))
        .because(explanation)
        .suggest(format!("{action} a topologySpreadConstraints entry with topologyKey: {topology_key}, maxSkew: 1 and DoNotSchedule."));
}

/// Returns the first field of a pod spec that restricts its placement to more than an OS or a CPU architecture.
pub(super) fn placement_restriction(workload: &Workload) -> Option<&'static str> {
    let pod_spec = workload.pod_spec();
    let mut selected_labels = pod_spec.node_selector.iter().flatten();
    if pod_spec.node_name.is_some() {
        Some("nodeName")
    } else if has_rules(workload.node_affinity()) {
        Some("affinity.nodeAffinity")
    } else if has_rules(workload.pod_affinity()) {
        Some("affinity.podAffinity")
    } else if selected_labels.any(|(key, _)| !is_platform_label(key)) {
        Some("nodeSelector")
    } else {
        None
    }
}

fn has_rules<A: Default + PartialEq>(affinity: Option<&A>) -> bool {
    affinity.is_some_and(|affinity| *affinity != A::default())
}

fn is_platform_label(key: &str) -> bool {
    matches!(
        key.trim_start_matches("beta."),
        "kubernetes.io/os" | "kubernetes.io/arch"
    )
}
