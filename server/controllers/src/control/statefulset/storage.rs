//! The PVCs of a StatefulSet's pods. A pod's PVCs are created before the pod, are reused by any replacement pod, and
//! are deleted according to the retention policy.

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trireme_model::{import_hold, kinds};
use trireme_reconcile::{Action, Intent, ObjectKey};

use super::NAME;
use crate::control::ownership::{controller_reference, set_owners};
use crate::control::pod_control::Parent;
use crate::encoding::object_value;
use crate::pod::Pod;
use crate::view::{Object, View};

pub(super) fn templates(spec: &StatefulSetSpec) -> impl Iterator<Item = &str> {
    let templates = spec.volume_claim_templates.iter().flatten();
    let names = templates.map(|template| template.metadata.name.as_deref().unwrap_or_default());
    let mut seen = std::collections::BTreeSet::new();
    names.filter(move |name| seen.insert(*name))
}

pub(super) fn claim_name(template: &str, set: &str, index: i32) -> String {
    format!("{template}-{set}-{index}")
}

/// Returns true if the StatefulSet generates a PVC with this name for one of its pods.
fn generates_claim(set: &StatefulSet, claim: &str) -> bool {
    let set_name = set.metadata.name.as_deref().unwrap_or_default();
    let index_after = |template: &str| {
        let rest = claim.strip_prefix(template)?.strip_prefix('-')?;
        let index = rest.strip_prefix(set_name)?.strip_prefix('-')?;
        index.parse::<i32>().ok()
    };
    let spec = set.spec.as_ref();
    spec.is_some_and(|spec| templates(spec).any(|template| index_after(template).is_some()))
}

/// Returns the StatefulSets to reconcile after a PVC changed. Two changes matter. Deleting or recreating the PVC may
/// unblock a pod. A change of owner references must be checked, because a former leader's delayed write could set the
/// wrong owner, and the garbage collector would then delete the PVC together with that owner.
pub(super) fn sets_for_claim(
    view: &View,
    before: Option<&Object>,
    after: Option<&Object>,
) -> Vec<ObjectKey> {
    let of = |claim: &Object| {
        let metadata = claim.metadata();
        (metadata.uid.clone(), metadata.owner_references.clone())
    };
    let Some(changed) = before.filter(|claim| after.map(of) != Some(of(claim))) else {
        return Vec::new();
    };
    let claim = changed.key();
    view.objects
        .stateful_sets
        .in_namespace(&claim.namespace)
        .filter(|(_, set)| generates_claim(set, &claim.name))
        .map(|(key, _)| key.clone())
        .collect()
}

/// Returns true if a PVC of the StatefulSet pod with ordinal `index` is about to disappear. That is the case if the PVC
/// is terminating, or if it is owned by the previous pod of that name and will be garbage collected. A pod created now
/// would wait for that PVC forever.
pub(super) fn has_stale_claim(
    view: &View,
    parent: &Parent<'_>,
    spec: &StatefulSetSpec,
    index: i32,
) -> bool {
    let pod = format!("{}-{index}", parent.name());
    let is_previous_pod = |owner: &OwnerReference| {
        kinds::POD.is_named_by(&owner.api_version, &owner.kind) && owner.name == pod
    };
    templates(spec).any(|template| {
        let name = claim_name(template, parent.name(), index);
        let key = ObjectKey::new(parent.namespace(), name);
        let claim = view.objects.persistent_volume_claims.get(&key);
        claim.is_some_and(|claim| {
            let mut owners = claim.metadata.owner_references.iter().flatten();
            claim.metadata.deletion_timestamp.is_some() || owners.any(is_previous_pod)
        })
    })
}

