//! Devices by claim (resource.k8s.io): what the API, the scheduler and the nodes have to agree on.

mod selector;

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use serde_json::Value;

pub use selector::{DeviceProperties, Selector, SelectorError};

use crate::meta;
use crate::validate::{items, text};

pub const GROUP: &str = "resource.k8s.io";
/// Keeps a claim for as long as it has devices from the scheduler.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// On a claim that was made from a template: what its pod calls it.
pub const POD_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// On a claim that the scheduler made of what a pod's containers have in `resources.limits`.
pub const EXTENDED_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// With a class's name behind it: the extended resource that every class is.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// On a namespace, with the value `true`: its claims may ask for devices that others have.
pub const ADMIN_LABEL: &str = "resource.kubernetes.io/admin-access";

/// Devices of one claim. This and the next are Kubernetes' limits.
pub const MAX_ALLOCATION_RESULTS: usize = 32;
/// Pods that have one claim at a time.
pub const MAX_CONSUMERS: usize = 256;

/// A pod's claims with the names of their objects: `None` for one that has not been made from its template yet. Left out are
/// those of which the pod's status says that none is needed.
pub fn claims_of(pod: &Pod) -> impl Iterator<Item = (&PodResourceClaim, Option<&str>)> {
    let entries = pod
        .spec
        .iter()
        .flat_map(|spec| spec.resource_claims.iter().flatten());
    entries.filter_map(|entry| {
        if let Some(name) = &entry.resource_claim_name {
            return Some((entry, Some(name.as_str())));
        }
        let mut generated = pod
            .status
            .iter()
            .flat_map(|it| it.resource_claim_statuses.iter().flatten());
        match generated.find(|generated| generated.name == entry.name) {
            None => Some((entry, None)),
            Some(generated) => Some((entry, Some(generated.resource_claim_name.as_deref()?))),
        }
    })
}

pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    let mut consumers = claim
        .status
        .iter()
        .flat_map(|it| it.reserved_for.iter().flatten());
    consumers.any(|consumer| Some(&consumer.uid) == pod.metadata.uid.as_ref())
}

/// Whether the pod is the claim's controller, as it has to be of one from a template.
pub fn is_controlled_by(claim: &ResourceClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|it| it.controller == Some(true) && Some(&it.uid) == pod.metadata.uid.as_ref())
}

/// The devices that a claim has.
pub fn results_of(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    let allocation = claim.status.as_ref().and_then(|it| it.allocation.as_ref());
    let results = allocation.and_then(|it| it.devices.as_ref()?.results.as_deref());
    results.unwrap_or_default()
}

/// Driver, pool and name of the devices that a claim has to itself: neither in shares, nor to look after them.
pub fn exclusive_devices(claim: &Value) -> BTreeSet<[&str; 3]> {
    let results = items(&claim["status"]["allocation"]["devices"]["results"]).iter();
    results
        .filter(|it| it["adminAccess"] != true && it["shareID"].is_null())
        .map(|it| ["driver", "pool", "device"].map(|field| text(it, field)))
        .collect()
}

/// Why a claim cannot have its devices beside another one.
pub fn allocation_conflict(claim: &Value, other: &Value) -> Option<String> {
    let (own, others) = (exclusive_devices(claim), exclusive_devices(other));
    let device = own.intersection(&others).next()?.join("/");
    let is_another = meta::uid(claim) != meta::uid(other);
    is_another.then(|| format!("device {device} is allocated to another claim"))
}
