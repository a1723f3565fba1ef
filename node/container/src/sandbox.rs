//! Pod sandbox: the resources that a pod's containers share. These are the IPC and UTS namespaces (pinned by bind
//! mounts), `/dev/shm`, the pod cgroup and, optionally, a shared PID namespace.
//!
//! There is no pause container. Only a shared PID namespace needs an init process to keep it alive.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use std::process::{Command, Stdio};

use futures_util::future::BoxFuture;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statfs::{FsType, NSFS_MAGIC, TMPFS_MAGIC, statfs};
use serde::{Deserialize, Serialize};

use crate::cgroup::{Cgroup, Limits, Qos};
use crate::cgroup_restore::changing_limits;
use crate::control;
use crate::cpu_weight;
use crate::error::ContainerError;
use crate::process::{self, ProcessIdentity};
use crate::runtime::Runtime;
use crate::spec::{Handler, Namespaces, PidNamespace, Users, validate_id};
use crate::state::{read_json, write_json};

/// Configuration of a pod sandbox.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SandboxSpec {
    pub pod_uid: String,
    pub hostname: String,
    pub qos: Qos,
    /// Pod-level resource limits.
    pub limits: Limits,
    pub host_network: bool,
    pub host_ipc: bool,
    pub host_pid: bool,
    pub share_process_namespace: bool,
    /// The pod's sysctls. The sandbox sets the sysctls of the IPC and UTS namespaces (`kernel.shm*`, `kernel.msg*`,
    /// `kernel.sem`, `fs.mqueue.*`), and each container sets the `net.*` sysctls.
    pub sysctls: BTreeMap<String, String>,
    /// First host UID and GID of the pod's user namespace mapping, or `None` if the pod uses the host's user namespace.
    #[serde(default)]
    pub first_user: Option<u32>,
    /// The OCI runtime of the pod's containers, unless that is libcontainer.
    #[serde(default)]
    pub handler: Option<Handler>,
}

/// A pod sandbox that has been created on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodSandbox {
    pub spec: SandboxSpec,
    /// Path of the pod's cgroup. The pod's containers use it as their `ContainerSpec::cgroup_parent`.
    pub cgroup_parent: String,
    /// The directory to bind-mount at `/dev/shm`.
    pub shm: PathBuf,
    ipc: Option<PathBuf>,
    uts: Option<PathBuf>,
    pid: PidNamespace,
    #[serde(default)]
    users: Option<Users>,
    #[serde(default)]
    pub(crate) pid_init: Option<ProcessIdentity>,
    pub(crate) boot_id: String,
}

impl PodSandbox {
    /// Returns the namespaces that the pod's containers join, for `ContainerSpec::namespaces`. `network` is the network
    /// namespace that `trireme-network` created for the pod. `network` is ignored for a `hostNetwork` pod.
    pub fn namespaces(&self, network: Option<&Path>) -> Namespaces {
        Namespaces {
            network: network
                .map(Path::to_path_buf)
                .or_else(|| self.network())
                .filter(|_| !self.spec.host_network),
            ipc: self.ipc.clone(),
            uts: self.uts.clone(),
            hostname: self.uts.as_ref().map(|_| self.spec.hostname.clone()),
            pid: self.pid.clone(),
            users: self.users.clone(),
        }
    }

    /// Returns the path of the network namespace that was created together with the pod's user namespace, or `None` if
    /// the pod has no user namespace. The caller must set up the pod's network in the returned namespace, because that
    /// is the one that the user namespace owns.
    pub fn network(&self) -> Option<PathBuf> {
        let users = self.users.as_ref()?;
        Some(users.namespace.with_file_name("net"))
    }
}

pub(crate) const PODS_DIR: &str = "pods";
pub(crate) const SANDBOX_FILE: &str = "sandbox.json";
/// The conventional default size of `/dev/shm` in containers.
const SHM_BYTES: u64 = 64 * 1024 * 1024;

impl Runtime {
    /// Returns the directory of a pod's sandbox.
    pub fn pod_directory(&self, pod_uid: &str) -> PathBuf {
        self.config().state_dir.join(PODS_DIR).join(pod_uid)
    }

    /// Returns the path of the parent cgroup for pods of a QoS class.
    pub(crate) fn qos_cgroup(&self, class: Qos) -> String {
        let root = self.config().cgroup_root.trim_end_matches('/');
        let class = match class {
            Qos::Guaranteed => "",
            Qos::Burstable => "/burstable",
            Qos::BestEffort => "/besteffort",
        };
        format!("{root}/pods{class}")
    }

