//! Computes a pod's API status from its runtime state.

use crate::backoff::{self, BackOff};
use crate::probes::has_started;
use crate::runtime::{ContainerRuntime, Exit, ImageState, Instance, PodRuntime, VolumeState};
use crate::spec::{self, ContainerClass, SpecContainer};
use crate::time::api_time;
use crate::{conditions, devices, phase, qos, resize, resource_status};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, HostIP, Pod, PodIP, PodStatus, VolumeMount, VolumeMountStatus,
};

/// The runtime prefix of container IDs in the status.
pub(crate) const RUNTIME_SCHEME: &str = "trireme://";

fn is_ready(found: &SpecContainer, record: &ContainerRuntime, runtime: &PodRuntime) -> bool {
    if found.class == ContainerClass::Init {
        return phase::init_done(record, runtime);
    }
    match &record.instance {
        Instance::Running { probes, .. } => {
            has_started(found, record)
                && (found.container.readiness_probe.is_none() || probes.readiness.passing)
        }
        _ => false,
    }
}

fn terminated(exit: &Exit) -> ContainerState {
    ContainerState {
        terminated: Some(ContainerStateTerminated {
            container_id: (!exit.id.is_empty()).then(|| format!("{RUNTIME_SCHEME}{}", exit.id)),
            exit_code: exit.exit_code,
            finished_at: Some(api_time(exit.finished_at)),
            message: (!exit.message.is_empty()).then(|| exit.message.clone()),
            reason: Some(exit.reason.clone()),
            signal: exit.signal,
            started_at: exit.started_at.map(api_time),
        }),
        ..ContainerState::default()
    }
}

fn waiting(reason: &str, message: Option<String>) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting {
            message,
            reason: Some(reason.to_owned()),
        }),
        ..ContainerState::default()
    }
}

/// Returns the `waiting` state for the status of a container that cannot start, for example `CrashLoopBackOff` or
/// `ImagePullBackOff`. Returns `None` if no backoff or failure blocks the container.
fn blocked_state(
    pod: &Pod,
    found: &SpecContainer,
    record: &ContainerRuntime,
    now: Timestamp,
) -> Option<ContainerState> {
    let container = &found.container;
    if let Some(exit) = &record.last_exit
        && let Some(until) = BackOff::until(record.back_off.as_ref(), exit.finished_at)
        && until > now
        && record.instance == Instance::None
    {
        let delay_s = record.back_off.as_ref().map_or(0, |state| state.delay_s);
        let message = format!(
            "back-off {} restarting failed container={} pod={}",
            backoff::go_duration(delay_s),
            container.name,
            spec::pod_title(pod)
        );
        return Some(waiting("CrashLoopBackOff", Some(message)));
    }

    let image = container.image.as_deref().unwrap_or_default();
    match &record.image {
        ImageState::Failed(failure) if failure.reason == "ErrImagePull" => {
            let error_shown_until = backoff::after_s(failure.at, backoff::PULL_ERROR_SHOWN_S);
            if error_shown_until > now {
                return Some(waiting("ErrImagePull", Some(failure.message.clone())));
            }
            let message = format!(
                "Back-off pulling image \"{image}\": ErrImagePull: {}",
                failure.message
            );
            return Some(waiting("ImagePullBackOff", Some(message)));
        }
        ImageState::Failed(failure) => {
            return Some(waiting(&failure.reason, Some(failure.message.clone())));
        }
        // While a failed image pull is being retried, keep reporting `ImagePullBackOff`.
        ImageState::Pulling { failures } if *failures > 0 => {
            let message = format!("Back-off pulling image \"{image}\"");
            return Some(waiting("ImagePullBackOff", Some(message)));
        }
        _ => {}
    }

    record
        .start_failure
        .as_ref()
        .map(|failure| waiting(&failure.reason, Some(failure.message.clone())))
}

fn container_status(
    pod: &Pod,
    found: &SpecContainer,
    runtime: &PodRuntime,
    default_reason: &str,
    is_terminating: bool,
    now: Timestamp,
) -> ContainerStatus {
    let record = runtime.container(&found.container.name);
    let mut last_state = record.last_exit.as_ref().map(terminated);
    let mut id = record.last_exit.as_ref().map(|exit| exit.id.clone());
    let state = match (&record.instance, &record.last_exit) {
        (
            Instance::Running {
                id: running,
                started_at,
                ..
            },
            _,
        ) => {
            id = Some(running.clone());
            ContainerState {
                running: Some(ContainerStateRunning {
                    started_at: Some(api_time(*started_at)),
                }),
                ..ContainerState::default()
            }
        }
        (_, Some(exit)) => {
            let restarts = spec::should_restart(pod, found, exit.exit_code);
            let will_restart = !is_terminating && (restarts || record.replace || record.alive());
            match blocked_state(pod, found, &record, now).filter(|_| will_restart) {
                Some(state) => state,
                // The container has exited and will be restarted even though its restart policy does not require it,
                // for example after an image change. Report it as `waiting`, because the API server would treat
                // `terminated` as final.
                None if will_restart && !restarts => waiting(default_reason, None),
                None => {
                    last_state = record.previous_exit.as_ref().map(terminated);
                    terminated(exit)
                }
            }
        }
        (_, None) => blocked_state(pod, found, &record, now)
            .filter(|_| !is_terminating)
            .unwrap_or_else(|| waiting(default_reason, None)),
    };

    let image = found.container.image.clone().unwrap_or_default();
    let (image, image_id) = record
        .running_image
        .clone()
        .unwrap_or((image, String::new()));

    // Report no resources for a container that has never started.
    let allocated = (record.attempts > 0).then(|| resize::allocated_resources(found, runtime));
    let actual = record.still.clone().filter(|_| record.alive());
    let mut resources = allocated
        .clone()
        .map(|allocated| actual.unwrap_or(allocated));
    if state.running.is_some()
        && let Some(resources) = &mut resources
    {
        resource_status::add_inherited(pod, runtime, resources);
    }
    let mounts = found
        .container
        .volume_mounts
        .as_ref()
        .filter(|all| !all.is_empty());
    let user = record.user.clone().filter(|_| record.attempts > 0);
    ContainerStatus {
        user: user.map(|user| ContainerUser { linux: Some(user) }),
        volume_mounts: mounts.map(|all| all.iter().map(mount_status).collect()),
        name: found.container.name.clone(),
        image,
        image_id,
        allocated_resources: allocated.and_then(|resources| resources.requests),
        resources,
        container_id: id
            .filter(|id| !id.is_empty())
            .map(|id| format!("{RUNTIME_SCHEME}{id}")),
        ready: is_ready(found, &record, runtime),
        restart_count: i32::try_from(record.restart_count()).unwrap_or(i32::MAX),
        started: Some(has_started(found, &record)),
        last_state: Some(last_state.unwrap_or_default()),
        state: Some(state),
        allocated_resources_status: devices::status(&found.container.name, &runtime.device_health),
        ..ContainerStatus::default()
    }
}

