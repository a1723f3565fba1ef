//! Computes a pod's next actions, like the kubelet's `computePodActions`.

use crate::action::{Action, EventRecord, HookKind, ProbeKind, StopReason};
use crate::backoff::{self, BackOff};
use crate::devices::{self, DeviceState};
use crate::probes;
use crate::runtime::{
    ContainerRuntime, ImageState, Instance, PodRuntime, SandboxState, StopStage, Stopping,
    VolumeState,
};
use crate::spec::{self, ContainerClass, SpecContainer};
use crate::{phase, resize, restart, status, termination};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};

/// The waiting reason for a container whose configuration cannot be resolved.
pub(crate) const CONFIG_ERROR: &str = "CreateContainerConfigError";
/// The waiting reason for a container whose process could not be started.
pub(crate) const RUN_ERROR: &str = "RunContainerError";
/// The signal that ends a grace period.
pub(crate) const KILL: &str = "SIGKILL";
/// Minimum grace period after a preStop hook, even if the hook used the pod's whole grace period, as in the kubelet.
const MIN_GRACE_AFTER_HOOK_S: u64 = 2;
/// Interval for resending `SIGKILL` to a container that still exists. Only a process that is blocked in the kernel
/// survives `SIGKILL` for this long.
const KILL_RETRY_INTERVAL_S: i64 = 10;

/// The result of evaluating a pod's lifecycle: the actions that the node agent must start, and the pod status that it
/// must report.
#[derive(Clone, Debug, PartialEq)]
pub struct PodPlan {
    /// The actions to start now, in order.
    pub actions: Vec<Action>,
    /// The status to report.
    pub status: PodStatus,
    /// The time at which the agent must compute the pod's next actions again, unless another change triggers that
    /// earlier.
    pub wake_at: Option<Timestamp>,
}

/// Collects a pod's next actions and its next wake-up time while a `PodPlan` is being computed.
pub(crate) struct PlanBuilder {
    pub actions: Vec<Action>,
    pub wake_at: Option<Timestamp>,
    pub now: Timestamp,
}

impl PlanBuilder {
    pub fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub fn event(&mut self, record: EventRecord) {
        self.actions.push(Action::Event(record));
    }

    /// Returns true if the time `at` has been reached. Otherwise, returns false and ensures that the pod is evaluated
    /// again no later than `at`.
    pub fn due(&mut self, at: Timestamp) -> bool {
        if at <= self.now {
            return true;
        }
        self.wake_at = Some(self.wake_at.map_or(at, |wake| wake.min(at)));
        false
    }
}

/// Computes a pod's next actions and its status from the Pod object, its runtime state and the current time. The
/// function is pure, so the same input gives the same result.
pub fn decide(pod: &Pod, runtime: &PodRuntime, now: Timestamp) -> PodPlan {
    let mut builder = PlanBuilder {
        actions: Vec::new(),
        wake_at: None,
        now,
    };
    let containers = spec::containers(pod);
    if termination::should_terminate(pod, runtime, &mut builder) {
        termination::plan(pod, &containers, runtime, &mut builder);
    } else if runtime.restarting.is_some() {
        restart::plan(&containers, runtime, &mut builder);
    } else if phase::finished(pod, &containers, runtime) {
        termination::finish(pod, &containers, runtime, &mut builder);
    } else {
        run(pod, &containers, runtime, &mut builder);
    }
    let status = status::status(pod, &containers, runtime, now);
    PodPlan {
        actions: builder.actions,
        status,
        wake_at: builder.wake_at,
    }
}

