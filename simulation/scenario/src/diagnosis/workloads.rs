//! Diagnosis rules for a workload: its replicas, placement, rollout and modelled application.

use serde_json::Value;

use super::evidence::{Disruption, Evidence};
use super::finding::Findings;
use crate::nodes::HOSTNAME_LABEL;
use crate::{FaultType, Millis, Workload, ZONE_LABEL};

/// The fields of a pod spec that restrict its placement. A finding names the first one that is set.
const PLACEMENT_FIELDS: [&str; 4] = [
    "nodeName",
    "affinity.nodeAffinity",
    "affinity.podAffinity",
    "nodeSelector",
];

/// Explains why a workload had too few ready pods. `required_ready` is the number that a failed expectation about the
/// workload requires; it is `None` if the workload only serves a Service that failed.
pub(super) fn diagnose_availability(
    evidence: &Evidence,
    workload: &Workload,
    required_ready: Option<u64>,
    findings: &mut Findings,
) {
    let rules = AvailabilityRules {
        evidence,
        workload,
        required_ready,
    };
    for disruption in evidence.disruptions(&workload.id) {
        match disruption.fault.fault_type {
            FaultType::Rollout => rules.check_rollout(findings),
            // The pods stay ready during these faults.
            FaultType::Latency | FaultType::Errors => {}
            _ => rules.check_lost_replicas(&disruption, findings),
        }
    }
    rules.check_scheduling(findings);
}

/// Explains failures that follow from the model of the workload's application.
pub(super) fn diagnose_application(
    evidence: &Evidence,
    workload: &Workload,
    findings: &mut Findings,
) {
    let application = evidence.scenario.application(&workload.id);

    if let Some(queued) = evidence.timeline.queued.get(&workload.id) {
        let capacity = application.capacity;
        findings.add(
            workload.object,
            "spec.replicas",
            &format!(
                "{queued} requests found a pod at its capacity of {capacity} concurrent requests."
            ),
            "Add replicas, or shorten the calls that the application waits for.",
        );
    }

    let error_rate = application.error_rate;
    if error_rate.0 > 0.0 {
        findings.add(
            workload.object,
            &format!("applications.{}.errorRate", workload.id),
            &format!("The scenario makes {error_rate} of this application's requests fail."),
            "Retry on 5xx in a VirtualService.",
        );
    }
}

struct AvailabilityRules<'a> {
    evidence: &'a Evidence<'a>,
    workload: &'a Workload<'a>,
    required_ready: Option<u64>,
}