/// Returns the planned writes (intents) that create the missing PVCs of the StatefulSet pod with ordinal `index`.
pub(super) fn create_missing_claims(
    view: &View,
    parent: &Parent<'_>,
    spec: &StatefulSetSpec,
    index: i32,
) -> Vec<Intent> {
    let mut writes = Vec::new();
    // Set the owner reference when the PVC is created, rather than later. The StatefulSet may already have been
    // deleted, and without the reference the garbage collector would never delete the PVC.
    let (delete_with_set, _) = deletion_policy(spec);
    let owners = delete_with_set.then(|| vec![controller_reference(parent.kind, parent.metadata)]);
    for template in spec.volume_claim_templates.iter().flatten() {
        let template_metadata = &template.metadata;
        let name = template_metadata.name.as_deref().unwrap_or_default();
        let name = claim_name(name, parent.name(), index);
        let key = ObjectKey::new(parent.namespace(), name.clone());
        if view.objects.persistent_volume_claims.contains_key(&key) {
            continue;
        }

        let mut labels = template_metadata.labels.clone().unwrap_or_default();
        labels.extend(spec.selector.match_labels.clone().unwrap_or_default());
        let claim = PersistentVolumeClaim {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(key.namespace.clone()),
                labels: Some(labels),
                annotations: template_metadata.annotations.clone(),
                owner_references: owners.clone(),
                ..ObjectMeta::default()
            },
            spec: template.spec.clone(),
            status: None,
        };

        let set = parent.name();
        let message = format!("create Claim {name} Pod {set}-{index} in StatefulSet {set} success");
        let action = Action::Create {
            kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
            namespace: key.namespace.clone(),
            object: object_value(&claim),
        };
        let failure = format!(
            "create Claim {name} for Pod {set}-{index} in StatefulSet {set} failed error: "
        );
        writes.push(
            Intent::new(NAME, "the pod's PVC does not exist", action)
                .with_event(parent.normal("SuccessfulCreate", message))
                .with_failure_event(parent.warning("FailedCreate", failure)),
        );
    }
    writes
}

/// Returns two flags from a StatefulSet's PVC retention policy. The first is true if `whenDeleted` is `Delete`, and the
/// second is true if `whenScaled` is `Delete`.
fn deletion_policy(spec: &StatefulSetSpec) -> (bool, bool) {
    let policy = spec.persistent_volume_claim_retention_policy.as_ref();
    let deletes = |when: Option<&String>| when.is_some_and(|policy| policy == "Delete");
    (
        deletes(policy.and_then(|policy| policy.when_deleted.as_ref())),
        deletes(policy.and_then(|policy| policy.when_scaled.as_ref())),
    )
}

/// Returns the planned writes (intents) that set the owner of a pod's PVCs according to the StatefulSet's retention
/// policy. The pod becomes the owner if a scale-down is removing it and `whenScaled` is `Delete`. Otherwise, the
/// StatefulSet becomes the owner if `whenDeleted` is `Delete`.
pub(super) fn update_claim_owners(
    view: &View,
    parent: &Parent<'_>,
    spec: &StatefulSetSpec,
    pod: &Pod,
    index: i32,
    is_surplus: bool,
) -> Vec<Intent> {
    let (when_deleted, when_scaled) = deletion_policy(spec);
    // A repeated import copies the scale-down with which the operator has stopped the StatefulSet in its source.
    let desired = if is_surplus && when_scaled && !import_hold::is_held(parent.metadata) {
        Some(controller_reference(kinds::POD, &pod.metadata))
    } else if when_deleted {
        Some(controller_reference(parent.kind, parent.metadata))
    } else {
        None
    };

    let managed_uids = [parent.metadata.uid.as_ref(), pod.metadata.uid.as_ref()];
    let mut writes = Vec::new();
    for template in templates(spec) {
        let name = claim_name(template, parent.name(), index);
        let key = ObjectKey::new(parent.namespace(), name);
        let Some(claim) = view.objects.persistent_volume_claims.get(&key) else {
            continue;
        };
        let existing = claim.metadata.owner_references.clone().unwrap_or_default();
        let mut owners = existing.clone();
        owners.retain(|owner| !managed_uids.contains(&Some(&owner.uid)));
        // An object has at most one controller, so the policy does not apply to a PVC that has another one.
        if !owners.iter().any(|owner| owner.controller == Some(true)) {
            owners.extend(desired.clone());
        }
        if owners != existing {
            let reason =
                "the PVC's owners must match the StatefulSet's retention policy".to_owned();
            let kind = kinds::PERSISTENT_VOLUME_CLAIM;
            writes.push(set_owners(NAME, reason, kind, &claim.metadata, &owners));
        }
    }
    writes
}
