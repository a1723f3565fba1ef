//! Devices that their driver has to make ready, such as by attaching them, before a pod is bound.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use trireme_model::dra::results_of;

use crate::dra::allocation_of;
use crate::view::View;

/// How long a driver has for it, as with kube-scheduler.
const BINDING_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

fn is_condition_true(
    claim: &ResourceClaim,
    result: &DeviceRequestAllocationResult,
    condition: &str,
) -> bool {
    let reports = claim
        .status
        .iter()
        .flat_map(|it| it.devices.iter().flatten());
    reports
        .filter(|it| {
            (&it.driver, &it.pool, &it.device, &it.share_id)
                == (
                    &result.driver,
                    &result.pool,
                    &result.device,
                    &result.share_id,
                )
        })
        .flat_map(|it| it.conditions.iter().flatten())
        .any(|it| it.type_ == condition && it.status == "True")
}

/// What the claim waits for.
pub(super) fn pending_condition(claim: &ResourceClaim) -> Option<String> {
    results_of(claim).iter().find_map(|result| {
        let condition = result
            .binding_conditions
            .iter()
            .flatten()
            .find(|it| !is_condition_true(claim, result, it))?;
        Some(format!("condition {condition} of device {}", result.device))
    })
}

fn binding_deadline(claim: &ResourceClaim) -> Option<Timestamp> {
    pending_condition(claim)?;
    allocation_of(claim)?
        .allocation_timestamp
        .as_ref()?
        .0
        .checked_add(BINDING_TIMEOUT)
        .ok()
}

/// Why there is no use in waiting.
pub(super) fn failure(claim: &ResourceClaim, now: Timestamp) -> Option<String> {
    if binding_deadline(claim).is_some_and(|end| end <= now) {
        return Some(format!(
            "timed out after {BINDING_TIMEOUT:#} waiting for {}",
            pending_condition(claim)?
        ));
    }
    results_of(claim).iter().find_map(|result| {
        let condition = result
            .binding_failure_conditions
            .iter()
            .flatten()
            .find(|it| is_condition_true(claim, result, it))?;
        Some(format!(
            "device {} reported the binding failure condition {condition}",
            result.device
        ))
    })
}

/// When a pod stops waiting for its drivers.
pub(in crate::scheduler) fn deadline(view: &View, pod: &Pod) -> Option<Timestamp> {
    let ends = view
        .claims_reserved_for(pod)
        .into_iter()
        .filter_map(|it| binding_deadline(it));
    ends.filter(|end| *end > view.now()).min()
}
