//! Device binding conditions (KEP-5007). They apply to devices that the driver must prepare, for example by attaching
//! them to the node, before the pod is bound.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use trireme_model::dra::results_of;

use crate::dra::allocation_of;
use crate::pod::Pod;
use crate::view::View;

/// How long a driver has to meet the binding conditions, as in kube-scheduler.
const BINDING_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

fn is_condition_true(
    claim: &ResourceClaim,
    result: &DeviceRequestAllocationResult,
    condition: &str,
) -> bool {
    let reports = claim
        .status
        .iter()
        .flat_map(|status| status.devices.iter().flatten());
    reports
        .filter(|report| {
            (
                &report.driver,
                &report.pool,
                &report.device,
                &report.share_id,
            ) == (
                &result.driver,
                &result.pool,
                &result.device,
                &result.share_id,
            )
        })
        .flat_map(|report| report.conditions.iter().flatten())
        .any(|reported| reported.type_ == condition && reported.status == "True")
}

/// Returns a description of the claim's first unmet binding condition, if any.
pub(super) fn pending_condition(claim: &ResourceClaim) -> Option<String> {
    results_of(claim).iter().find_map(|result| {
        let condition = result
            .binding_conditions
            .iter()
            .flatten()
            .find(|condition| !is_condition_true(claim, result, condition))?;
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

/// Returns an error message if binding has timed out or a binding failure condition is true.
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
            .find(|condition| is_condition_true(claim, result, condition))?;
        Some(format!(
            "device {} reported the binding failure condition {condition}",
            result.device
        ))
    })
}

/// Returns the earliest future time at which one of the pod's ResourceClaims times out waiting for its devices' binding
/// conditions.
pub(in crate::scheduler) fn deadline(view: &View, pod: &Pod) -> Option<Timestamp> {
    let ends = view
        .claims_reserved_for(pod)
        .into_iter()
        .filter_map(|claim| binding_deadline(claim));
    ends.filter(|end| *end > view.now()).min()
}
