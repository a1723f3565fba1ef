//! Delays a pod worker's first status write until the status matters.
//!
//! A pod that is starting, or that was evicted while its node was down, receives no requests. Each write of its status
//! would cause writes of EndpointSlices and pushes to proxies.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PodStatus;

use super::network::Sandbox;

/// After this time, the status is written, so that the report can say why the pod is not ready.
const MAX_DELAY: SignedDuration = SignedDuration::from_secs(30);

/// Returns the time until which a new worker may withhold the status of its pod.
pub fn deadline(sandbox: &Sandbox) -> Option<Timestamp> {
    let world = &sandbox.node.world;
    // Evictions, rollouts and chaos experiments distinguish pending pods from running ones.
    let has_only_machine_faults = world
        .job
        .scenario
        .faults
        .iter()
        .all(|fault| fault.fault_type.affects_nodes() || fault.fault_type.affects_leader());
    let may_delay = world.job.idle_latency().is_some()
        && !sandbox.is_batch()
        && (has_only_machine_faults || !world.has_started.is_cancelled());
    may_delay.then(|| trireme_client::now() + MAX_DELAY)
}

/// Returns true if the pod is ready or has had a failure, unless it is being deleted.
pub fn matters(sandbox: &Sandbox, uid: &str, status: &PodStatus) -> bool {
    let is_ready = status
        .conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True");
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    let has_restarted = status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .flatten()
        .any(|container| container.restart_count > 0);

    // After a reboot, the worker's own copy of the pod is outdated.
    let recorder = sandbox.node.world.recorder.borrow();
    match recorder.pod(uid) {
        Some(stored) if !stored.is_active() => false,
        Some(stored) if stored.is_ready => true,
        _ => is_ready || has_ended || has_restarted,
    }
}
