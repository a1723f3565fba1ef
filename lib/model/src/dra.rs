//! Dynamic Resource Allocation (DRA, `resource.k8s.io`): constants and helpers shared by the API server, the scheduler
//! and the nodes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use serde_json::Value;

use crate::json::{items, text};
use crate::meta;
use crate::pod_parts::PodParts;

pub const GROUP: &str = crate::kinds::resource::GROUP;
/// Finalizer that protects a ResourceClaim while the scheduler has devices allocated to it.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Annotation on a claim generated from a template. Its value is the claim's name in the pod spec.
pub const POD_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// Annotation on a claim that the scheduler created for the extended resources in a pod's `resources.limits`.
pub const EXTENDED_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// Prefix of the implicit extended resource name of each DeviceClass, followed by the class name.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Namespace label. If it is `true`, claims in the namespace may request admin access to devices that are in use by
/// others.
pub const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";

/// Maximum number of devices allocated to one claim, as in Kubernetes.
pub const MAX_ALLOCATION_RESULTS: usize = 32;
/// Maximum number of pods that can reserve one claim at a time, as in Kubernetes.
pub const MAX_CONSUMERS: usize = 256;

/// Returns each entry of the pod's `spec.resourceClaims`, paired with the name of the ResourceClaim object that it
/// refers to. The name is `None` if that object has not been generated from its template yet. An entry is skipped if
/// the pod's status says that it needs no ResourceClaim.
pub fn claims_of(pod: &dyn PodParts) -> impl Iterator<Item = (&PodResourceClaim, Option<&str>)> {
    let entries = pod
        .spec()
        .into_iter()
        .flat_map(|spec| spec.resource_claims.iter().flatten());
    entries.filter_map(|entry| {
        if let Some(name) = &entry.resource_claim_name {
            return Some((entry, Some(name.as_str())));
        }
        let mut generated = pod
            .status()
            .into_iter()
            .flat_map(|status| status.resource_claim_statuses.iter().flatten());
        match generated.find(|generated| generated.name == entry.name) {
            None => Some((entry, None)),
            Some(generated) => Some((entry, Some(generated.resource_claim_name.as_deref()?))),
        }
    })
}

pub fn is_reserved_for(claim: &ResourceClaim, pod: &dyn PodParts) -> bool {
    let mut consumers = claim
        .status
        .iter()
        .flat_map(|status| status.reserved_for.iter().flatten());
    consumers.any(|consumer| Some(&consumer.uid) == pod.metadata().uid.as_ref())
}

/// Returns true if the pod is the claim's controller, which is required for claims generated from a template.
pub fn is_controlled_by(claim: &ResourceClaim, pod: &dyn PodParts) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| {
        owner.controller == Some(true) && Some(&owner.uid) == pod.metadata().uid.as_ref()
    })
}

/// Returns the devices allocated to a claim.
pub fn results_of(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let allocation = claim
        .status
        .as_ref()
        .and_then(|status| status.allocation.as_ref());
    let results = allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_deref());
    results.unwrap_or_default()
}

/// Returns the driver, pool and name of each device that is allocated exclusively to a claim. Shared allocations and
/// admin-access allocations are not exclusive.
pub fn exclusive_devices(claim: &Value) -> BTreeSet<[&str; 3]> {
    let results = items(&claim["status"]["allocation"]["devices"]["results"]).iter();
    results
        .filter(|result| result["adminAccess"] != true && result["shareID"].is_null())
        .map(|result| ["driver", "pool", "device"].map(|field| text(result, field)))
        .collect()
}

/// Returns an error message if the same device is allocated exclusively to two different claims.
pub fn allocation_conflict(claim: &Value, other: &Value) -> Option<String> {
    let devices = exclusive_devices(claim);
    let others = exclusive_devices(other);
    let device = devices.intersection(&others).next()?.join("/");
    let is_another = meta::uid(claim) != meta::uid(other);
    is_another.then(|| format!("device {device} is already allocated to another ResourceClaim"))
}