/// Adds the next actions to `builder` for a pod that should be running. They set up its devices, volumes and sandbox,
/// and start and supervise its containers.
fn run(pod: &Pod, containers: &[SpecContainer], runtime: &PodRuntime, builder: &mut PlanBuilder) {
    // Allocate devices first, because the pod is rejected if that fails.
    if !devices::ready(containers, runtime) {
        if runtime.devices != DeviceState::Asked {
            builder.push(Action::AllocateDevices);
        }
        for found in containers {
            let record = runtime.container(&found.container.name);
            sync_container(pod, found, &record, runtime, builder);
        }
        return;
    }

    match &runtime.volumes {
        VolumeState::Absent => builder.push(Action::PrepareVolumes),
        VolumeState::Failed(failure) => {
            let again = backoff::after_ms(failure.at, backoff::retry_delay_ms(failure.failures));
            if builder.due(again) {
                builder.push(Action::PrepareVolumes);
            }
        }
        VolumeState::Preparing | VolumeState::Ready | VolumeState::Removing => {}
    }

    let blocked = matches!(runtime.volumes, VolumeState::Failed(_));
    match &runtime.sandbox {
        SandboxState::Absent if !blocked => builder.push(Action::CreateSandbox),
        SandboxState::Failed(failure) => {
            let again = backoff::after_ms(failure.at, backoff::retry_delay_ms(failure.failures));
            if builder.due(again) {
                builder.push(Action::CreateSandbox);
            }
        }
        _ => {}
    }

    resize::plan(containers, runtime, builder);
    for found in containers {
        let record = runtime.container(&found.container.name);
        sync_container(pod, found, &record, runtime, builder);
    }

    // During an in-place resize, do not start containers until the pod cgroup's limits have been raised to fit their
    // new resources.
    let awaits_pod_resize = runtime.resizing.as_ref().is_some_and(|it| !it.widened);
    if blocked || awaits_pod_resize {
        return;
    }

    // Init containers run one at a time, in spec order. A sidecar starts at its position in that order and keeps
    // running.
    for found in containers {
        let record = runtime.container(&found.container.name);
        match found.class {
            ContainerClass::Init => {
                if phase::init_done(&record, runtime) {
                    continue;
                }
                start_if_due(pod, found, &record, runtime, builder);
                return;
            }
            ContainerClass::Sidecar => {
                start_if_due(pod, found, &record, runtime, builder);
                if !status::has_started(found, &record) && !record.was_started {
                    return;
                }
            }
            ContainerClass::App | ContainerClass::Ephemeral => {
                start_if_due(pod, found, &record, runtime, builder);
            }
        }
    }
}

/// Adds the actions that start a container, if the container should run and is not running. The start waits until the
/// image is present and the restart backoff has expired.
fn start_if_due(
    pod: &Pod,
    found: &SpecContainer,
    record: &ContainerRuntime,
    runtime: &PodRuntime,
    builder: &mut PlanBuilder,
) {
    let container = &found.container;
    if record.alive() {
        return;
    }

    // If the container's image in the pod spec has changed, ignore the restart backoff that built up with the old
    // image.
    let spec_image = container.image.as_deref().unwrap_or_default();
    let image_changed =
        |image: &Option<String>| image.as_deref().is_some_and(|it| it != spec_image);
    if let Some(exit) = record.last_exit.as_ref().filter(|_| !record.replace) {
        let again = match found.class {
            // An init container runs again in a new sandbox, regardless of its exit code.
            ContainerClass::Init if exit.sandbox != runtime.sandbox_attempt => true,
            _ => spec::should_restart(pod, found, exit.exit_code),
        };
        if !again {
            return;
        }
        if let Some(until) = BackOff::until(record.back_off.as_ref(), exit.finished_at)
            && !image_changed(&record.started_image)
            && !builder.due(until)
        {
            if !record.back_off_told {
                let message = format!(
                    "Back-off restarting failed container {} in pod {}",
                    container.name,
                    spec::pod_title(pod)
                );
                builder.event(EventRecord::warning(
                    "BackOff",
                    message,
                    Some(&container.name),
                ));
                builder.push(Action::BackOffReported {
                    container: container.name.clone(),
                });
            }
            return;
        }
    }

    if let Some(failure) = &record.start_failure
        && failure.reason != RUN_ERROR
    {
        let again = backoff::after_ms(failure.at, backoff::retry_delay_ms(failure.failures));
        if !builder.due(again) {
            return;
        }
    }

    let ready = runtime.volumes == VolumeState::Ready
        && matches!(runtime.sandbox, SandboxState::Ready { .. });
    match &record.image {
        ImageState::Ready { .. } | ImageState::Failed(_) if image_changed(&record.asked_image) => {
            builder.push(ensure_image(container));
        }
        ImageState::Ready { id, .. } if ready => builder.push(Action::Start {
            container: container.name.clone(),
            attempt: record.attempts,
            image: container.image.clone().unwrap_or_default(),
            image_id: id.clone(),
        }),
        ImageState::Ready { .. } | ImageState::Pulling { .. } => {}
        ImageState::Unknown => builder.push(ensure_image(container)),
        ImageState::Failed(failure) => {
            let until = backoff::after_s(failure.at, backoff::pull_delay_s(failure.failures));
            if builder.due(until) {
                builder.push(ensure_image(container));
            } else if failure.reason == "ErrImagePull" {
                let error_shown_until = backoff::after_s(failure.at, backoff::PULL_ERROR_SHOWN_S);
                if builder.due(error_shown_until) && !record.back_off_told {
                    let image = container.image.as_deref().unwrap_or_default();
                    let message = format!("Back-off pulling image \"{image}\"");
                    builder.event(EventRecord::normal(
                        "BackOff",
                        message,
                        Some(&container.name),
                    ));
                    let message = "Error: ImagePullBackOff".to_owned();
                    builder.event(EventRecord::warning(
                        "Failed",
                        message,
                        Some(&container.name),
                    ));
                    builder.push(Action::BackOffReported {
                        container: container.name.clone(),
                    });
                }
            }
        }
    }
}

