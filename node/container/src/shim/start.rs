//! Container startup in the shim: sets up the cgroup, rootfs and mounts, and starts the entrypoint through
//! libcontainer or another OCI runtime.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::syscall::syscall::SyscallType;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, setns, unshare};

use crate::bundle;
use crate::cgroup::{Cgroup, Limits};
use crate::dev_volume::EmptyDevVolume;
use crate::error::ContainerError;
use crate::overlay;
use crate::process::ProcessIdentity;
use crate::shim::destinations;
use crate::shim::diagnosis::Diagnosis;
use crate::shim::executor::ExecReport;
use crate::shim::idmapped_mounts::MountStaging;
use crate::shim::oci_runtime::OciRuntime;
use crate::shim::signals;
use crate::shim::stdio::{self, ConsoleSocket, ContainerIo};
use crate::spec::{ContainerSpec, MountSource, Propagation};
use crate::state::{RunningState, write_json};
use crate::{mounts, selinux, subpath};

/// The container ID passed to libcontainer. It only needs to be unique within the container's state directory.
const OCI_ID: &str = "oci";
/// The OCI bundle configuration in the container's state directory.
pub(crate) const CONFIG_FILE: &str = "config.json";

/// A started container and the shim's ends of its standard streams.
pub(crate) struct Running {
    pub state: RunningState,
    pub io: ContainerIo,
}

/// Creates and starts the container. On error, none of its processes remain.
pub(crate) fn start(
    directory: &Path,
    spec: &ContainerSpec,
    shim: ProcessIdentity,
    diagnosis: &mut Diagnosis,
) -> Result<Running, ContainerError> {
    let cgroup = Cgroup::new(spec.cgroup_path());
    cgroup.create()?;
    // Apply all cgroup limits except the CPU limit, because container setup would take seconds under a low CPU limit.
    // The CPU limit is applied just before the entrypoint starts.
    cgroup.apply(&Limits {
        cpu_quota_us: None,
        ..spec.limits.clone()
    })?;
    cgroup.enable_oom_group_kill();
    cgroup.disable_swap();
    if let Some(rules) = bundle::device_rules(spec)? {
        cgroup.restrict_devices(&rules)?;
    }
    reset_cpu_affinity(spec);
    let shared = shared_trees(spec)?;
    let own_mounts = MountNamespace::enter(spec)?;
    let mut staging = MountStaging::prepare(directory, spec)?;
    let rootfs = staging.rootfs();
    overlay::mount(
        &staging.layers("layers", &spec.layers)?,
        &directory.join("upper"),
        &directory.join("work"),
        &rootfs,
        spec.selinux.files.as_deref(),
    )?;
    let binds = prepare_binds(directory, &staging, spec, &rootfs, &shared)?;
    if let Some(volume) = EmptyDevVolume::find(spec, &binds) {
        volume.create_symlinks(spec)?;
    }
    let reachable = staging.with_namespace_fds(spec)?;
    let mut config = bundle::config(&reachable, &rootfs, &binds)?;
    destinations::resolve_all(&mut config, &rootfs);
    create_working_directory(spec, &config, &rootfs, staging.owner())?;
    config["process"]["oomScoreAdj"] = allowed_oom_score(spec.oom_score_adj).into();
    if spec.handler.is_some() {
        bundle::adapt_for_handler(&mut config, spec);
    }
    write_json(&directory.join(CONFIG_FILE), &config, false)?;

    let result = match OciRuntime::of(directory, spec) {
        Some(runtime) => launch_with(&runtime, spec, &cgroup).inspect_err(|_| runtime.delete()),
        None => launch(directory, spec, &cgroup, diagnosis),
    };
    own_mounts.leave()?;
    // Restore the shim's OOM score. libcontainer overwrites it with the container's score before it starts the
    // container.
    protect_from_oom();
    let (pid, io) = match result {
        Ok(started) => started,
        Err(error) => {
            cgroup.kill();
            signals::kill_children();
            return Err(error);
        }
    };
    let init = ProcessIdentity::of(pid).ok_or_else(|| {
        ContainerError::create("the container's init process disappeared during startup")
    })?;
    Ok(Running {
        state: RunningState {
            shim,
            init,
            started_at: Timestamp::now(),
        },
        io,
    })
}

