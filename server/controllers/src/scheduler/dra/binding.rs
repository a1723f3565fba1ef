//! Devices that their driver has to make ready, such as by attaching them, before a pod is bound.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use trireme_model::devices::results_of;

use crate::devices::allocation_of;
use crate::view::View;

/// How long a driver has for it, as with kube-scheduler.
const PATIENCE: SignedDuration = SignedDuration::from_mins(10);

fn holds(claim: &ResourceClaim, result: &DeviceRequestAllocationResult, condition: &str) -> bool {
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
pub(super) fn awaited(claim: &ResourceClaim) -> Option<String> {
    results_of(claim).iter().find_map(|result| {
        let condition = result
            .binding_conditions
            .iter()
            .flatten()
            .find(|it| !holds(claim, result, it))?;
        Some(format!("condition {condition} of device {}", result.device))
    })
}

fn end_of_patience(claim: &ResourceClaim) -> Option<Timestamp> {
    awaited(claim)?;
    allocation_of(claim)?
        .allocation_timestamp
        .as_ref()?
        .0
        .checked_add(PATIENCE)
        .ok()
}

/// Why there is no use in waiting.
pub(super) fn failure(claim: &ResourceClaim, now: Timestamp) -> Option<String> {
    if end_of_patience(claim).is_some_and(|end| end <= now) {
        return Some(format!(
            "{} did not come within {PATIENCE:#}",
            awaited(claim)?
        ));
    }
    results_of(claim).iter().find_map(|result| {
        let condition = result
            .binding_failure_conditions
            .iter()
            .flatten()
            .find(|it| holds(claim, result, it))?;
        Some(format!(
            "device {} has the condition {condition}",
            result.device
        ))
    })
}

/// When a pod stops waiting for its drivers.
pub(in crate::schedule) fn deadline(view: &View, pod: &Pod) -> Option<Timestamp> {
    let ends = view
        .claims_reserved_for(pod)
        .into_iter()
        .filter_map(|it| end_of_patience(it));
    ends.filter(|end| *end > view.now()).min()
}