fn ensure_image(container: &Container) -> Action {
    let image = container.image.clone().unwrap_or_default();
    let policy = container.image_pull_policy.clone().unwrap_or_else(|| {
        // The API server sets a default pull policy. If the policy is missing anyway, apply the same defaulting rule
        // here.
        let name = image.rsplit('/').next().unwrap_or_default();
        let latest = !name.contains('@') && (!name.contains(':') || name.ends_with(":latest"));
        if latest { "Always" } else { "IfNotPresent" }.to_owned()
    });
    Action::EnsureImage {
        container: container.name.clone(),
        image,
        policy,
    }
}

/// Adds the actions that a running container needs next: running its lifecycle hooks, running its probes, or stopping
/// it.
fn sync_container(
    pod: &Pod,
    found: &SpecContainer,
    record: &ContainerRuntime,
    runtime: &PodRuntime,
    builder: &mut PlanBuilder,
) {
    let Instance::Running {
        attempt,
        sandbox,
        post_start,
        stopping,
        ..
    } = &record.instance
    else {
        return;
    };

    let container = &found.container;
    if let Some(stopping) = stopping {
        advance_stop(found, *attempt, stopping, builder);
        probe(found, record, &[ProbeKind::Readiness], builder);
        return;
    }

    if *sandbox != runtime.sandbox_attempt || runtime.sandbox == SandboxState::Absent {
        builder.push(Action::Stop {
            container: container.name.clone(),
            attempt: *attempt,
            reason: StopReason::SandboxLost,
            grace_s: spec::grace_s(pod),
        });
        return;
    }

    let changed = |started: &String| container.image.as_ref() != Some(started);
    if record.started_image.as_ref().is_some_and(changed) {
        let message = format!(
            "Container {} definition changed, will be restarted",
            container.name
        );
        builder.event(EventRecord::normal(
            "Killing",
            message,
            Some(&container.name),
        ));
        builder.push(Action::Stop {
            container: container.name.clone(),
            attempt: *attempt,
            reason: StopReason::ImageChanged,
            grace_s: spec::grace_s(pod),
        });
        return;
    }

    if resize::needs_restart(container, record, runtime) {
        let message = format!("Container {} resize requires restart", container.name);
        builder.event(EventRecord::normal(
            "Killing",
            message,
            Some(&container.name),
        ));
        builder.push(Action::Stop {
            container: container.name.clone(),
            attempt: *attempt,
            reason: StopReason::Resized,
            grace_s: spec::grace_s(pod),
        });
        return;
    }

    let hook = container
        .lifecycle
        .as_ref()
        .and_then(|l| l.post_start.as_ref());
    if let (Some(hook), None) = (hook, post_start) {
        builder.push(Action::Hook {
            container: container.name.clone(),
            attempt: *attempt,
            kind: HookKind::PostStart,
            handler: Box::new(hook.clone()),
            timeout_s: None,
        });
    }

    if stop_if_failed(pod, found, record, *attempt, builder) {
        return;
    }
    probe(
        found,
        record,
        &[
            ProbeKind::Startup,
            ProbeKind::Liveness,
            ProbeKind::Readiness,
        ],
        builder,
    );
}

