//! Builds the runtime's container spec from a pod's container.

use crate::devices::ContainerEdits;
use crate::host::checkpoint::PodDirectory;
use crate::host::container_id::{container_id, public_id};
use crate::host::{huge_pages, machine};
use crate::pod::PodManager;
use crate::pod::environment::{self, Sources};
use crate::security::{apparmor, security_context, selinux};
use crate::volumes;
use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use trireme_container::{
    Capabilities, ContainerSpec, Limits, LogSpec, Mount, MountSource, PodSandbox, Propagation, Qos,
};
use trireme_image::Image;
use trireme_model::quantity::Quantity;
use trireme_node_lifecycle::{StartFailure, qos, resources};

/// The CFS period for CPU limits, in microseconds. `CPU_QUOTA_MIN_US` is the smallest CFS quota that the kernel
/// accepts.
const CPU_PERIOD_US: i128 = 100_000;
const CPU_QUOTA_MIN_US: i128 = 1_000;
/// The cgroup CPU shares that correspond to a request of one CPU. `CPU_SHARES_MIN` is the smallest value that the
/// kernel accepts.
const CPU_SHARES: i128 = 1024;
const CPU_SHARES_MIN: i128 = 2;
/// `PATH` for a container whose image does not set one.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The default `terminationMessagePath`.
pub(crate) const TERMINATION_PATH: &str = "/dev/termination-log";

pub(crate) fn qos_of(pod: &Pod) -> Qos {
    match qos::class(pod) {
        "Guaranteed" => Qos::Guaranteed,
        "Burstable" => Qos::Burstable,
        _ => Qos::BestEffort,
    }
}

fn shares(milli: i128) -> u64 {
    u64::try_from((milli * CPU_SHARES / 1000).max(CPU_SHARES_MIN)).unwrap_or(u64::MAX)
}

fn quota(milli: i128) -> Option<u64> {
    u64::try_from((milli * CPU_PERIOD_US / 1000).max(CPU_QUOTA_MIN_US)).ok()
}

fn cgroup_limits(
    cpu_request: Quantity,
    cpu_limit: Option<Quantity>,
    memory_limit: Option<Quantity>,
) -> Limits {
    Limits {
        memory_bytes: memory_limit.and_then(|limit| u64::try_from(limit.value()).ok()),
        cpu_shares: Some(shares(cpu_request.milli())),
        cpu_quota_us: cpu_limit.and_then(|limit| quota(limit.milli())),
        cpu_period_us: cpu_limit.and_then(|_| u64::try_from(CPU_PERIOD_US).ok()),
        ..Limits::default()
    }
}

/// Returns a container's effective limits. A limit that the container does not set is inherited from the pod-level
/// limits, so that processes in the container can read the limit from their own cgroup. Without a CPU request, the
/// container's CPU shares follow from its effective CPU limit.
fn effective_limits(pod: &Pod, container: &Container) -> Limits {
    let own = container.resources.as_ref();
    // An ephemeral container is never resized, so only the pod's cgroup limits it.
    let pod_level = pod.spec.as_ref().and_then(|spec| {
        let mut ephemeral = spec.ephemeral_containers.iter().flatten();
        let is_ephemeral = ephemeral.any(|other| other.name == container.name);
        spec.resources.as_ref().filter(|_| !is_ephemeral)
    });
    let limit =
        |name: &str| resources::limit(own, name).or_else(|| resources::limit(pod_level, name));

    let cpu_limit = limit("cpu");
    let cpu_request = resources::request(own, "cpu")
        .or(cpu_limit)
        .unwrap_or(Quantity::ZERO);
    cgroup_limits(cpu_request, cpu_limit, limit("memory"))
}

/// Returns the limits of the pod cgroup.
fn pod_limits(pod: &Pod) -> Limits {
    let Some(spec) = &pod.spec else {
        return Limits::default();
    };
    cgroup_limits(
        resources::pod_request(spec, "cpu"),
        resources::pod_limit(spec, "cpu"),
        resources::pod_limit(spec, "memory"),
    )
}

impl PodManager {
    /// Returns the limits of a container's cgroup. As in the kubelet, exclusive CPUs replace the CFS quota, which could
    /// throttle the container.
    pub(super) fn container_limits(&self, pod: &Pod, container: &Container) -> Limits {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut limits = effective_limits(pod, container);
        if !self
            .placements()
            .of_container(uid, &container.name)
            .cpus
            .is_empty()
        {
            limits.cpu_quota_us = None;
        }
        limits
    }