/// A private mount namespace for container setup. After setup, only the container references the mounts made in this
/// namespace, so they are unmounted when the container exits. The private namespace also prevents the container from
/// keeping the mounts of other pods busy.
struct MountNamespace {
    outside: fs::File,
}

impl MountNamespace {
    fn enter(spec: &ContainerSpec) -> Result<Self, ContainerError> {
        let failed = |e: &dyn std::fmt::Display| {
            ContainerError::create(format!("failed to prepare a mount namespace: {e}"))
        };
        let outside = fs::File::open("/proc/self/ns/mnt").map_err(|e| failed(&e))?;
        unshare(CloneFlags::CLONE_NEWNS).map_err(|e| failed(&e))?;
        let receives_host_mounts = spec
            .mounts
            .iter()
            .any(|m| m.propagation == Propagation::HostToContainer);
        let propagation = if receives_host_mounts {
            MsFlags::MS_SLAVE
        } else {
            MsFlags::MS_PRIVATE
        };
        nix::mount::mount(
            None::<&str>,
            "/",
            None::<&str>,
            MsFlags::MS_REC | propagation,
            None::<&str>,
        )
        .map_err(|e| failed(&e))?;
        Ok(MountNamespace { outside })
    }

    fn leave(self) -> Result<(), ContainerError> {
        setns(&self.outside, CloneFlags::CLONE_NEWNS)
            .and_then(|()| nix::unistd::chdir("/"))
            .map_err(|e| {
                ContainerError::create(format!(
                    "failed to return to the host's mount namespace: {e}"
                ))
            })
    }
}

/// Clones the mount tree of each volume that has `Bidirectional` propagation. The result is keyed by index in
/// `spec.mounts`. Call this in the host's mount namespace, because mounts under a clone made in the shim's private
/// namespace would not propagate back to the host.
fn shared_trees(spec: &ContainerSpec) -> Result<BTreeMap<usize, OwnedFd>, ContainerError> {
    let mut trees = BTreeMap::new();
    for (index, mount) in spec.mounts.iter().enumerate() {
        if let MountSource::Bind { path, sub_path } = &mount.source
            && mount.propagation == Propagation::Bidirectional
        {
            let reason = if spec.namespaces.users.is_some() {
                Some("in a pod with a user namespace")
            } else if mount.destination == Path::new("/dev") {
                // With bidirectional propagation at `/dev`, the container's device mounts would propagate to the host.
                Some("at /dev")
            } else {
                None
            };
            if let Some(reason) = reason {
                return Err(ContainerError::InvalidSpec {
                    field: "volumeMounts.mountPropagation".to_string(),
                    message: format!("Bidirectional is not possible {reason}"),
                });
            }
            mounts::require_shared(path)?;
            let tree = match sub_path {
                Some(sub_path) => subpath::clone_sub_path(path, sub_path)?,
                None => subpath::clone_mount(path)?,
            };
            trees.insert(index, tree);
        }
    }
    Ok(trees)
}