impl AvailabilityRules<'_> {
    /// Checks a fault that left too few ready pods: they were either spread unevenly, or too few to begin with.
    fn check_lost_replicas(&self, disruption: &Disruption, findings: &mut Findings) {
        let Disruption { fault, impact } = disruption;
        let replicas = self.workload.replicas();
        let required = self.required_ready.unwrap_or(1);
        let follows_earlier_loss = impact.ready < replicas && impact.lost == 1;
        if follows_earlier_loss || impact.ready - impact.lost >= required {
            return;
        }

        let explanation = format!(
            "The {fault} took {} of the {} ready replicas of {}.",
            impact.lost, impact.ready, self.workload.id
        );
        if self.was_spread_unevenly(disruption) {
            self.suggest_spreading(fault.fault_type, &explanation, findings);
        } else {
            let suggested = (required + impact.lost).max(replicas + 1);
            findings.add(
                self.workload.object,
                "spec.replicas",
                &explanation,
                &format!("Run at least {suggested} replicas."),
            );
        }
    }

    /// Returns true if the lost node or zone had more than its share of the ready pods.
    fn was_spread_unevenly(&self, disruption: &Disruption) -> bool {
        let fault_type = disruption.fault.fault_type;
        if !fault_type.affects_nodes() {
            return false;
        }
        let failure_domains = fault_type.targets(self.evidence.manifests).len().max(1);
        let even_share = disruption.impact.ready.div_ceil(failure_domains as u64);
        disruption.impact.lost > even_share
    }

    fn suggest_spreading(&self, fault_type: FaultType, explanation: &str, findings: &mut Findings) {
        let topology_key = match fault_type {
            FaultType::ZoneLoss => ZONE_LABEL,
            _ => HOSTNAME_LABEL,
        };
        let restriction = placement_restriction(self.workload.pod_spec());
        let field = restriction.unwrap_or("topologySpreadConstraints");
        let action = match restriction {
            Some(_) => "Relax this restriction, and add",
            None => "Add",
        };
        findings.add(
            self.workload.object,
            &format!("spec.template.spec.{field}"),
            explanation,
            &format!("{action} a topologySpreadConstraints entry with topologyKey: {topology_key} and maxSkew: 1."),
        );
    }

    fn check_scheduling(&self, findings: &mut Findings) {
        let Some(message) = self.evidence.timeline.unschedulable.get(&self.workload.id) else {
            return;
        };
        if self.workload.is_daemon_set() {
            return;
        }

        // The PodScheduled condition names the cause only in its message.
        let field = if message.contains("Insufficient") {
            "spec.template.spec.containers[0].resources.requests"
        } else {
            "spec.template.spec"
        };
        findings.add(
            self.workload.object,
            field,
            &format!("A new pod could not be scheduled: {message}"),
            "Keep spare capacity on nodes that the pod may use.",
        );
    }

    fn check_rollout(&self, findings: &mut Findings) {
        let object = self.workload.object;
        if object["spec"]["strategy"]["type"] == "Recreate" {
            findings.add(
                object,
                "spec.strategy.type",
                "Recreate stops all pods before it starts new ones.",
                "Use RollingUpdate.",
            );
        } else if self.required_ready.is_some() {
            self.check_rollout_availability(findings);
        } else {
            self.check_pod_lifecycle(findings);
        }
    }

    fn check_rollout_availability(&self, findings: &mut Findings) {
        // Among several faults, another one may have taken the pods.
        if self.evidence.faults.len() != 1 {
            return;
        }

        let object = self.workload.object;
        let explanation = "The rollout stopped pods before their replacements were ready.";
        if self.workload.is_deployment() {
            findings.add(
                object,
                "spec.strategy.rollingUpdate.maxUnavailable",
                explanation,
                "Set it to 0, with a maxSurge of at least 1.",
            );
        } else {
            findings.add(object, "spec.replicas", explanation, "Add a replica.");
        }
    }

    /// Checks whether pods get requests before they listen, or after they have stopped listening.
    fn check_pod_lifecycle(&self, findings: &mut Findings) {
        let application = self.evidence.scenario.application(&self.workload.id);
        let container = &self.workload.pod_spec()["containers"][0];
        let has_probe =
            !container["readinessProbe"].is_null() || !container["startupProbe"].is_null();
        let has_pre_stop_hook = !container["lifecycle"]["preStop"].is_null();

        let startup = application.startup;
        if !has_probe && startup > Millis::ZERO {
            findings.add(
                self.workload.object,
                "spec.template.spec.containers[0].readinessProbe",
                &format!("New pods get requests at once, but need {startup} to start."),
                "Add a readiness probe.",
            );
        } else if !has_pre_stop_hook && application.shutdown == Millis::ZERO {
            findings.add(
                self.workload.object,
                "spec.template.spec.containers[0].lifecycle.preStop",
                "Old pods stop listening before their clients learn that they are terminating.",
                "Add a preStop hook that sleeps for a few seconds.",
            );
        }
    }
}

/// Returns the first field of a pod spec that restricts its placement to more than an OS or a CPU architecture.
fn placement_restriction(pod_spec: &Value) -> Option<&'static str> {
    PLACEMENT_FIELDS.into_iter().find(|field| {
        let pointer = format!("/{}", field.replace('.', "/"));
        pod_spec
            .pointer(&pointer)
            .is_some_and(|value| !selects_only_platform(value))
    })
}

fn selects_only_platform(selector: &Value) -> bool {
    let Some(labels) = selector.as_object() else {
        return false;
    };
    labels.keys().all(|key| {
        matches!(
            key.trim_start_matches("beta."),
            "kubernetes.io/os" | "kubernetes.io/arch"
        )
    })
}
