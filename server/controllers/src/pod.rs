//! Pods, and helpers for their conditions, readiness and availability.

mod compact;
mod status;

use jiff::{SignedDuration, Timestamp};
use trireme_model::import_hold;

pub use compact::Pod;
use status::Condition;

pub(crate) fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<Condition<'a>> {
    pod.status.as_ref()?.condition(type_)
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

pub(crate) fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Returns true if the pod is neither finished nor terminating, in which case it counts as a replica. A pod that is
/// stuck terminating on an unreachable node is not active, so a replacement pod can be created without waiting for that
/// node.
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && !is_terminating(pod)
}

/// Returns true if the pod is held by an import. See [`import_hold::is_held`].
pub(crate) fn is_held(pod: &Pod) -> bool {
    pod.annotation(import_hold::ANNOTATION).is_some() && !is_terminating(pod)
}

/// Returns true for a held pod that a held workload has created.
pub(crate) fn is_placeholder(pod: &Pod) -> bool {
    is_held(pod) && pod.annotation(import_hold::ANNOTATION) == Some(import_hold::PLACEHOLDER)
}

/// Returns the best available estimate of when a pod finished.
pub(crate) fn finished_at(pod: &Pod) -> Option<Timestamp> {
    let status = pod.shared_status();
    let containers = status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    let ends: Option<Vec<Timestamp>> = containers
        .map(|container| {
            let ended = container.state.as_ref()?.terminated.as_ref()?;
            ended.finished_at.as_ref().map(|at| at.0)
        })
        .collect();
    let last = ends.and_then(|ends| ends.into_iter().max());
    let unready = || {
        let ready = condition(pod, "Ready").filter(|ready| ready.status == "False")?;
        ready.last_transition_time
    };
    let metadata = &pod.metadata;
    last.or_else(unready)
        .or_else(|| metadata.deletion_timestamp.as_ref().map(|at| at.0))
        .or_else(|| metadata.creation_timestamp.as_ref().map(|at| at.0))
}

/// Returns when the pod became ready, or `None` if it is not ready.
pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|ready| ready.status == "True")?;
    ready.last_transition_time
}

/// Returns `Ok` if the pod has been ready for `min_ready_seconds`. Otherwise returns the remaining time, or `Err(None)`
/// if the pod is not ready.
pub(crate) fn availability(
    pod: &Pod,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Result<(), Option<SignedDuration>> {
    if !is_ready(pod) {
        return Err(None);
    }
    if min_ready_seconds <= 0 {
        return Ok(());
    }
    let Some(since) = ready_since(pod) else {
        return Err(None);
    };
    let wait = SignedDuration::from_secs(i64::from(min_ready_seconds));
    match crate::stored_time::remaining_wait(since, wait, now) {
        Some(remaining) => Err(Some(remaining)),
        None => Ok(()),
    }
}

/// Returns the name of the node that a pod is bound to.
pub(crate) fn node_of(pod: &Pod) -> Option<&str> {
    pod.node_name.as_deref().filter(|name| !name.is_empty())
}

pub(crate) fn phase_of(pod: &Pod) -> &str {
    pod.shared_status()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("")
}

/// Returns true if the pod is in a terminal phase (`Succeeded` or `Failed`), and so uses no node resources.
pub(crate) fn is_finished(pod: &Pod) -> bool {
    matches!(phase_of(pod), "Succeeded" | "Failed")
}
