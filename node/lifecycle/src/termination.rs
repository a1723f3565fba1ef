//! Pod termination. A pod terminates when it is deleted, exceeds its deadline, is rejected or evicted, or completes.

use crate::action::{Action, EventRecord, ProbeKind};
use crate::plan_builder::PlanBuilder;
use crate::runtime::{
    DeletionState, DeviceState, Instance, Outcome, PodRuntime, SandboxState, StopReason, StopStage,
    Termination, VolumeState,
};
use crate::spec::{self, ContainerClass, SpecContainer};
use crate::time::seconds_between;
use crate::{backoff, eviction, phase, probes, stop};
use k8s_openapi::api::core::v1::Pod;

/// Grace period for a force-deleted or evicted pod: the kubelet's minimum.
const FORCED_GRACE_S: u64 = 1;
/// Minimum grace period for a sidecar, so that the sidecar can close its connections even if the app containers used up
/// the pod's whole grace period. The kubelet uses the same value.
const MIN_SIDECAR_GRACE_S: u64 = 2;
/// Interval between attempts to delete the Pod object.
const DELETE_RETRY_INTERVAL_S: i64 = 1;

/// Returns true if the pod must terminate. In that case, also adds an action that starts the termination or shortens
/// the grace period, if needed.
pub(crate) fn should_terminate(pod: &Pod, runtime: &PodRuntime, builder: &mut PlanBuilder) -> bool {
    if runtime.gone {
        // The Pod object was force-deleted. Use a short grace period, so that the pod's name becomes free quickly. A
        // pod that was already terminating keeps its existing grace period.
        let grace = if runtime.termination.is_some() {
            return true;
        } else if pod.metadata.deletion_timestamp.is_some() {
            deletion_grace_s(pod)
        } else {
            FORCED_GRACE_S
        };
        begin(runtime, grace, None, builder);
        return true;
    }

    if pod.metadata.deletion_timestamp.is_some() {
        begin(runtime, deletion_grace_s(pod), None, builder);
        return true;
    }
    if runtime.termination.is_some() {
        return true;
    }

    if let Some(outcome) = &runtime.outcome {
        let grace = match eviction::is_eviction(outcome) {
            true => FORCED_GRACE_S,
            false => spec::grace_s(pod),
        };
        begin(runtime, grace, Some(outcome.clone()), builder);
        return true;
    }

    // Terminate the pod if its status in the API server already has a terminal phase. Another component, such as
    // eviction or the pod garbage collector, can set that phase.
    let status = pod.status.as_ref();
    if let Some(phase @ ("Failed" | "Succeeded")) = status.and_then(|s| s.phase.as_deref()) {
        let text = |value: Option<&String>| value.cloned().unwrap_or_default();
        let outcome = Outcome {
            phase: phase.to_owned(),
            reason: text(status.and_then(|s| s.reason.as_ref())),
            message: text(status.and_then(|s| s.message.as_ref())),
        };
        // The terminal phase may also have been set by the agent itself, because the pod's containers finished. In that
        // case, the pod does not need to be terminated.
        if !phase::finished(pod, &spec::containers(pod), runtime) {
            begin(runtime, spec::grace_s(pod), Some(outcome), builder);
            return true;
        }
        return false;
    }

    let deadline = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.active_deadline_seconds);
    if let Some(seconds) = deadline
        && let Some(started) = runtime.start_time
        && !phase::finished(pod, &spec::containers(pod), runtime)
        && builder.due(backoff::after_s(started, seconds))
    {
        let message = "Pod was active on the node longer than the specified deadline".to_owned();
        builder.event(EventRecord::normal(
            "DeadlineExceeded",
            message.clone(),
            None,
        ));
        let outcome = Outcome {
            phase: "Failed".to_owned(),
            reason: "DeadlineExceeded".to_owned(),
            message,
        };
        begin(runtime, spec::grace_s(pod), Some(outcome), builder);
        return true;
    }
    false
}

fn deletion_grace_s(pod: &Pod) -> u64 {
    pod.metadata
        .deletion_grace_period_seconds
        .and_then(|seconds| u64::try_from(seconds).ok())
        .unwrap_or_else(|| spec::grace_s(pod))
        .max(FORCED_GRACE_S)
}

/// Adds a `Terminate` action that starts the pod's termination. If the pod is already terminating, adds the action only
/// if it shortens the grace period.
fn begin(runtime: &PodRuntime, grace_s: u64, outcome: Option<Outcome>, builder: &mut PlanBuilder) {
    match &runtime.termination {
        Some(termination) => {
            let elapsed = seconds_between(termination.since, builder.now);
            // Do nothing unless the new grace period ends earlier than the current one.
            if grace_s < termination.grace_s
                && elapsed.saturating_add(grace_s) < termination.grace_s
            {
                builder.push(Action::Terminate { grace_s, outcome });
            }
        }
        None => builder.push(Action::Terminate { grace_s, outcome }),
    }
}

