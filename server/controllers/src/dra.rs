//! Dynamic Resource Allocation (DRA): ResourceClaim helpers shared by the scheduler and the controllers.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceTaint, DeviceToleration, ResourceClaim, ResourceClaimConsumerReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;
use trireme_model::dra::{FINALIZER, results_of};
use trireme_model::kinds;
use trireme_reconcile::{Action, ObjectKey, Subresource};

use crate::digest::{fnv1a, name_suffix};
use crate::encoding::object_value;
use crate::pod::Pod;
use crate::references::consumers;
use crate::view::View;

/// Maximum length of the prefix of a generated claim name. With the dash and the five-character suffix appended, the
/// name is still a valid label value.
const MAX_NAME_PREFIX_BYTES: usize = 57;

pub(crate) fn allocation_of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// Returns true if the ResourceClaim has the DRA finalizer, which shows that its device allocation is managed by the
/// scheduler rather than set manually.
pub(crate) fn is_protected(claim: &ResourceClaim) -> bool {
    claim
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER)
}

/// Returns the metadata of a ResourceClaim that is generated for a pod. The name is derived deterministically from the
/// pod and from the strings `purpose` and `variant`, so a retry cannot create a second claim.
pub(crate) fn metadata_for(pod: &Pod, purpose: &str, variant: &str) -> ObjectMeta {
    let name = pod.metadata.name.clone().unwrap_or_default();
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let base: String = format!("{name}-{purpose}")
        .chars()
        .take(MAX_NAME_PREFIX_BYTES)
        .collect();
    let base = format!("{}-", base.trim_end_matches('.'));
    let suffix = name_suffix(fnv1a(format!("{uid}/{purpose}/{variant}").as_bytes()));
    ObjectMeta {
        name: Some(format!("{base}{suffix}")),
        generate_name: Some(base),
        namespace: pod.metadata.namespace.clone(),
        // Add the finalizer at creation, so that the scheduler does not need a separate write to add it.
        finalizers: Some(vec![FINALIZER.to_owned()]),
        owner_references: Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            name,
            uid,
            controller: Some(true),
            block_owner_deletion: Some(true),
        }]),
        ..ObjectMeta::default()
    }
}

pub(crate) fn create(claim: &ResourceClaim) -> Action {
    Action::Create {
        kind: kinds::RESOURCE_CLAIM.clone(),
        namespace: claim.metadata.namespace.clone().unwrap_or_default(),
        object: object_value(claim),
    }
}

pub(crate) fn write_status(claim: &ResourceClaim) -> Action {
    Action::UpdateStatus {
        kind: kinds::RESOURCE_CLAIM.clone(),
        object: object_value(claim),
    }
}

/// Returns a patch that adds or removes the claim's finalizer.
pub(crate) fn set_finalizer(claim: &ResourceClaim, present: bool) -> Action {
    let metadata = &claim.metadata;
    let others = metadata
        .finalizers
        .iter()
        .flatten()
        .map(String::as_str)
        .filter(|finalizer| *finalizer != FINALIZER);
    let all: Vec<&str> = others.chain(present.then_some(FINALIZER)).collect();
    let key = ObjectKey::of(metadata);
    Action::Patch {
        kind: kinds::RESOURCE_CLAIM.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        subresource: Subresource::Main,
        patch: json!({"metadata": {
            "uid": metadata.uid,
            "resourceVersion": metadata.resource_version,
            "finalizers": (!all.is_empty()).then_some(all),
        }}),
    }
}

pub(crate) fn reserve(claim: &mut ResourceClaim, pod: &Pod) {
    let consumers = claim
        .status
        .get_or_insert_default()
        .reserved_for
        .get_or_insert_default();
    consumers.push(ResourceClaimConsumerReference {
        api_group: None,
        resource: kinds::POD.plural().to_owned(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
    });
}

/// Returns a status update that removes the pods with these UIDs from a ResourceClaim's `reservedFor` list. If no
/// reservation remains, the update also deallocates the claim, unless the claim was allocated manually.
pub(crate) fn release(claim: &ResourceClaim, uids: &[&str]) -> Action {
    let mut remaining = consumers(claim).to_vec();
    remaining.retain(|consumer| !uids.contains(&consumer.uid.as_str()));
    let mut updated = claim.clone();
    let status = updated.status.get_or_insert_default();
    if remaining.is_empty() && is_protected(claim) {
        status.allocation = None;
        status.devices = None;
    }
    status.reserved_for = (!remaining.is_empty()).then_some(remaining);
    write_status(&updated)
}

/// Returns the time from which these tolerations stop covering the taint, or `None` if they cover it indefinitely.
pub(crate) fn toleration_expiry(
    taint: &DeviceTaint,
    tolerations: &[DeviceToleration],
) -> Option<Timestamp> {
    if taint.effect == "None" {
        return None;
    }
    let covers = |tolerated: &Option<String>, actual: &str| {
        tolerated
            .as_deref()
            .is_none_or(|value| value.is_empty() || value == actual)
    };
    let value = taint.value.as_deref().unwrap_or_default();
    let matching = tolerations.iter().filter(|toleration| {
        covers(&toleration.key, &taint.key)
            && covers(&toleration.effect, &taint.effect)
            && (toleration.operator.as_deref() == Some("Exists")
                || toleration.value.as_deref().unwrap_or_default() == value)
    });

    // Among the tolerations that match the device taint, take the smallest `tolerationSeconds`. `None` sorts first, so
    // a toleration without a time limit takes precedence over all others.
    let Some(seconds) = matching
        .map(|toleration| toleration.toleration_seconds)
        .min()
    else {
        return Some(Timestamp::MIN);
    };
    let seconds = seconds.filter(|_| taint.effect == "NoExecute")?;
    taint
        .time_added
        .as_ref()?
        .0
        .checked_add(SignedDuration::from_secs(seconds.max(0)))
        .ok()
}

/// Returns when the claim's pods must be evicted because of a device taint, and the reason.
pub(crate) fn eviction(view: &View, claim: &ResourceClaim) -> Option<(Timestamp, String)> {
    let mut all = Vec::new();
    for result in results_of(claim) {
        let slices = view.slices_in(&(result.driver.clone(), result.pool.clone()));
        let devices = slices
            .iter()
            .flat_map(|slice| slice.devices())
            .filter(|device| device.name == result.device);
        for taint in devices
            .flat_map(|device| device.taints.iter().flatten())
            .filter(|taint| taint.effect == "NoExecute")
        {
            let from = toleration_expiry(taint, result.tolerations.as_deref().unwrap_or_default());
            all.extend(from.map(|at| {
                (
                    at,
                    format!("device {} has the taint {}", result.device, taint.key),
                )
            }));
        }
    }
    all.into_iter().min()
}