/// Stops a container whose startup or liveness probe reached its failure threshold. Returns true if the container is
/// being stopped for that reason.
fn stop_if_failed(
    pod: &Pod,
    found: &SpecContainer,
    record: &ContainerRuntime,
    attempt: u32,
    builder: &mut PlanBuilder,
) -> bool {
    let Instance::Running { probes, .. } = &record.instance else {
        return false;
    };
    let container = &found.container;
    for (kind, reason) in [
        (ProbeKind::Startup, StopReason::Startup),
        (ProbeKind::Liveness, StopReason::Liveness),
    ] {
        let Some(probe) = probes::spec_of(container, kind) else {
            continue;
        };
        if !probes::failed(probes::track(probes, kind), probe) {
            continue;
        }
        let grace_s = probe
            .termination_grace_period_seconds
            .and_then(|seconds| u64::try_from(seconds).ok())
            .unwrap_or_else(|| spec::grace_s(pod));
        let message = format!(
            "Container {} failed {} probe, will be restarted",
            container.name,
            kind.title().to_lowercase()
        );
        builder.event(EventRecord::normal(
            "Killing",
            message,
            Some(&container.name),
        ));
        builder.push(Action::Stop {
            container: container.name.clone(),
            attempt,
            reason,
            grace_s,
        });
        return true;
    }
    false
}

/// Adds a `Probe` action for each of a running container's probes that is listed in `kinds` and is due to run.
pub(crate) fn probe(
    found: &SpecContainer,
    record: &ContainerRuntime,
    kinds: &[ProbeKind],
    builder: &mut PlanBuilder,
) {
    let Instance::Running {
        attempt,
        started_at,
        post_start,
        probes,
        ..
    } = &record.instance
    else {
        return;
    };

    let container = &found.container;
    let started = probes::started(container, *post_start, probes);
    for kind in kinds {
        let Some(probe) = probes::spec_of(container, *kind) else {
            continue;
        };
        let enabled = match kind {
            ProbeKind::Startup => !probes.startup.passing,
            ProbeKind::Liveness | ProbeKind::Readiness => started,
        };
        if !enabled {
            continue;
        }
        let track = probes::track(probes, *kind);
        if let Some(at) = probes::due(track, probe, *started_at)
            && builder.due(at)
        {
            builder.push(Action::Probe {
                container: container.name.clone(),
                attempt: *attempt,
                kind: *kind,
            });
        }
    }
}

/// Adds the action for the next step in stopping a container. The steps are the preStop hook, the stop signal and
/// finally `SIGKILL`.
pub(crate) fn advance_stop(
    found: &SpecContainer,
    attempt: u32,
    stopping: &Stopping,
    builder: &mut PlanBuilder,
) {
    let container = &found.container;
    let deadline = backoff::after_s(
        stopping.since,
        i64::try_from(stopping.grace_s).unwrap_or(i64::MAX / 1000),
    );

    // Round the remaining grace period up to whole seconds. Rounding down could end the grace period up to a second
    // early.
    let left_ms = deadline.duration_since(builder.now).as_millis();
    let left_s = u64::try_from((left_ms + 999) / 1000).unwrap_or(0);
    let lifecycle = container.lifecycle.as_ref();
    let signal = |builder: &mut PlanBuilder, grace_s: u64| {
        let name = lifecycle
            .and_then(|l| l.stop_signal.clone())
            .unwrap_or_else(|| "SIGTERM".to_owned());
        builder.push(Action::Signal {
            container: container.name.clone(),
            attempt,
            signal: if grace_s == 0 { KILL.to_owned() } else { name },
            grace_s,
        });
    };
    match &stopping.stage {
        StopStage::Begun => {
            let hook = lifecycle.and_then(|l| l.pre_stop.as_ref());
            match hook {
                Some(hook) if left_s > 0 => builder.push(Action::Hook {
                    container: container.name.clone(),
                    attempt,
                    kind: HookKind::PreStop,
                    handler: Box::new(hook.clone()),
                    timeout_s: Some(left_s),
                }),
                _ => signal(builder, left_s),
            }
        }
        StopStage::Hook => {
            if builder.due(deadline) {
                signal(builder, MIN_GRACE_AFTER_HOOK_S);
            }
        }
        StopStage::HookDone => {
            let grace_s = if stopping.grace_s == 0 {
                0
            } else {
                left_s.max(MIN_GRACE_AFTER_HOOK_S)
            };
            signal(builder, grace_s);
        }
        StopStage::Signalled { kill_at } => {
            if builder.due(*kill_at) {
                signal(builder, 0);
            }
        }
        StopStage::Killed { at } => {
            if builder.due(backoff::after_s(*at, KILL_RETRY_INTERVAL_S)) {
                signal(builder, 0);
            }
        }
    }
}
