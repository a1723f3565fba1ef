//! Computes a pod's next actions, like the kubelet's `computePodActions`.

use crate::action::{Action, EventRecord, HookKind, ProbeKind};
use crate::backoff::{self, BackOff};
use crate::plan_builder::PlanBuilder;
use crate::runtime::{
    ContainerRuntime, DeviceState, ImageState, Instance, PodRuntime, RUN_ERROR, SandboxState,
    StopReason, VolumeState,
};
use crate::spec::{self, ContainerClass, SpecContainer};
use crate::{devices, phase, probes, resize, restart, status, stop, termination};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};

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
    let awaits_pod_resize = runtime
        .resizing
        .as_ref()
        .is_some_and(|resizing| !resizing.widened);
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
                if !probes::has_started(found, &record) && !record.was_started {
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
        |image: &Option<String>| image.as_deref().is_some_and(|image| image != spec_image);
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
        stop::advance(found, *attempt, stopping, builder);
        probes::plan(found, record, &[ProbeKind::Readiness], builder);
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
    if let Some(hook) = hook
        && post_start.is_none()
    {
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
    probes::plan(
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