/// Plans the next actions for a terminating pod.
pub(crate) fn plan(
    pod: &Pod,
    containers: &[SpecContainer],
    runtime: &PodRuntime,
    builder: &mut PlanBuilder,
) {
    let Some(termination) = &runtime.termination else {
        // The `Terminate` action has only just been planned, and the agent has not started it. Termination continues
        // the next time that the pod is evaluated.
        return;
    };
    stop_all(
        containers,
        runtime,
        Some(termination),
        spec::grace_s(pod),
        builder,
    );
    if !release(runtime, builder) {
        return;
    }

    if runtime.gone {
        builder.push(Action::CleanUp);
        return;
    }
    if pod.metadata.deletion_timestamp.is_none() {
        return;
    }

    match &runtime.deletion {
        DeletionState::NotAsked => builder.push(Action::DeleteObject),
        DeletionState::Asked => {}
        DeletionState::Failed(at) => {
            if builder.due(backoff::after_s(*at, DELETE_RETRY_INTERVAL_S)) {
                builder.push(Action::DeleteObject);
            }
        }
    }
}

/// Adds the next actions for a pod whose containers have finished for good. They stop the pod's sidecars and release
/// its devices, sandbox and volumes. Its logs are kept.
pub(crate) fn finish(
    pod: &Pod,
    containers: &[SpecContainer],
    runtime: &PodRuntime,
    builder: &mut PlanBuilder,
) {
    stop_all(containers, runtime, None, spec::grace_s(pod), builder);
    release(runtime, builder);
}

/// Stops the app containers in parallel, then the sidecars in reverse order. As in the kubelet, the preStop hooks of the
/// sidecars run at once, and only their stop signals wait.
fn stop_all(
    containers: &[SpecContainer],
    runtime: &PodRuntime,
    termination: Option<&Termination>,
    grace_s: u64,
    builder: &mut PlanBuilder,
) {
    let alive = |found: &SpecContainer| runtime.container(&found.container.name).alive();
    let others = containers
        .iter()
        .any(|found| found.class != ContainerClass::Sidecar && alive(found));
    let last_sidecar = containers
        .iter()
        .rposition(|found| found.class == ContainerClass::Sidecar && alive(found));
    for (index, found) in containers.iter().enumerate() {
        let record = runtime.container(&found.container.name);
        let Instance::Running {
            attempt, stopping, ..
        } = &record.instance
        else {
            continue;
        };
        let waits =
            found.class == ContainerClass::Sidecar && (others || Some(index) != last_sidecar);

        // Compute how many seconds of the pod's grace period remain. Sidecars normally wait for the other containers to
        // exit, but stop without waiting once the grace period has expired.
        let mut left_s = termination.map_or(grace_s, |t| {
            t.grace_s
                .saturating_sub(seconds_between(t.since, builder.now))
        });
        let forced = termination.is_some_and(|t| t.grace_s <= FORCED_GRACE_S);
        if found.class == ContainerClass::Sidecar && !forced {
            left_s = left_s.max(MIN_SIDECAR_GRACE_S);
        }

        let is_held = waits
            && termination.is_none_or(|t| {
                let grace_s = i64::try_from(t.grace_s).unwrap_or(i64::MAX / 1000);
                !builder.due(backoff::after_s(t.since, grace_s))
            });
        let is_hook_next = stop::pre_stop_hook(found).is_some()
            && left_s > 0
            && stopping
                .as_ref()
                .is_none_or(|stopping| stopping.stage == StopStage::Begun);
        if is_held && !is_hook_next {
            continue;
        }

        match stopping {
            None => {
                let message = format!("Stopping container {}", found.container.name);
                builder.event(EventRecord::normal(
                    "Killing",
                    message,
                    Some(&found.container.name),
                ));
                builder.push(Action::Stop {
                    container: found.container.name.clone(),
                    attempt: *attempt,
                    reason: StopReason::PodEnds,
                    grace_s: left_s,
                });
            }
            Some(stopping) => {
                // Shorten the container's grace period if the pod's remaining grace period ends earlier. Ignore a
                // difference of one second, because `elapsed` and `left_s` are both rounded down.
                let elapsed = seconds_between(stopping.since, builder.now);
                if elapsed.saturating_add(left_s).saturating_add(1) < stopping.grace_s {
                    builder.push(Action::Stop {
                        container: found.container.name.clone(),
                        attempt: *attempt,
                        reason: StopReason::PodEnds,
                        grace_s: left_s,
                    });
                } else {
                    stop::advance(found, *attempt, stopping, builder);
                }
            }
        }
        probes::plan(found, &record, &[ProbeKind::Readiness], builder);
    }
}

/// Once no container is alive, releases the devices, then the sandbox, then the volumes. Returns true when all are
/// released.
fn release(runtime: &PodRuntime, builder: &mut PlanBuilder) -> bool {
    if runtime.any_alive() {
        return false;
    }
    match runtime.devices {
        DeviceState::Absent => {}
        DeviceState::Asked => return false,
        DeviceState::Given | DeviceState::Doubtful => builder.push(Action::ReleaseDevices),
    }
    match &runtime.sandbox {
        SandboxState::Absent => {}
        SandboxState::Creating | SandboxState::Removing => return false,
        SandboxState::Ready { .. } | SandboxState::Failed(_) => {
            builder.push(Action::RemoveSandbox);
            return false;
        }
    }
    match &runtime.volumes {
        VolumeState::Absent => true,
        VolumeState::Preparing | VolumeState::Removing => false,
        VolumeState::Ready | VolumeState::Failed(_) => {
            builder.push(Action::RemoveVolumes);
            false
        }
    }
}