    /// Returns the limits of a pod's cgroup, which has no CFS quota if a container has exclusive CPUs.
    pub(super) fn sandbox_limits(&self, pod: &Pod) -> Limits {
        let mut limits = pod_limits(pod);
        if self
            .placements()
            .has_exclusive_cpus(pod.metadata.uid.as_deref().unwrap_or_default())
        {
            limits.cpu_quota_us = None;
        }
        limits
    }
}

/// Returns the command line from the container spec, or else from the image, with `$(VAR)` references expanded.
pub(crate) fn command(
    container: &Container,
    entrypoint: &[String],
    cmd: &[String],
    variables: &BTreeMap<String, String>,
) -> Vec<String> {
    let expand = |list: &[String]| -> Vec<String> {
        list.iter()
            .map(|text| environment::expand(text, variables))
            .collect()
    };
    let own_command = container.command.as_deref().unwrap_or_default();
    let own_args = container.args.as_deref().unwrap_or_default();
    let mut args = if own_command.is_empty() {
        entrypoint.to_vec()
    } else {
        expand(own_command)
    };
    if !own_args.is_empty() {
        args.extend(expand(own_args));
    } else if own_command.is_empty() {
        args.extend(cmd.iter().cloned());
    }
    args
}

fn propagation(mount: &VolumeMount) -> Propagation {
    match mount.mount_propagation.as_deref() {
        Some("HostToContainer") => Propagation::HostToContainer,
        Some("Bidirectional") => Propagation::Bidirectional,
        _ => Propagation::None,
    }
}

