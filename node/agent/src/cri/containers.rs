//! Lists and inspects containers.

use super::inventory::Run;
use super::wire::{Map, has_labels, info, nanoseconds};
use crate::host::checkpoint::PodDirectory;
use crate::pod::PodManager;
use serde_json::{Value, json};
use tonic::Status;
use trireme_container::{ContainerSpec, ContainerState, Mount, MountSource, Propagation};
use trireme_node_lifecycle::ImageState;
use trireme_proto_cri::{self as cri, MountPropagation};

pub(super) fn list(
    manager: &PodManager,
    request: cri::ListContainersRequest,
) -> cri::ListContainersResponse {
    let runs = select(manager, &request.filter.unwrap_or_default());
    cri::ListContainersResponse {
        containers: runs.iter().map(summary).collect(),
    }
}

pub(super) fn select(manager: &PodManager, filter: &cri::ContainerFilter) -> Vec<Run> {
    let mut runs = Run::all(manager);
    runs.retain(|run| {
        run.id.starts_with(&filter.id)
            && run.sandbox.id.starts_with(&filter.pod_sandbox_id)
            && filter
                .state
                .is_none_or(|wanted| wanted.state == i32::from(state(run)))
            && has_labels(&labels(run), &filter.label_selector)
    });
    runs
}

pub(super) fn state(run: &Run) -> cri::ContainerState {
    match (&run.exit, run.started_at) {
        (Some(_), _) => cri::ContainerState::ContainerExited,
        (None, Some(_)) => cri::ContainerState::ContainerRunning,
        (None, None) => cri::ContainerState::ContainerCreated,
    }
}

fn labels(run: &Run) -> Map {
    let mut labels = run.sandbox.identity_labels();
    labels.insert("io.kubernetes.container.name".into(), run.name.clone());
    labels
}

pub(super) fn summary(run: &Run) -> cri::Container {
    let record = run.sandbox.snapshot.runtime.container(&run.name);
    let (image, image_ref) = match (&record.running_image, &record.image) {
        (Some((reference, id)), _) | (None, ImageState::Ready { reference, id }) => {
            (reference.clone(), id.clone())
        }
        _ => Default::default(),
    };
    // The beginning of a start is not recorded, so the event before it stands in.
    let created_at = run
        .started_at
        .or(record.last_exit.as_ref().map(|exit| exit.finished_at))
        .or(run.sandbox.snapshot.runtime.start_time);
    cri::Container {
        id: run.id.clone(),
        pod_sandbox_id: run.sandbox.id.clone(),
        metadata: Some(cri::ContainerMetadata {
            name: run.name.clone(),
            attempt: run.attempt,
        }),
        image: Some(cri::ImageSpec {
            image,
            user_specified_image: record.started_image.clone().unwrap_or_default(),
        }),
        image_ref,
        state: state(run).into(),
        created_at: created_at.map_or(0, nanoseconds),
        labels: labels(run),
        annotations: [(
            "io.kubernetes.container.restartCount".into(),
            run.attempt.to_string(),
        )]
        .into(),
    }
}

pub(super) fn inspect(
    manager: &PodManager,
    request: cri::IdRequest,
) -> Result<cri::ContainerStatusResponse, Status> {
    let run = Run::find(manager, &request.id)?;
    let mut status = status(manager, &run);
    let mut details = json!({});

    // The runtime forgets a container once its exit is recorded.
    if let Ok(Some(container)) = manager.runtime.status(&run.runtime_id()) {
        add_settings(&mut status, &container.spec);
        details = describe_settings(&status, &container.spec);
        if let ContainerState::Running { pid, .. } = container.state {
            details["pid"] = pid.into();
        }
    }
    details["sandboxID"] = run.sandbox.id.into();
    Ok(cri::ContainerStatusResponse {
        status: Some(status),
        info: info(request.verbose, details),
    })
}