    /// Creates a pod's sandbox, or returns the existing one unchanged.
    pub fn create_sandbox<'a>(
        &'a self,
        spec: &'a SandboxSpec,
    ) -> BoxFuture<'a, Result<PodSandbox, ContainerError>> {
        Box::pin(async move {
            let runtime = self.clone();
            let spec = spec.clone();
            let uid = spec.pod_uid.clone();
            let created =
                tokio::task::spawn_blocking(move || runtime.create_sandbox_blocking(&spec))
                    .await
                    .unwrap_or_else(|e| {
                        Err(ContainerError::shim(uid, "creating the pod sandbox", e))
                    });
            // Start the background task that warms up cgroup migrations (moves of a process between cgroups). It starts
            // only after the sandbox exists, because its first migration would block the creation of the pod cgroup.
            self.warm_cgroup_migration();
            created
        })
    }

    /// Removes a pod's sandbox. Its containers must have been deleted.
    pub fn remove_sandbox<'a>(
        &'a self,
        pod_uid: &'a str,
    ) -> BoxFuture<'a, Result<(), ContainerError>> {
        Box::pin(async move {
            let runtime = self.clone();
            let uid = pod_uid.to_string();
            tokio::task::spawn_blocking(move || runtime.remove_sandbox_blocking(&uid))
                .await
                .unwrap_or_else(|e| {
                    Err(ContainerError::shim(pod_uid, "removing the pod sandbox", e))
                })
        })
    }

    /// Returns a pod's sandbox, if it has one.
    pub fn sandbox(&self, pod_uid: &str) -> Result<Option<PodSandbox>, ContainerError> {
        read_json(&self.pod_directory(pod_uid).join(SANDBOX_FILE))
    }

    /// Returns every sandbox recorded on this node. A sandbox for which `is_intact` returns false was created before a
    /// reboot, and the caller should remove it.
    pub fn sandboxes(&self) -> Result<Vec<PodSandbox>, ContainerError> {
        let root = self.config().state_dir.join(PODS_DIR);
        let entries = match fs::read_dir(&root) {
            Ok(entries) => entries,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(ContainerError::io("list", &root, e)),
        };
        let mut list = Vec::new();
        for entry in entries.flatten() {
            if let Some(sandbox) = read_json::<PodSandbox>(&entry.path().join(SANDBOX_FILE))? {
                list.push(sandbox);
            } else if let Some(uid) = entry.file_name().to_str() {
                // The directory has no sandbox state file, so the sandbox's creation was interrupted. Remove what is
                // left.
                self.remove_sandbox_blocking(uid)?;
            }
        }
        for class in [Qos::Burstable, Qos::BestEffort] {
            let cgroup = Cgroup::new(self.qos_cgroup(class));
            if cgroup.exists() {
                cpu_weight::update_qos_weight(&cgroup, class)?;
            }
        }
        list.sort_by(|a, b| a.spec.pod_uid.cmp(&b.spec.pod_uid));
        Ok(list)
    }

    fn create_sandbox_blocking(&self, spec: &SandboxSpec) -> Result<PodSandbox, ContainerError> {
        validate_id(&spec.pod_uid)?;
        let directory = self.pod_directory(&spec.pod_uid);
        if let Some(sandbox) = read_json::<PodSandbox>(&directory.join(SANDBOX_FILE))? {
            if sandbox.is_intact() {
                return Ok(sandbox);
            }
            self.remove_sandbox_blocking(&spec.pod_uid)?;
        }
        fs::create_dir_all(&directory).map_err(|e| ContainerError::io("create", &directory, e))?;
        let created = self.build_sandbox(spec, &directory).and_then(|sandbox| {
            write_json(&directory.join(SANDBOX_FILE), &sandbox, false)?;
            Ok(sandbox)
        });
        match created {
            Ok(sandbox) => Ok(sandbox),
            // Clean up after any failure, so that a retry starts from scratch. This includes the case in which only
            // writing the state file failed, for example on a full disk.
            Err(error) => {
                if let Err(cleanup) = self.remove_sandbox_blocking(&spec.pod_uid) {
                    tracing::warn!(pod = spec.pod_uid, %cleanup, "failed to clean up a partially created pod sandbox");
                }
                Err(error)
            }
        }
    }

    fn build_sandbox(
        &self,
        spec: &SandboxSpec,
        directory: &Path,
    ) -> Result<PodSandbox, ContainerError> {
        let class = self.qos_cgroup(spec.qos);
        let cgroup = Cgroup::new(format!("{class}/pod{}", spec.pod_uid));
        let changing = changing_limits();
        cgroup.create()?;
        cgroup.apply(&spec.limits)?;
        cpu_weight::update_qos_weight(&Cgroup::new(class), spec.qos)?;
        drop(changing);

        let ipc = (!spec.host_ipc).then(|| directory.join("ipc"));
        // As in Kubernetes, a `hostNetwork` pod shares the host's UTS namespace.
        let uts = (!spec.host_network).then(|| directory.join("uts"));
        let users = spec.first_user.map(|first| Users {
            namespace: directory.join("user"),
            first,
        });
        match &users {
            Some(_) => self.create_userns_namespaces(spec, directory)?,
            None => pin_namespaces(ipc.as_deref(), uts.as_deref(), spec)?,
        }

        let shm = if spec.host_ipc {
            PathBuf::from("/dev/shm")
        } else {
            let shm = directory.join("shm");
            fs::create_dir_all(&shm).map_err(|e| ContainerError::io("create", &shm, e))?;
            mount(
                Some("shm"),
                &shm,
                Some("tmpfs"),
                MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
                Some(format!("mode=1777,size={SHM_BYTES}").as_str()),
            )
            .map_err(|e| ContainerError::io("mount a tmpfs at", &shm, e))?;
            shm
        };

        let mut pid_init = None;
        let pid = if spec.host_pid {
            PidNamespace::Host
        } else if spec.share_process_namespace {
            let first = self.start_pid_init(&cgroup, users.as_ref())?;
            let path = directory.join("pid");
            pin(&PathBuf::from(format!("/proc/{}/ns/pid", first.pid)), &path)?;
            pid_init = Some(first);
            PidNamespace::Shared(path)
        } else {
            PidNamespace::Private
        };
        Ok(PodSandbox {
            spec: spec.clone(),
            cgroup_parent: cgroup.path().to_string(),
            shm,
            ipc,
            uts,
            pid,
            users,
            pid_init,
            boot_id: process::boot_id(),
        })
    }

    /// Starts the init process (PID 1) of a shared PID namespace. The process does nothing except reap zombies.
    fn start_pid_init(
        &self,
        pod: &Cgroup,
        users: Option<&Users>,
    ) -> Result<ProcessIdentity, ContainerError> {
        let failed = |e: std::io::Error| {
            ContainerError::create(format!("failed to create the pod's PID namespace: {e}"))
        };
        let cgroup = Cgroup::new(format!("{}/init", pod.path()));
        cgroup.create()?;
        let mut arguments = vec!["pid-init".to_string(), cgroup.path().to_string()];
        arguments.extend(users.map(|users| users.namespace.display().to_string()));
        // The `pid-init` helper process forks and then exits. Its child keeps running as the init process of the PID
        // namespace.
        self.run_helper(&arguments)
            .map_err(failed)?
            .and_then(|packet| serde_json::from_slice::<ProcessIdentity>(&packet).ok())
            .ok_or_else(|| failed(std::io::Error::other("no reply from the init process")))
    }

    /// Runs a subcommand of the shim binary to completion. Returns the reply packet that the subcommand sent on its
    /// control socket, if any.
    pub(crate) fn run_helper(&self, arguments: &[String]) -> std::io::Result<Option<Vec<u8>>> {
        let (near, far) = control::pair()?;
        let mut child = Command::new(&self.config().shim_binary)
            .args(&self.config().shim_args)
            .args(arguments)
            .env_clear()
            .stdin(Stdio::from(far))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let reply = control::receive(&near)?;
        child.wait()?;
        Ok(reply.map(|(packet, _)| packet))
    }

    fn remove_sandbox_blocking(&self, pod_uid: &str) -> Result<(), ContainerError> {
        validate_id(pod_uid)?;
        let directory = self.pod_directory(pod_uid);
        let sandbox = read_json::<PodSandbox>(&directory.join(SANDBOX_FILE))?;
        if let Some(pidfd) = sandbox
            .as_ref()
            .and_then(|s| s.pid_init)
            .and_then(|p| p.open())
        {
            // Killing PID 1 kills every process in the namespace.
            let _ = process::pidfd_send_signal(&pidfd, libc::SIGKILL);
        }

        for name in ["ipc", "uts", "pid", "net", "user", "shm"] {
            // Ignore errors, because the path may not exist or not be mounted.
            let _ = umount2(&directory.join(name), MntFlags::MNT_DETACH);
        }
        for qos in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
            let class = self.qos_cgroup(qos);
            let cgroup = Cgroup::new(format!("{class}/pod{pod_uid}"));
            if cgroup.exists() {
                let _changing = changing_limits();
                cgroup.kill();
                cgroup.remove()?;
                cpu_weight::update_qos_weight(&Cgroup::new(class), qos)?;
            }
        }

        match fs::remove_dir_all(&directory) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(ContainerError::io("remove", &directory, e))
            }
            _ => Ok(()),
        }
    }

    /// Removes the node's cgroups as the last step of node teardown. No containers may remain.
    pub fn remove_cgroups(&self) -> Result<(), ContainerError> {
        Cgroup::new(self.config().cgroup_root.clone()).remove()
    }
}

