//! Diagnosis rules for pods that cannot be created, scheduled or started.

use k8s_openapi::api::scheduling::v1::PriorityClass;
use trireme_model::meta;

use super::evidence::Evidence;
use super::{admission, overload};
use crate::cause::{Predicate, Unschedulable};
use crate::finding::Findings;

use crate::manifests::{Decoded, is_empty, is_shared_claim};
use crate::{Rule, SymptomKind, Workload};

const OWN_CLAIMS: &str = "Give each pod its own claim. Use ReadWriteMany only if the application supports several writers.";
const SPARE_NODES: &str =
    "Keep spare capacity on nodes that the pod may use, and describe those nodes in the scenario.";

/// Applies all rules to a workload that lacks ready pods.
pub(super) fn explain_missing_pods(
    evidence: &Evidence,
    workload: &Workload,
    findings: &mut Findings,
) {
    if let Some(symptom) = evidence.symptom(&workload.id, &SymptomKind::CreateRejected) {
        admission::explain_rejection(evidence, workload, symptom, findings);
    }
    if evidence.has_symptom(&workload.id, &SymptomKind::AttachFailed) {
        explain_shared_claims(evidence, workload, findings);
    }
    if let Some(unschedulable) = evidence.timeline.unschedulable.get(&workload.id) {
        explain_priority(evidence, workload, unschedulable, findings);
        explain_unschedulable(evidence, workload, unschedulable, findings);
    }

    if workload.starts_in_order()
        && !evidence.timeline.has_started()
        && evidence.has_symptom(&workload.id, &SymptomKind::NoQuorum)
    {
        findings.add(
            Rule::StartOrder,
            workload.object,
            "spec.podManagementPolicy",
            "The first pod is not ready without a quorum, and the others wait for the first.",
            "Use Parallel.",
        );
    }
    overload::explain_kills(evidence, workload, findings);
    overload::explain_unready_probes(evidence, workload, findings);
}

fn explain_shared_claims(evidence: &Evidence, workload: &Workload, findings: &mut Findings) {
    // A single pod waits for its predecessor, which the rules for rollouts and lost nodes explain.
    if workload.replicas() == 1
        && evidence.timeline.has_started()
        && !evidence.has_symptom(&workload.id, &SymptomKind::NotRecovered)
    {
        return;
    }
    for claim in evidence.manifests.exclusive_claims_of(workload) {
        findings.add(
            Rule::AccessMode,
            claim.object,
            "spec.accessModes",
            &format!(
                "A pod of {} cannot use the volume, because another pod has it.",
                workload.id
            ),
            OWN_CLAIMS,
        );
    }
}

fn explain_priority(
    evidence: &Evidence,
    workload: &Workload,
    unschedulable: &Unschedulable,
    findings: &mut Findings,
) {
    let manifests = evidence.manifests;
    let priority = |owner: &Workload| {
        let name = owner
            .pod_spec()
            .priority_class_name
            .as_deref()
            .unwrap_or_default();
        if name.starts_with("system-") {
            return i32::MAX;
        }
        let is_chosen = |class: &Decoded<PriorityClass>| {
            meta::name(class.object) == name
                || name.is_empty() && class.spec.global_default == Some(true)
        };
        let class = manifests.all().find(is_chosen);
        class.and_then(|class| class.spec.value).unwrap_or(0)
    };
    let was_displaced = evidence.has_symptom(&workload.id, &SymptomKind::Preempted)
        || !evidence.timeline.has_started() && unschedulable.involves(Predicate::Resources);
    let mut rivals = manifests
        .pod_owners()
        .filter(|other| !other.is_daemon_set() && priority(other) > priority(workload));
    if was_displaced && let Some(rival) = rivals.next() {
        findings.add(
            Rule::Unschedulable,
            workload.object,
            &workload.pod_field("priorityClassName"),
            &format!(
                "Pods with a higher priority, such as those of {}, took the place of its pods.",
                rival.id
            ),
            "Give the more important workload the higher priority.",
        );
    }
}