/// Validates and returns the bind mount source for each mount, with `subPath` resolved.
fn prepare_binds(
    directory: &Path,
    staging: &MountStaging,
    spec: &ContainerSpec,
    rootfs: &Path,
    shared: &BTreeMap<usize, OwnedFd>,
) -> Result<Vec<Option<PathBuf>>, ContainerError> {
    let mut binds = Vec::new();
    for (index, mount) in spec.mounts.iter().enumerate() {
        if let Some(tree) = shared.get(&index) {
            subpath::attach(tree, &staging.bind(index))?;
            binds.push(Some(staging.bind(index)));
            continue;
        }

        let (path, sub_path) = match &mount.source {
            MountSource::Bind { path, sub_path } => (path, sub_path),
            MountSource::Tmpfs { .. } => {
                binds.push(None);
                continue;
            }
            MountSource::Layers { layers, sub_path } => {
                let name = format!("volume-{index}");
                let [upper, work, root] = ["upper", "work", "root"]
                    .map(|subdirectory| directory.join(&name).join(subdirectory));
                let label = spec.selinux.files.as_deref();
                overlay::mount(&staging.layers(&name, layers)?, &upper, &work, &root, label)?;
                let tree = subpath::clone_existing(&root, &sub_path.clone().unwrap_or_default())?;
                subpath::attach(&tree, &staging.bind(index))?;
                binds.push(Some(staging.bind(index)));
                continue;
            }
            MountSource::Image => {
                let tree = subpath::clone_or_create(rootfs, &mount.destination, staging.owner())?;
                subpath::attach(&tree, &staging.bind(index))?;
                binds.push(Some(staging.bind(index)));
                continue;
            }
        };

        let failed = |e: &std::io::Error| {
            ContainerError::create(format!(
                "failed to mount {path:?} at {:?}: {}",
                mount.destination,
                crate::error::os_message(e)
            ))
        };
        fs::metadata(path).map_err(|e| failed(&e))?;

        let tree = match sub_path {
            Some(sub_path) => subpath::clone_sub_path(path, sub_path)?,
            None if staging.owner().is_some() => subpath::clone_mount(path)?,
            None => {
                binds.push(Some(path.clone()));
                continue;
            }
        };
        staging.apply_idmap(&tree).map_err(|e| failed(&e))?;
        subpath::attach(&tree, &staging.bind(index))?;
        binds.push(Some(staging.bind(index)));
    }
    Ok(binds)
}

/// Creates the container's working directory, because the image or the volume may not contain it.
fn create_working_directory(
    spec: &ContainerSpec,
    config: &serde_json::Value,
    rootfs: &Path,
    owner: Option<u32>,
) -> Result<(), ContainerError> {
    let Some((root, path)) = destinations::locate(config, rootfs, &spec.cwd) else {
        return Ok(());
    };
    let created = subpath::create_directories(&root, &path, owner);
    if root != rootfs {
        // A volume can deny root access, or have symlinks that resolve only in the container. A missing directory fails later.
        return Ok(());
    }
    created.map_err(|e| {
        ContainerError::create(format!(
            "failed to create working directory {:?}: {}",
            spec.cwd,
            crate::error::os_message(&e)
        ))
    })
}

/// Completes the cgroup of a container whose init process waits to be started.
fn finish_cgroup(spec: &ContainerSpec, cgroup: &Cgroup, pid: u32) -> Result<(), ContainerError> {
    cgroup.apply(&Limits {
        cpu_quota_us: spec.limits.cpu_quota_us,
        cpu_period_us: spec.limits.cpu_period_us,
        cpuset: spec.limits.cpuset.clone(),
        ..Limits::default()
    })?;
    match spec.handler {
        // The limits must also hold for a runtime that is configured to ignore cgroups.
        Some(_) => cgroup.join(pid),
        None => cgroup.join_unmanaged(pid),
    }
}

fn launch_with(
    runtime: &OciRuntime,
    spec: &ContainerSpec,
    cgroup: &Cgroup,
) -> Result<(u32, ContainerIo), ContainerError> {
    let (pid, io) = runtime.create()?;
    finish_cgroup(spec, cgroup, pid)?;
    runtime.start()?;
    Ok((pid, io))
}