/// Returns true if the mount is to be recursively read-only, which needs Linux 5.12 or later.
fn is_recursive_read_only(mount: &VolumeMount) -> bool {
    let is_supported = || {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let mut numbers = release
            .split(['.', '-'])
            .map(|part| part.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= (5, 12)
    };
    match mount.recursive_read_only.as_deref() {
        Some("Enabled") => true,
        Some("IfPossible") => is_supported(),
        _ => false,
    }
}

fn volume_mounts(
    pod: &Pod,
    container: &Container,
    directory: &PodDirectory,
    variables: &BTreeMap<String, String>,
) -> Result<Vec<Mount>, StartFailure> {
    let mut mounts = Vec::new();
    for mount in container.volume_mounts.iter().flatten() {
        let Some(volume) = volumes::volumes(pod).find(|volume| volume.name == mount.name) else {
            return Err(StartFailure::Config(format!(
                "cannot find volume {:?} to mount into container {:?}",
                mount.name, container.name
            )));
        };
        let sub_path = match (&mount.sub_path_expr, &mount.sub_path) {
            (Some(text), _) if !text.is_empty() => {
                Some(environment::expand_strictly(text, variables).map_err(StartFailure::config)?)
            }
            (_, Some(text)) if !text.is_empty() => Some(text.clone()),
            _ => None,
        };

        let outside =
            |path: &str| Path::new(path).is_absolute() || path.split('/').any(|part| part == "..");
        if sub_path.as_deref().is_some_and(outside) {
            return Err(StartFailure::Config(format!(
                "subPath {:?} of volume {:?} must be relative and not contain '..'",
                sub_path.unwrap_or_default(),
                mount.name
            )));
        }

        let sub_path = sub_path.map(PathBuf::from);
        let missing = || StartFailure::Config(format!("volume {:?} is not set up", mount.name));
        let (source, read_only) = if volume.image.is_some() {
            let layers = volumes::image::layers(directory, &volume.name).ok_or_else(missing)?;
            (MountSource::Layers { layers, sub_path }, true)
        } else if volumes::claim::is_claim(volume) {
            let found = volumes::claim::resolved(directory, &volume.name).ok_or_else(missing)?;
            // Reject a block volume that is listed in `volumeMounts`. Only an ephemeral container can reach this check.
            // Other containers were checked when the pod's volumes were prepared, but ephemeral containers are added
            // later.
            if found.block {
                let error = volumes::block::mode_mismatch(&mount.name, true);
                return Err(StartFailure::config(error));
            }
            let path = found.path;
            (MountSource::Bind { path, sub_path }, found.read_only)
        } else {
            let path = volumes::host_path(directory, volume);
            if sub_path.is_none() && volumes::payload::is_api_volume(volume) {
                create_nested_mount_points(container, &mount.mount_path, &path)?;
            }
            (
                MountSource::Bind { path, sub_path },
                volumes::is_read_only(volume),
            )
        };
        mounts.push(Mount {
            destination: Path::new("/").join(&mount.mount_path),
            source,
            read_only: mount.read_only == Some(true) || read_only,
            recursive_read_only: is_recursive_read_only(mount),
            propagation: propagation(mount),
        });
    }
    Ok(mounts)
}

/// Creates a directory in `volume` for each of the container's mounts below `mount_path`.
fn create_nested_mount_points(
    container: &Container,
    mount_path: &str,
    volume: &Path,
) -> Result<(), StartFailure> {
    let parent = Path::new("/").join(mount_path);
    for other in container.volume_mounts.iter().flatten() {
        if let Ok(relative) = Path::new("/").join(&other.mount_path).strip_prefix(&parent) {
            volumes::atomic::create_mount_point(volume, relative).map_err(|error| {
                StartFailure::Config(format!(
                    "failed to create the mount point {:?}: {error}",
                    other.mount_path
                ))
            })?;
        }
    }
    Ok(())
}

/// Filters the mounts that allocated devices require (`edits`). Drops each one whose destination is already used by one
/// of the container's `existing` mounts.
fn non_conflicting(existing: &[Mount], mut edits: Vec<Mount>) -> Vec<Mount> {
    edits.retain(|mount| {
        let mut existing = existing.iter();
        !existing.any(|own| own.destination == mount.destination)
    });
    edits
}

/// Returns the mounts that every container gets by default. A default mount is omitted if the container has its own
/// mount at the same destination.
fn default_mounts(
    container: &Container,
    directory: &PodDirectory,
    sandbox: &PodSandbox,
    attempt: u32,
    existing: &[Mount],
) -> Vec<Mount> {
    let etc = directory.etc();
    let termination = container
        .termination_message_path
        .as_deref()
        .unwrap_or(TERMINATION_PATH);
    let defaults = [
        (Path::new("/etc/hosts"), etc.join("hosts")),
        (Path::new("/etc/hostname"), etc.join("hostname")),
        (Path::new("/etc/resolv.conf"), etc.join("resolv.conf")),
        (Path::new("/dev/shm"), sandbox.shm.clone()),
        (
            Path::new(termination),
            directory.termination_log(&container.name, attempt),
        ),
    ];
    defaults
        .into_iter()
        .filter(|(destination, _)| {
            destination.is_absolute()
                && !existing
                    .iter()
                    .any(|mount| mount.destination == *destination)
        })
        .map(|(destination, path)| Mount {
            destination: destination.to_path_buf(),
            source: MountSource::Bind {
                path,
                sub_path: None,
            },
            read_only: false,
            recursive_read_only: false,
            propagation: Propagation::None,
        })
        .collect()
}

/// Returns mounts for the volumes that the image declares. These volumes are writable even if the root file system is
/// read-only. They initially hold the image's content, and are deleted with the container.
fn image_volumes(declared: &[String], existing: &[Mount]) -> Vec<Mount> {
    declared
        .iter()
        .map(|path| Path::new("/").join(path))
        .filter(|path| !existing.iter().any(|mount| mount.destination == *path))
        .map(|destination| Mount {
            destination,
            source: MountSource::Image,
            read_only: false,
            recursive_read_only: false,
            propagation: Propagation::None,
        })
        .collect()
}

/// Builds the runtime spec for one attempt of a container.
pub(crate) async fn build_spec(
    manager: &PodManager,
    pod: &Pod,
    container: &Container,
    attempt: u32,
    image: &Image,
    sandbox: &PodSandbox,
    network: Option<&Path>,
    directory: &PodDirectory,
    sources: &Sources<'_>,
    edits: ContainerEdits,
) -> Result<ContainerSpec, StartFailure> {
    let pod_spec = pod.spec.clone().unwrap_or_default();
    let pod_context = pod_spec.security_context.unwrap_or_default();
    let context = container.security_context.clone().unwrap_or_default();
    let own = environment::variables(pod, container, sources)
        .await
        .map_err(StartFailure::config)?;
    let env_map: BTreeMap<String, String> = own.iter().cloned().collect();
    let mut identity = security_context::identity(pod, container, image, &pod_context, &context)?;
    let groups = &mut identity.user.supplemental_gids;
    let volume_groups = volumes::claim::supplemental_groups(directory, pod);
    for group in edits.groups.into_iter().chain(volume_groups) {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    let app_armor = apparmor::profile(pod, container, &manager.context.config.data).await;
    let app_armor = app_armor.map_err(StartFailure::create)?;
    let args = command(
        container,
        &image.config.entrypoint,
        &image.config.cmd,
        &env_map,
    );
    if args.is_empty() {
        return Err(StartFailure::Create("no command specified".to_owned()));
    }
    let (hostname, _) = crate::pod::hosts::hostname_and_fqdn(
        pod,
        &manager.context.config.name,
        &manager.context.config.cluster_domain,
    );
    let mut env: Vec<(String, String)> = Vec::new();
    let mut set =
        |name: &str, value: &str, replace: bool| match env.iter_mut().find(|(n, _)| n == name) {
            Some(entry) if replace => value.clone_into(&mut entry.1),
            Some(_) => {}
            None => env.push((name.to_owned(), value.to_owned())),
        };
    set("PATH", DEFAULT_PATH, false);
    set("HOSTNAME", &hostname, false);
    for variable in &image.config.env {
        if let Some((name, value)) = variable.split_once('=') {
            set(name, value, true);
        }
    }
    if container.tty == Some(true) {
        set("TERM", "xterm", false);
    }
    for (name, value) in &edits.environment {
        set(name, value, true);
    }
    for (name, value) in &own {
        set(name, value, true);
    }
    set("HOME", identity.home.as_deref().unwrap_or("/"), false);

    let mut mounts = volume_mounts(pod, container, directory, &env_map)?;
    let disks = volumes::block::devices(container, directory).map_err(StartFailure::config)?;
    mounts.extend(non_conflicting(&mounts, edits.mounts));
    mounts.extend(default_mounts(
        container, directory, sandbox, attempt, &mounts,
    ));
    mounts.extend(image_volumes(&image.config.volumes, &mounts));
    // Mount parents first, so that they do not hide nested mounts.
    mounts.sort_by_key(|mount| mount.destination.components().count());

    let working_dir = container
        .working_dir
        .clone()
        .filter(|dir| !dir.is_empty())
        .unwrap_or_else(|| image.config.working_dir.clone());
    let seccomp = security_context::seccomp(&manager.context.config.data, &pod_context, &context);
    let capabilities = context.capabilities.unwrap_or_default();
    let sysctls = pod_context
        .sysctls
        .iter()
        .flatten()
        .filter(|sysctl| sysctl.name.starts_with("net."))
        .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
        .collect();
    let mut namespaces = sandbox.namespaces(network);
    if let Some(target) = security_context::target_pid_namespace(&manager.runtime, pod, container)?
    {
        namespaces.pid = target;
    }
    let layers = &image.layers;
    let selinux = selinux::prepare(
        &manager.pods,
        pod,
        container,
        attempt,
        layers,
        sandbox,
        directory,
    )
    .await;
    let selinux = selinux.map_err(StartFailure::create)?;
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let labels = [
        ("io.kubernetes.pod.uid", uid.clone()),
        (
            "io.kubernetes.pod.name",
            pod.metadata.name.clone().unwrap_or_default(),
        ),
        (
            "io.kubernetes.pod.namespace",
            pod.metadata.namespace.clone().unwrap_or_default(),
        ),
        ("io.kubernetes.container.name", container.name.clone()),
        ("trireme.image", image.id.clone()),
    ];
    let labels = labels.map(|(name, value)| (name.to_owned(), value));
    let memory_capacity_bytes = machine::memory_bytes().map_or(0, |(_, total)| total);
    let id = container_id(&uid, &container.name, attempt);
    Ok(ContainerSpec {
        public_id: Some(public_id(&id)),
        id,
        handler: sandbox.spec.handler.clone(),
        labels: edits.annotations.into_iter().chain(labels).collect(),
        layers: image.layers.clone(),
        namespaces,
        cgroup_parent: sandbox.cgroup_parent.clone(),
        args,
        env,
        cwd: PathBuf::from(working_dir),
        user: identity.user,
        capabilities: Capabilities {
            add: capabilities.add.unwrap_or_default(),
            drop: capabilities.drop.unwrap_or_default(),
        },
        privileged: context.privileged == Some(true),
        read_only_rootfs: context.read_only_root_filesystem == Some(true),
        no_new_privileges: context.allow_privilege_escalation == Some(false),
        mounts,
        devices: edits.nodes.into_iter().chain(disks).collect(),
        hooks: edits.hooks,
        limits: Limits {
            huge_page_bytes: huge_pages::container_limits(pod, container),
            cpuset: manager.placements().cpuset(&uid, &container.name),
            ..manager.container_limits(pod, container)
        },
        oom_score_adj: qos::oom_score(pod, container, memory_capacity_bytes),
        tty: container.tty == Some(true),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        unmasked_proc: context.proc_mount.as_deref() == Some("Unmasked"),
        seccomp,
        app_armor,
        selinux,
        sysctls,
        log: LogSpec::at(directory.log(&container.name, attempt)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn container(value: serde_json::Value) -> Container {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn combines_command_and_args_like_kubernetes() {
        let of = |value: serde_json::Value| {
            let env_map = [("V".to_owned(), "x".to_owned())].into();
            command(&container(value), &["e".into()], &["c".into()], &env_map).join(" ")
        };
        assert_eq!(of(json!({"name": "a"})), "e c");
        assert_eq!(of(json!({"name": "a", "args": ["1", "$(V)"]})), "e 1 x");
        assert_eq!(of(json!({"name": "a", "command": ["k"]})), "k");
        assert_eq!(
            of(json!({"name": "a", "command": ["k"], "args": ["1"]})),
            "k 1"
        );
    }

    #[test]
    fn converts_resources_to_cgroup_limits() {
        let limits = |container: &Container| effective_limits(&Pod::default(), container);
        let result = limits(&container(json!({"name": "a", "resources": {
            "limits": {"cpu": "250m", "memory": "64Mi"}, "requests": {"cpu": "100m"}}})));
        assert_eq!(result.memory_bytes, Some(64 << 20));
        assert_eq!(result.cpu_quota_us, Some(25_000));
        assert_eq!(result.cpu_shares, Some(102));
        let result = limits(&container(json!({"name": "a"})));
        assert_eq!(
            (result.memory_bytes, result.cpu_quota_us, result.cpu_shares),
            (None, None, Some(2))
        );
    }

    #[test]
    fn pods_are_limited_only_when_every_container_is() {
        let pod = |second: serde_json::Value| -> Pod {
            serde_json::from_value(json!({"spec": {"containers": [
                {"name": "a", "resources": {"limits": {"memory": "10", "cpu": "1"}}},
                {"name": "b", "resources": {"limits": second}}]}}))
            .unwrap()
        };
        assert_eq!(
            pod_limits(&pod(json!({"memory": "5", "cpu": "1"}))).memory_bytes,
            Some(15)
        );
        assert_eq!(pod_limits(&pod(json!({}))).memory_bytes, None);
        assert_eq!(pod_limits(&pod(json!({}))).cpu_quota_us, None);
    }

    #[test]
    fn an_ephemeral_container_inherits_no_limit() {
        let spec = json!({
            "resources": {"limits": {"cpu": "2", "memory": "1Gi"}},
            "containers": [],
            "ephemeralContainers": [{"name": "debug"}],
        });
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let limits = effective_limits(&pod, &container(json!({"name": "debug"})));
        assert_eq!(limits.cpu_quota_us, None);
        assert_eq!(limits.memory_bytes, None);
    }

    #[test]
    fn cpu_shares_fall_back_to_the_pod_level_limit() {
        let spec = json!({"resources": {"limits": {"cpu": "2"}}, "containers": []});
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let without_request = container(json!({"name": "a"}));
        assert_eq!(
            effective_limits(&pod, &without_request).cpu_shares,
            Some(2048)
        );

        let with_request =
            container(json!({"name": "a", "resources": {"requests": {"cpu": "500m"}}}));
        assert_eq!(effective_limits(&pod, &with_request).cpu_shares, Some(512));
    }
}
