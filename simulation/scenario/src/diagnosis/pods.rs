//! Diagnosis rules for pods that cannot be created, scheduled or started.

use k8s_openapi::api::scheduling::v1::PriorityClass;
use trireme_model::meta;

use super::{Suspect, admission, overload, workloads};
use crate::cause::{Predicate, Unschedulable};
use crate::finding::Findings;
use crate::manifests::{Decoded, is_empty, is_shared_claim};
use crate::{Manifests, Rule, SymptomKind, Workload};

const OWN_CLAIMS: &str = "Give each pod its own claim. Use ReadWriteMany only if the application supports several writers.";
const SPARE_NODES: &str =
    "Keep spare capacity on nodes that the pod may use, and describe those nodes in the scenario.";

/// Applies all rules to a workload that lacks ready pods.
pub(super) fn explain_missing_pods(workload: &Suspect, findings: &mut Findings) {
    if let Some(symptom) = workload.symptom(&SymptomKind::CreateRejected) {
        admission::explain_rejection(workload, symptom, findings);
    }
    if workload.has_symptom(&SymptomKind::AttachFailed) {
        explain_shared_claims(workload, findings);
    }
    if let Some(unschedulable) = &workload.unschedulable() {
        explain_priority(workload, unschedulable, findings);
        explain_unschedulable(workload, unschedulable, findings);
    }

    if workload.starts_in_order()
        && !workload.evidence.timeline.has_started()
        && workload.has_symptom(&SymptomKind::NoQuorum)
    {
        let field = "spec.podManagementPolicy";
        findings
            .add(Rule::StartOrder, workload.object, field)
            .because(
                "The first pod is not ready without a quorum, and the others wait for the first.",
            )
            .suggest("Use Parallel.");
    }
    overload::explain_kills(workload, findings);
    overload::explain_unready_probes(workload, findings);
}

fn explain_shared_claims(workload: &Suspect, findings: &mut Findings) {
    // A single pod waits for its predecessor, which the rules for rollouts and lost nodes explain.
    if workload.replicas() == 1
        && workload.evidence.timeline.has_started()
        && !workload.has_symptom(&SymptomKind::NotRecovered)
    {
        return;
    }

    let id = &workload.id;
    let explanation = format!("A pod of {id} cannot use the volume, because another pod has it.");
    for claim in workload.evidence.manifests.exclusive_claims_of(workload) {
        findings
            .add(Rule::AccessMode, claim.object, "spec.accessModes")
            .because(&explanation)
            .suggest(OWN_CLAIMS);
    }
}

fn priority_of(manifests: &Manifests, workload: &Workload) -> i32 {
    let name = workload.pod_spec().priority_class_name.as_deref();
    let name = name.unwrap_or_default();
    if name.starts_with("system-") {
        return i32::MAX;
    }
    let is_chosen = |class: &Decoded<PriorityClass>| {
        meta::name(class.object) == name
            || name.is_empty() && class.spec.global_default == Some(true)
    };
    let class = manifests.all().find(is_chosen);
    class.and_then(|class| class.spec.value).unwrap_or(0)
}

fn explain_priority(workload: &Suspect, unschedulable: &Unschedulable, findings: &mut Findings) {
    let manifests = workload.evidence.manifests;
    let has_started = workload.evidence.timeline.has_started();
    let was_displaced = workload.has_symptom(&SymptomKind::Preempted)
        || !has_started && unschedulable.involves(Predicate::Resources);
    let priority = priority_of(manifests, workload);
    let mut rivals = manifests
        .pod_owners()
        .filter(|other| !other.is_daemon_set() && priority_of(manifests, other) > priority);
    if was_displaced && let Some(rival) = rivals.next() {
        let field = workload.pod_field("priorityClassName");
        findings
            .add(Rule::Unschedulable, workload.object, &field)
            .because(format!(
                "Pods with a higher priority, such as those of {}, took the place of its pods.",
                rival.id
            ))
            .suggest("Give the more important workload the higher priority.");
    }
}

