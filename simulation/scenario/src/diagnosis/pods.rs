//! Diagnosis rules for pods that cannot be created, scheduled or started.

use serde_json::Value;
use trireme_model::meta;

use super::evidence::Evidence;
use super::{admission, overload};
use crate::cause::{Predicate, Unschedulable};
use crate::finding::Findings;
use crate::json::{items, text};
use crate::manifests::is_shared_claim;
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

    let is_ordered =
        workload.is_stateful_set() && workload.object["spec"]["podManagementPolicy"] != "Parallel";
    if is_ordered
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
    for claim in evidence
        .manifests
        .claims_of(workload)
        .into_iter()
        .filter(|claim| !is_shared_claim(claim))
    {
        findings.add(
            Rule::AccessMode,
            claim,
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
    let priority = |owner: &Workload| match text(&owner.pod_spec()["priorityClassName"]) {
        name if name.starts_with("system-") => i64::MAX,
        name => {
            let is_chosen = |class: &&Value| {
                meta::name(class) == name || name.is_empty() && class["globalDefault"] == true
            };
            manifests
                .of_kind("PriorityClass")
                .find(is_chosen)
                .and_then(|class| class["value"].as_i64())
                .unwrap_or(0)
        }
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
        let field =
            super::workloads::placement_restriction(workload.pod_spec()).unwrap_or("tolerations");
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
    let templates = items(&workload.object["spec"]["volumeClaimTemplates"]);
    for claim in manifests
        .claims_of(workload)
        .into_iter()
        .chain(templates)
        .filter(|claim| !is_shared_claim(claim))
    {
        let class = manifests
            .object("StorageClass", text(&claim["spec"]["storageClassName"]))
            .unwrap_or(&Value::Null);
        if workload.replicas() > 1 && !templates.contains(claim) {
            findings.add(
                Rule::AccessMode,
                claim,
                "spec.accessModes",
                explanation,
                OWN_CLAIMS,
            );
        } else if class.is_object() && class["volumeBindingMode"] != "WaitForFirstConsumer" {
            findings.add(Rule::Spreading, class, "volumeBindingMode", explanation, "Use WaitForFirstConsumer, so that each volume is created where its pod should run.");
        } else if !items(&class["allowedTopologies"]).is_empty() {
            findings.add(
                Rule::Spreading,
                class,
                "allowedTopologies",
                explanation,
                "Allow every zone in which the pods should run.",
            );
        } else {
            continue;
        }
        return true;
    }
    false
}

/// Returns the path of the field that defines a workload's volumes.
pub(super) fn storage_field(workload: &Workload) -> String {
    match items(&workload.object["spec"]["volumeClaimTemplates"]) {
        [] => workload.pod_field("volumes"),
        _ => "spec.volumeClaimTemplates".into(),
    }
}