fn launch(
    directory: &Path,
    spec: &ContainerSpec,
    cgroup: &Cgroup,
    diagnosis: &mut Diagnosis,
) -> Result<(u32, ContainerIo), ContainerError> {
    let failed =
        |e: std::io::Error| ContainerError::create(format!("failed to start the container: {e}"));
    let (report, executor) = ExecReport::new(None).map_err(failed)?;
    let mut builder =
        ContainerBuilder::new(OCI_ID.to_string(), SyscallType::default()).with_executor(executor);
    let mut pipes = None;
    let mut console = None;
    if spec.tty {
        let socket = ConsoleSocket::listen(directory)?;
        builder = builder.with_console_socket(Some(&socket.path));
        console = Some(socket);
    } else {
        let (near, [stdin, stdout, stderr]) = stdio::pipes(spec).map_err(failed)?;
        builder = builder
            .with_stdin(stdin)
            .with_stdout(stdout)
            .with_stderr(stderr);
        pipes = Some(near);
    }

    let created = builder
        .with_root_path(directory)
        .and_then(|b| b.as_init(directory).with_systemd(false).build());
    let mut container = match created {
        // A terminal is sent to the console socket instead.
        Ok((container, _terminal)) => container,
        Err(error) => return Err(best_error(error, report, diagnosis, pipes.as_ref())),
    };
    let pid = container
        .pid()
        .map(|p| p.as_raw())
        .ok_or_else(|| ContainerError::create("libcontainer did not create a process"))?;
    let prepared = selinux::label_mqueue(spec, pid);
    if let Err(error) = prepared.and_then(|()| finish_cgroup(spec, cgroup, pid as u32)) {
        signals::kill_child(pid);
        return Err(error);
    }

    if let Err(error) = container.start() {
        signals::kill_child(pid);
        return Err(best_error(error, report, diagnosis, pipes.as_ref()));
    }

    if let Some(text) = report.outcome() {
        return Err(start_error(text));
    }
    let io = match (pipes, console) {
        (Some(pipes), _) => pipes,
        (None, Some(socket)) => ContainerIo::Terminal(socket.receive()?),
        (None, None) => {
            return Err(ContainerError::create(
                "neither stdio pipes nor a terminal were created",
            ));
        }
    };
    Ok((pid as u32, io))
}

pub(crate) fn start_error(text: String) -> ContainerError {
    ContainerError::Start {
        message: format!("unable to start container process: {text}"),
    }
}

/// Returns the most specific error for a failed container start. The first choice is the exec error that the
/// container's process reported. The second is the first error in libcontainer's log. The last is `error` with its
/// source chain.
fn best_error(
    error: LibcontainerError,
    report: ExecReport,
    diagnosis: &mut Diagnosis,
    pipes: Option<&ContainerIo>,
) -> ContainerError {
    if let Some(text) = report.outcome() {
        return start_error(text);
    }
    if let Some(mut message) = diagnosis.first_error() {
        // The entrypoint has not run, so any output is that of a hook.
        let stderr = pipes.and_then(ContainerIo::error_reader);
        stdio::append_output(&mut message, &stdio::read_text(stderr.as_ref()));
        return ContainerError::create(format!("unable to start container process: {message}"));
    }
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(&error);
    while let Some(inner) = cause {
        let message = inner.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = inner.source();
    }
    ContainerError::create(format!("unable to start container process: {text}"))
}

/// Lets the cpuset alone decide where a container runs, if it has one. Since Linux 6.2, a process otherwise keeps the
/// affinity that it has inherited from the agent.
pub(crate) fn reset_cpu_affinity(spec: &ContainerSpec) {
    if spec
        .limits
        .cpuset
        .as_ref()
        .is_some_and(|cpuset| cpuset.cpus.is_some())
    {
        // One bit for each of the 8,192 CPUs that Linux supports. The `CpuSet` of nix and of rustix has only 1,024.
        let all = [u64::MAX; 128];
        // SAFETY: the mask is readable for the given size.
        unsafe { libc::sched_setaffinity(0, size_of_val(&all), all.as_ptr().cast()) };
    }
}

/// Sets the shim's `oom_score_adj` to -998, just above the value that exempts a process from the OOM killer. The shim
/// needs this protection because the container's exit code is lost if the shim is killed. Without `CAP_SYS_RESOURCE`,
/// the function sets the score to 0 instead.
pub(crate) fn protect_from_oom() {
    if fs::write(OOM_SCORE_FILE, "-998").is_err() {
        let _ = fs::write(OOM_SCORE_FILE, "0");
    }
}

/// Tries to set this process's `oom_score_adj` to `requested`, and returns the score that is in effect afterwards. The
/// container can safely be given the returned score. That score can differ from `requested`, because lowering a score
/// requires `CAP_SYS_RESOURCE`, which a node agent that itself runs in a container may lack.
pub(crate) fn allowed_oom_score(requested: i32) -> i32 {
    if fs::write(OOM_SCORE_FILE, requested.to_string()).is_ok() {
        return requested;
    }
    fs::read_to_string(OOM_SCORE_FILE)
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0)
}

const OOM_SCORE_FILE: &str = "/proc/self/oom_score_adj";