fn explain_unschedulable(workload: &Suspect, pod: &Unschedulable, findings: &mut Findings) {
    let reasons = &pod.reasons;
    let explanation = format!("A pod of {} could not be scheduled: {reasons}", workload.id);
    if pod.failed.contains(&Predicate::ReadWriteOncePod) {
        return explain_shared_claims(workload, findings);
    }

    let mut is_explained = false;
    for predicate in &pod.failed {
        let (field, suggestion) = match predicate {
            Predicate::PodAntiAffinity => (
                workload.pod_field("affinity.podAntiAffinity"),
                "Keep a spare node or zone, or make the rule preferred.",
            ),
            Predicate::PodAffinity => (
                workload.pod_field("affinity.podAffinity"),
                "Check its selector, or make the rule preferred.",
            ),
            Predicate::TopologySpread => (
                workload.pod_field("topologySpreadConstraints"),
                "Set nodeTaintsPolicy: Honor, or use ScheduleAnyway.",
            ),
            Predicate::HostPorts => (
                workload.host_port_field().unwrap_or_default(),
                "Keep a spare node, let rollouts stop an old pod first, or use a Service instead of the host port.",
            ),
            Predicate::Resources => (
                workload.main_container().field("resources.requests"),
                SPARE_NODES,
            ),
            Predicate::ReadWriteOncePod | Predicate::Volumes => continue,
        };
        findings
            .add(Rule::Unschedulable, workload.object, &field)
            .because(&explanation)
            .suggest(suggestion);
        is_explained = true;
    }

    if pod.failed.contains(&Predicate::Volumes) {
        is_explained |= !workload.evidence.timeline.has_started()
            && explain_pinning_volumes(workload, &explanation, findings);
        if !is_explained {
            let field = storage_field(workload);
            findings
                .add(Rule::Unschedulable, workload.object, &field)
                .because(explanation)
                .suggest("Use storage that another node for this pod can reach.");
        }
    } else if !is_explained && !workload.is_daemon_set() {
        let restriction = workloads::placement_restriction(workload);
        let field = workload.pod_field(restriction.unwrap_or("tolerations"));
        findings
            .add(Rule::Unschedulable, workload.object, &field)
            .because(explanation)
            .suggest(SPARE_NODES);
    }
}

/// Names the volumes that decide where a workload's pods run. Returns false if there are none.
pub(super) fn explain_pinning_volumes(
    workload: &Suspect,
    explanation: &str,
    findings: &mut Findings,
) -> bool {
    let manifests = workload.evidence.manifests;
    let claims = manifests.exclusive_claims_of(workload);
    if workload.replicas() > 1
        && let Some(claim) = claims.first()
    {
        findings
            .add(Rule::AccessMode, claim.object, "spec.accessModes")
            .because(explanation)
            .suggest(OWN_CLAIMS);
        return true;
    }

    let templates = workload
        .claim_templates()
        .iter()
        .flat_map(|template| &template.spec)
        .filter(|spec| !is_shared_claim(spec));
    let specs = claims.iter().map(|claim| claim.spec).chain(templates);
    for class in specs.filter_map(|spec| manifests.class_of(spec)) {
        if class.spec.volume_binding_mode.as_deref() != Some("WaitForFirstConsumer") {
            findings
                .add(Rule::Spreading, class.object, "volumeBindingMode")
                .because(explanation)
                .suggest("Use WaitForFirstConsumer, so that each volume is created where its pod should run.");
            return true;
        }
        if !is_empty(&class.spec.allowed_topologies) {
            findings
                .add(Rule::Spreading, class.object, "allowedTopologies")
                .because(explanation)
                .suggest("Allow every zone in which the pods should run.");
            return true;
        }
    }
    false
}

/// Returns the path of the field that defines a workload's volumes.
pub(super) fn storage_field(workload: &Workload) -> String {
    match workload.claim_templates() {
        [] => workload.pod_field("volumes"),
        _ => "spec.volumeClaimTemplates".into(),
    }
}