pub(super) fn status(manager: &PodManager, run: &Run) -> cri::ContainerStatus {
    let summary = summary(run);
    let log = PodDirectory::new(&manager.context.config.data, &run.sandbox.uid)
        .log(&run.name, run.attempt);
    let mut status = cri::ContainerStatus {
        id: summary.id,
        metadata: summary.metadata,
        state: summary.state,
        created_at: summary.created_at,
        started_at: run.started_at.map_or(0, nanoseconds),
        image: summary.image,
        image_ref: summary.image_ref,
        labels: summary.labels,
        annotations: summary.annotations,
        log_path: log.canonicalize().unwrap_or(log).display().to_string(),
        ..Default::default()
    };
    if let Some(exit) = run.exit.clone() {
        status.finished_at = nanoseconds(exit.finished_at);
        status.exit_code = exit.exit_code;
        status.reason = exit.reason;
        status.message = exit.message;
    }
    status
}

fn add_settings(status: &mut cri::ContainerStatus, spec: &ContainerSpec) {
    let number = |limit: Option<u64>| limit.unwrap_or(0) as i64;
    let limits = &spec.limits;
    let cpuset = limits.cpuset.clone().unwrap_or_default();
    let resources = cri::LinuxContainerResources {
        cpu_period: number(limits.cpu_period_us),
        cpu_quota: number(limits.cpu_quota_us),
        cpu_shares: number(limits.cpu_shares),
        memory_limit_in_bytes: number(limits.memory_bytes),
        oom_score_adj: spec.oom_score_adj.into(),
        cpuset_cpus: cpuset.cpus.unwrap_or_default(),
        cpuset_mems: cpuset.mems.unwrap_or_default(),
    };
    let user = cri::LinuxContainerUser {
        uid: spec.user.uid.into(),
        gid: spec.user.gid.into(),
        supplemental_groups: spec
            .user
            .supplemental_gids
            .iter()
            .copied()
            .map(i64::from)
            .collect(),
    };

    status.image_id = spec
        .labels
        .get("trireme.image")
        .cloned()
        .unwrap_or_default();
    status.mounts = spec.mounts.iter().filter_map(bind_mount).collect();
    status.resources = Some(cri::ContainerResources {
        linux: Some(resources),
    });
    status.user = Some(cri::ContainerUser { linux: Some(user) });
}

fn bind_mount(mount: &Mount) -> Option<cri::Mount> {
    let MountSource::Bind { path, sub_path } = &mount.source else {
        return None;
    };
    let mut source = path.clone();
    source.extend(sub_path);
    let propagation = match mount.propagation {
        Propagation::None => MountPropagation::PropagationPrivate,
        Propagation::HostToContainer => MountPropagation::PropagationHostToContainer,
        Propagation::Bidirectional => MountPropagation::PropagationBidirectional,
    };
    Some(cri::Mount {
        container_path: mount.destination.display().to_string(),
        host_path: source.display().to_string(),
        readonly: mount.read_only,
        propagation: propagation.into(),
    })
}

/// Returns the verbose fields that Falco and common scripts read, at the paths that containerd and CRI-O use.
fn describe_settings(status: &cri::ContainerStatus, spec: &ContainerSpec) -> Value {
    let limits = &spec.limits;
    let variables = spec
        .env
        .iter()
        .map(|(key, value)| json!({"key": key, "value": value}));
    json!({
        "privileged": spec.privileged,
        "config": {
            "image": {"image": status.image_id},
            "envs": Value::from_iter(variables),
            "linux": {"security_context": {"privileged": spec.privileged}},
        },
        "runtimeSpec": {
            "process": {"args": spec.args, "user": {"uid": spec.user.uid, "gid": spec.user.gid}},
            "linux": {
                "cgroupsPath": spec.cgroup_path(),
                "resources": {
                    "memory": {"limit": limits.memory_bytes},
                    "cpu": {"shares": limits.cpu_shares, "quota": limits.cpu_quota_us, "period": limits.cpu_period_us},
                },
            },
        },
    })
}