fn mount_status(mount: &VolumeMount) -> VolumeMountStatus {
    let read_only = mount.read_only.filter(|read_only| *read_only);
    let recursive = match mount.recursive_read_only.as_deref() {
        Some("Enabled" | "IfPossible") => "Enabled",
        _ => "Disabled",
    };
    VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only,
        recursive_read_only: read_only.map(|_| recursive.to_owned()),
        ..VolumeMountStatus::default()
    }
}

/// Builds the `podIPs` or `hostIPs` list of a pod status from the primary IP address and, on a dual-stack cluster, the
/// secondary one.
fn ip_list<T>(
    ip: &Option<String>,
    second_ip: &Option<String>,
    entry: fn(String) -> T,
) -> Option<Vec<T>> {
    let ip = ip.clone()?;
    let all = [ip].into_iter().chain(second_ip.clone());
    Some(all.map(entry).collect())
}

/// Computes the pod's full status.
pub(crate) fn status(
    pod: &Pod,
    containers: &[SpecContainer],
    runtime: &PodRuntime,
    now: Timestamp,
) -> PodStatus {
    let has_init = containers
        .iter()
        .any(|c| matches!(c.class, ContainerClass::Init | ContainerClass::Sidecar));
    let default_reason = if has_init {
        "PodInitializing"
    } else {
        "ContainerCreating"
    };

    let is_terminating = runtime.termination.is_some();
    let statuses = |classes: &[ContainerClass]| -> Option<Vec<ContainerStatus>> {
        let list: Vec<_> = containers
            .iter()
            .filter(|found| classes.contains(&found.class))
            .map(|found| container_status(pod, found, runtime, default_reason, is_terminating, now))
            .collect();
        (!list.is_empty()).then_some(list)
    };
    let mut phase = phase::phase(pod, containers, runtime);
    let has_ended = matches!(phase, "Succeeded" | "Failed");

    // Reporting a terminal phase (`Succeeded` or `Failed`) makes the pod's ResourceClaims available to other pods. Do
    // not report a terminal phase until the DRA drivers have unprepared the claims.
    if has_ended && spec::has_claims(pod) && runtime.volumes != VolumeState::Absent {
        phase = match pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
        {
            Some("Succeeded" | "Failed") => phase,
            Some("Running") => "Running",
            _ => "Pending",
        };
    }

    // Clients conclude that a resize is applied if `observedGeneration` is current and there is no resize condition.
    // Omit `observedGeneration` until the node has evaluated the resize.
    let is_observed = has_ended || !resize::awaits_admission(pod, runtime);
    // As with the kubelet, a rejected pod has no container statuses.
    let rejected = runtime.outcome.is_some() && runtime.containers.is_empty();
    let (init, app, ephemeral) = if rejected {
        (None, None, None)
    } else {
        (
            statuses(&[ContainerClass::Init, ContainerClass::Sidecar]),
            statuses(&[ContainerClass::App]),
            statuses(&[ContainerClass::Ephemeral]),
        )
    };

    let host_ip = (!runtime.host_ip.is_empty()).then(|| runtime.host_ip.clone());
    let text = |value: &String| (!value.is_empty()).then(|| value.clone());
    let ip = runtime.ip.as_ref().and_then(text);
    let mut status = PodStatus {
        phase: Some(phase.to_owned()),
        reason: runtime.outcome.as_ref().and_then(|o| text(&o.reason)),
        message: runtime.outcome.as_ref().and_then(|o| text(&o.message)),
        host_ips: ip_list(&host_ip, &runtime.second_host_ip, |ip| HostIP { ip }),
        host_ip,
        pod_ips: ip_list(&ip, &runtime.second_ip, |ip| PodIP { ip }),
        pod_ip: ip,
        start_time: runtime.start_time.map(api_time),
        // Keep the QoS class that the API server assigned, because the API server rejects the whole status update if
        // the class differs.
        qos_class: (pod
            .status
            .as_ref()
            .and_then(|status| status.qos_class.clone()))
        .or_else(|| (!rejected).then(|| qos::class(pod).to_owned())),
        observed_generation: pod.metadata.generation.filter(|_| is_observed),
        init_container_statuses: init,
        container_statuses: app,
        ephemeral_container_statuses: ephemeral,
        ..PodStatus::default()
    };
    if !rejected {
        resource_status::report(pod, runtime, &mut status);
    }

    status.conditions = Some(conditions::conditions(
        pod, containers, runtime, &status, now,
    ));
    status
}