impl PodSandbox {
    /// Returns true if the sandbox's namespaces and mounts still exist.
    pub fn is_intact(&self) -> bool {
        let pid = match &self.pid {
            PidNamespace::Shared(path) => Some(path),
            PidNamespace::Host | PidNamespace::Private => None,
        };
        let network = self.network();
        let users = self.users.as_ref().map(|users| &users.namespace);
        let own = [&self.ipc, &self.uts, &network].into_iter().flatten();
        let mut pinned = own.chain(pid).chain(users);
        self.boot_id == process::boot_id()
            && self.pid_init.is_none_or(|p| p.is_alive())
            && pinned.all(|path| has_fs_type(path, NSFS_MAGIC))
            // With `hostIPC`, `shm` is the host's `/dev/shm` and is not checked.
            && (self.ipc.is_none() || has_fs_type(&self.shm, TMPFS_MAGIC))
    }
}

/// Returns true if `path` is on a file system of type `magic`. This detects whether a mount has disappeared: after an
/// unmount, the path reports the type of the underlying file system instead.
fn has_fs_type(path: &Path, magic: FsType) -> bool {
    statfs(path).is_ok_and(|found| found.filesystem_type() == magic)
}

/// Creates the pod's IPC and UTS namespaces on a temporary thread. Their namespace files are bind-mounted at `ipc` and
/// `uts`, so that the namespaces outlive the thread.
fn pin_namespaces(
    ipc: Option<&Path>,
    uts: Option<&Path>,
    spec: &SandboxSpec,
) -> Result<(), ContainerError> {
    let mut flags = CloneFlags::empty();
    if ipc.is_some() {
        flags |= CloneFlags::CLONE_NEWIPC;
    }
    if uts.is_some() {
        flags |= CloneFlags::CLONE_NEWUTS;
    }
    if flags.is_empty() {
        return Ok(());
    }

    let work = || -> Result<(), ContainerError> {
        unshare(flags).map_err(|e| {
            ContainerError::create(format!("failed to create the pod's namespaces: {e}"))
        })?;
        if uts.is_some() {
            set_hostname(spec)?;
        }
        set_sysctls(spec)?;
        for (kind, target) in [("ipc", ipc), ("uts", uts)] {
            if let Some(target) = target {
                pin(
                    &PathBuf::from(format!("/proc/thread-self/ns/{kind}")),
                    target,
                )?;
            }
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        scope.spawn(work).join().unwrap_or_else(|_| {
            Err(ContainerError::create(
                "the thread that creates the pod's namespaces panicked",
            ))
        })
    })
}

/// Sets the hostname in the calling thread's UTS namespace.
pub(crate) fn set_hostname(spec: &SandboxSpec) -> Result<(), ContainerError> {
    let name = &spec.hostname;
    nix::unistd::sethostname(name)
        .map_err(|e| ContainerError::create(format!("failed to set hostname {name:?}: {e}")))
}

/// Sets the pod's sysctls, except `net.*`, in the calling thread's namespaces.
pub(crate) fn set_sysctls(spec: &SandboxSpec) -> Result<(), ContainerError> {
    for (name, value) in &spec.sysctls {
        if name.starts_with("net.") {
            continue;
        }
        let path = PathBuf::from("/proc/sys").join(name.replace('.', "/"));
        fs::write(&path, value)
            .map_err(|e| ContainerError::create(format!("failed to set sysctl {name}: {e}")))?;
    }
    Ok(())
}

pub(crate) fn pin(namespace: &Path, target: &Path) -> Result<(), ContainerError> {
    fs::File::create(target).map_err(|e| ContainerError::io("create", target, e))?;
    mount(
        Some(namespace),
        target,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )
    .map_err(|e| ContainerError::io("bind a namespace at", target, e))
}