fn explain_unschedulable(
    evidence: &Evidence,
    workload: &Workload,
    unschedulable: &Unschedulable,
    findings: &mut Findings,
) {
    let Unschedulable {
        reasons, failed, ..
    } = unschedulable;
    let explanation = format!("A pod of {} could not be scheduled: {reasons}", workload.id);
    if failed.contains(&Predicate::ReadWriteOncePod) {
        return explain_shared_claims(evidence, workload, findings);
    }

    let causes = [
        (
            Predicate::PodAntiAffinity,
            Some(workload.pod_field("affinity.podAntiAffinity")),
            "Keep a spare node or zone, or make the rule preferred.",
        ),
        (
            Predicate::PodAffinity,
            Some(workload.pod_field("affinity.podAffinity")),
            "Check its selector, or make the rule preferred.",
        ),
        (
            Predicate::TopologySpread,
            Some(workload.pod_field("topologySpreadConstraints")),
            "Set nodeTaintsPolicy: Honor, or use ScheduleAnyway.",
        ),
        (
            Predicate::HostPorts,
            workload.host_port_field(),
            "Keep a spare node, let rollouts stop an old pod first, or use a Service instead of the host port.",
        ),
        (
            Predicate::Resources,
            Some(
                evidence
                    .main_container(workload)
                    .field("resources.requests"),
            ),
            SPARE_NODES,
        ),
    ];
    let mut is_explained = false;
    for (_, field, suggestion) in causes
        .into_iter()
        .filter(|(predicate, ..)| failed.contains(predicate))
    {
        findings.add(
            Rule::Unschedulable,
            workload.object,
            &field.unwrap_or_default(),
            &explanation,
            suggestion,
        );
        is_explained = true;
    }

    if failed.contains(&Predicate::Volumes) {
        is_explained |= !evidence.timeline.has_started()
            && explain_pinning_volumes(evidence, workload, &explanation, findings);
        if !is_explained {
            findings.add(
                Rule::Unschedulable,
                workload.object,
                &storage_field(workload),
                &explanation,
                "Use storage that another node for this pod can reach.",
            );
        }
    } else if !is_explained && !workload.is_daemon_set() {
        let field = super::workloads::placement_restriction(workload).unwrap_or("tolerations");
        findings.add(
            Rule::Unschedulable,
            workload.object,
            &workload.pod_field(field),
            &explanation,
            SPARE_NODES,
        );
    }
}

/// Names the volumes that decide where a workload's pods run. Returns false if there are none.
pub(super) fn explain_pinning_volumes(
    evidence: &Evidence,
    workload: &Workload,
    explanation: &str,
    findings: &mut Findings,
) -> bool {
    let manifests = evidence.manifests;
    let claims = manifests.exclusive_claims_of(workload);
    if workload.replicas() > 1
        && let Some(claim) = claims.first()
    {
        findings.add(
            Rule::AccessMode,
            claim.object,
            "spec.accessModes",
            explanation,
            OWN_CLAIMS,
        );
        return true;
    }

    let templates = workload
        .claim_templates()
        .iter()
        .flat_map(|template| &template.spec)
        .filter(|spec| !is_shared_claim(spec));
    let specs = claims.iter().map(|claim| claim.spec).chain(templates);
    for class in specs.filter_map(|spec| manifests.class_of(spec)) {
        let (field, suggestion) = if class.spec.volume_binding_mode.as_deref()
            != Some("WaitForFirstConsumer")
        {
            (
                "volumeBindingMode",
                "Use WaitForFirstConsumer, so that each volume is created where its pod should run.",
            )
        } else if !is_empty(&class.spec.allowed_topologies) {
            (
                "allowedTopologies",
                "Allow every zone in which the pods should run.",
            )
        } else {
            continue;
        };
        findings.add(
            Rule::Spreading,
            class.object,
            field,
            explanation,
            suggestion,
        );
        return true;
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
