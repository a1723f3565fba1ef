//! Container specification that the agent passes to the runtime.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::cgroup::Limits;
use crate::error::ContainerError;

/// The complete specification of a container. It is persisted in the state directory, so a restarted agent gets it back
/// unchanged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// Container ID, never reused on this node. At most 120 bytes of letters, digits, `-`, `_` and `.`.
    pub id: String,
    /// The ID that outside tools see, as the name of the container's cgroup. Defaults to `id`.
    #[serde(default)]
    pub public_id: Option<String>,
    /// The OCI runtime that runs the container in place of libcontainer.
    #[serde(default)]
    pub handler: Option<Handler>,
    /// Labels that the node agent sets to identify the container: pod UID, namespace, name, attempt and spec hash. The
    /// runtime does not interpret them, and `list` returns them unchanged.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Layer directories, base layer first, as returned by `trireme-image`.
    pub layers: Vec<PathBuf>,
    pub namespaces: Namespaces,
    /// The pod cgroup, from `PodSandbox::cgroup_parent`. The container's cgroup is its direct child.
    pub cgroup_parent: String,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    /// Absolute working directory, created if the image lacks it. Empty means `/`.
    #[serde(default)]
    pub cwd: PathBuf,
    #[serde(default)]
    pub user: User,
    #[serde(default)]
    pub capabilities: Capabilities,
    #[serde(default)]
    pub privileged: bool,
    #[serde(default)]
    pub read_only_rootfs: bool,
    #[serde(default)]
    pub no_new_privileges: bool,
    #[serde(default)]
    pub mounts: Vec<Mount>,
    #[serde(default)]
    pub devices: Vec<Device>,
    #[serde(default)]
    pub hooks: Vec<Hook>,
    #[serde(default)]
    pub limits: Limits,
    /// OOM score adjustment in `-1000..=1000`, derived from the pod's QoS class.
    #[serde(default)]
    pub oom_score_adj: i32,
    #[serde(default)]
    pub tty: bool,
    #[serde(default)]
    pub stdin: bool,
    /// If true, the container's stdin is closed permanently when the first attached client closes its own stdin.
    #[serde(default)]
    pub stdin_once: bool,
    /// True if the container has `securityContext.procMount: Unmasked`, so that no paths under `/proc` are masked.
    #[serde(default)]
    pub unmasked_proc: bool,
    #[serde(default)]
    pub seccomp: Seccomp,
    /// Name of an AppArmor profile that is loaded on this host.
    #[serde(default)]
    pub app_armor: Option<String>,
    #[serde(default)]
    pub selinux: SeLinux,
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    pub log: LogSpec,
}

/// An OCI runtime binary with runc's command line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handler {
    /// The `handler` of a RuntimeClass.
    pub name: String,
    pub path: PathBuf,
}

impl Handler {
    /// Returns true if the name of the handler or of its binary contains `word`. The binary can be a wrapper script.
    pub(crate) fn is_named(&self, word: &str) -> bool {
        self.name.contains(word)
            || self
                .path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().contains(word))
    }

    pub fn is_gvisor(&self) -> bool {
        self.is_named("runsc") || self.is_named("gvisor")
    }
}

/// SELinux labels, which must be valid in the host's policy. All are `None` on a host without SELinux.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeLinux {
    /// Label of the container's processes, including exec'd ones. If `None`, the policy's default applies.
    pub process: Option<String>,
    /// Label of the rootfs and of other file systems mounted only for this container. Bind mount sources keep their
    /// labels.
    pub files: Option<String>,
    /// SELinux label of `/dev/mqueue`. All containers of the pod share that file system.
    pub queues: Option<String>,
}

/// The container's seccomp profile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    #[default]
    Unconfined,
    /// Allows all syscalls except those that affect state outside the container's namespaces.
    RuntimeDefault,
    /// A profile file on the node, in OCI runtime spec format.
    Localhost(PathBuf),
}

/// Paths of the namespaces to join. `None` selects the host's namespace.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Namespaces {
    pub network: Option<PathBuf>,
    pub ipc: Option<PathBuf>,
    pub uts: Option<PathBuf>,
    /// The host name in the `uts` namespace.
    #[serde(default)]
    pub hostname: Option<String>,
    #[serde(default)]
    pub pid: PidNamespace,
    /// The pod's user namespace, if the pod has one. The user namespace owns the pod's other namespaces.
    #[serde(default)]
    pub users: Option<Users>,
}

/// Number of UIDs and GIDs mapped into a pod's user namespace, the same as in the kubelet.
pub const USERNS_ID_COUNT: u32 = 65_536;

/// A pod's user namespace. IDs 0 to 65,535 inside it map to the host IDs that start at `first`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    pub namespace: PathBuf,
    pub first: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub enum PidNamespace {
    /// The container has its own PID namespace, in which its entrypoint is PID 1.
    #[default]
    Private,
    /// The host's PID namespace (`hostPID`).
    Host,
    /// The pod sandbox's PID namespace (`shareProcessNamespace`).
    Shared(PathBuf),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    #[serde(default)]
    pub supplemental_gids: Vec<u32>,
}

/// Capabilities to add to and drop from [`DEFAULT_CAPABILITIES`]. Names are case-insensitive and may omit the `CAP_`
/// prefix. The name `ALL` stands for every capability.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    #[serde(default)]
    pub add: Vec<String>,
    #[serde(default)]
    pub drop: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path inside the container.
    pub destination: PathBuf,
    pub source: MountSource,
    #[serde(default)]
    pub read_only: bool,
    /// If true, mounts nested under this mount are also read-only (`recursiveReadOnly`).
    #[serde(default)]
    pub recursive_read_only: bool,
    #[serde(default)]
    pub propagation: Propagation,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MountSource {
    /// A host file or directory. `sub_path` is resolved without escaping `path`, regardless of symlinks in the volume,
    /// and is created as a directory if missing.
    Bind {
        path: PathBuf,
        sub_path: Option<PathBuf>,
    },
    Tmpfs {
        size_bytes: Option<u64>,
        mode: u32,
    },
    /// A writable mount that starts with the files that the container's image has at the mount destination. If the
    /// image has nothing at that path, a directory is created. The mount is writable even if the rootfs is read-only.
    Image,
    /// An image volume: the layers of another image (base layer first), optionally restricted to `sub_path`.
    Layers {
        layers: Vec<PathBuf>,
        sub_path: Option<PathBuf>,
    },
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    #[default]
    None,
    HostToContainer,
    /// Mounts made by the container propagate to the host and persist after the container exits. The source must be on
    /// a shared mount: see [`crate::share`].
    Bidirectional,
}

/// An OCI hook: an executable that runs at a given step of container startup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hook {
    /// The step of container startup at which the hook runs. It must be one of [`Hook::STEPS`].
    pub hook_name: String,
    pub path: PathBuf,
    pub args: Option<Vec<String>>,
    pub env: Option<Vec<String>>,
    /// Timeout in seconds.
    pub timeout: Option<u32>,
}

impl Hook {
    pub const STEPS: [&str; 5] = [
        "prestart",
        "createRuntime",
        "createContainer",
        "startContainer",
        "poststart",
    ];
}

/// A host device node that is exposed to the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub host_path: PathBuf,
    pub container_path: PathBuf,
    /// Cgroup device permissions: any combination of `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSpec {
    /// Path of the current log file. Rotated files get a numeric suffix, from `.1` (newest) up to `max_files - 1`
    /// (oldest).
    pub path: PathBuf,
    #[serde(default = "LogSpec::default_max_bytes")]
    pub max_bytes: u64,
    /// Maximum number of log files, including the current one.
    #[serde(default = "LogSpec::default_max_files")]
    pub max_files: u32,
}

/// The kubelet's defaults for `containerLogMaxSize` and `containerLogMaxFiles`.
pub const LOG_MAX_BYTES: u64 = 10 * 1024 * 1024;
pub const LOG_MAX_FILES: u32 = 5;

impl LogSpec {
    pub fn at(path: impl Into<PathBuf>) -> Self {
        LogSpec {
            path: path.into(),
            max_bytes: LOG_MAX_BYTES,
            max_files: LOG_MAX_FILES,
        }
    }

    fn default_max_bytes() -> u64 {
        LOG_MAX_BYTES
    }

    fn default_max_files() -> u32 {
        LOG_MAX_FILES
    }
}

/// The capabilities that container runtimes grant by default.
pub const DEFAULT_CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// All Linux capabilities, indexed by capability number.
const ALL_CAPABILITIES: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Returns the container's capabilities as sorted `CAP_*` names. `drop: ALL` clears the default set before `add`
/// applies. A capability that is both added and dropped by name is dropped.
pub fn capability_names(
    capabilities: &Capabilities,
    privileged: bool,
) -> Result<Vec<String>, ContainerError> {
    let normalize = |field: &str, name: &str| -> Result<String, ContainerError> {
        let upper = name.to_ascii_uppercase();
        let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
        if bare == "ALL" || ALL_CAPABILITIES.contains(&bare) {
            Ok(bare.to_string())
        } else {
            Err(ContainerError::InvalidSpec {
                field: format!("securityContext.capabilities.{field}"),
                message: format!("unknown capability {name:?}"),
            })
        }
    };
    if privileged {
        return Ok(sorted_names(ALL_CAPABILITIES.iter().map(|c| c.to_string())));
    }

    let add = capabilities
        .add
        .iter()
        .map(|n| normalize("add", n))
        .collect::<Result<Vec<_>, _>>()?;
    let drop = capabilities
        .drop
        .iter()
        .map(|n| normalize("drop", n))
        .collect::<Result<Vec<_>, _>>()?;
    let mut set: Vec<String> = if add.iter().any(|c| c == "ALL") {
        ALL_CAPABILITIES.iter().map(|c| c.to_string()).collect()
    } else if drop.iter().any(|c| c == "ALL") {
        Vec::new()
    } else {
        DEFAULT_CAPABILITIES.iter().map(|c| c.to_string()).collect()
    };
    set.extend(add.into_iter().filter(|c| c != "ALL"));
    set.retain(|c| !drop.contains(c));
    Ok(sorted_names(set.into_iter()))
}

/// Returns the capability number for a `CAP_*` name.
pub(crate) fn capability_number(name: &str) -> Option<usize> {
    let bare = name.strip_prefix("CAP_")?;
    ALL_CAPABILITIES.iter().position(|c| *c == bare)
}

fn sorted_names(names: impl Iterator<Item = String>) -> Vec<String> {
    let mut list: Vec<String> = names.map(|n| format!("CAP_{n}")).collect();
    list.sort();
    list.dedup();
    list
}

/// Maximum ID length. The ID is used, with a suffix, as a directory name and a cgroup name.
const MAX_ID_BYTES: usize = 120;

impl ContainerSpec {
    /// Validates the spec before any resources are created.
    pub fn validate(&self) -> Result<(), ContainerError> {
        let invalid = |field: &str, message: &str| {
            Err(ContainerError::InvalidSpec {
                field: field.to_string(),
                message: message.to_string(),
            })
        };
        validate_id(&self.id)?;
        validate_id(self.public_id())?;
        if self.args.is_empty() || self.args[0].is_empty() {
            return invalid("command", "no command specified");
        }
        if self.args.iter().any(|a| a.contains('\0')) {
            return invalid("command", "arguments must not contain a NUL byte");
        }

        let has_nul =
            |(name, value): &&(String, String)| name.contains('\0') || value.contains('\0');
        if let Some((name, _)) = self.env.iter().find(has_nul) {
            let message = format!("environment variable {name:?} must not contain a NUL byte");
            return invalid("env", &message);
        }

        if self.layers.is_empty() {
            return invalid("image", "the image has no layers");
        }
        if !self.cwd.as_os_str().is_empty() && !self.cwd.is_absolute() {
            return invalid("workingDir", "must be an absolute path");
        }
        if !self.cgroup_parent.starts_with('/') || self.cgroup_parent.contains("..") {
            return invalid("cgroupParent", "must be an absolute path without '..'");
        }
        if !(-1000..=1000).contains(&self.oom_score_adj) {
            return invalid("oomScoreAdj", "must be between -1000 and 1000");
        }

        for mount in &self.mounts {
            if !mount.destination.is_absolute() {
                return invalid("volumeMounts.mountPath", "must be an absolute path");
            }
            if mount
                .destination
                .components()
                .any(|c| c == std::path::Component::ParentDir)
            {
                return invalid("volumeMounts.mountPath", "must not contain '..'");
            }
        }

        let ids = [self.user.uid, self.user.gid].into_iter();
        let mut ids = ids.chain(self.user.supplemental_gids.iter().copied());
        if self.namespaces.users.is_some()
            && let Some(id) = ids.find(|id| *id >= USERNS_ID_COUNT)
        {
            let message = format!(
                "ID {id} is outside the {USERNS_ID_COUNT} UIDs and GIDs mapped into the pod's user namespace"
            );
            return invalid("securityContext", &message);
        }

        if self.log.max_files == 0 || self.log.max_bytes == 0 {
            return invalid(
                "log",
                "the maximum log file size and file count must be positive",
            );
        }
        if self.handler.as_ref().is_some_and(Handler::is_gvisor)
            && let Some(feature) = self.feature_that_gvisor_lacks()
        {
            return invalid(
                "runtimeClassName",
                &format!("gVisor does not support {feature}"),
            );
        }
        capability_names(&self.capabilities, self.privileged)?;
        Ok(())
    }

    /// gVisor would ignore most of these features without an error.
    fn feature_that_gvisor_lacks(&self) -> Option<&'static str> {
        if self.namespaces.pid != PidNamespace::Private {
            Some("hostPID, shareProcessNamespace or a target container")
        } else if self
            .mounts
            .iter()
            .any(|mount| mount.propagation == Propagation::Bidirectional)
        {
            Some("Bidirectional mount propagation")
        } else if self.hooks.iter().any(|hook| {
            matches!(
                hook.hook_name.as_str(),
                "createContainer" | "startContainer"
            )
        }) {
            Some("CDI devices with createContainer or startContainer hooks")
        } else {
            None
        }
    }

    /// Returns the name of the container's cgroup, which is also its ID for an OCI runtime.
    pub fn public_id(&self) -> &str {
        self.public_id.as_deref().unwrap_or(&self.id)
    }

    /// Returns the path of the container's cgroup.
    pub fn cgroup_path(&self) -> String {
        format!(
            "{}/{}",
            self.cgroup_parent.trim_end_matches('/'),
            self.public_id()
        )
    }
}

pub(crate) fn validate_id(id: &str) -> Result<(), ContainerError> {
    let valid = !id.is_empty()
        && id.len() <= MAX_ID_BYTES
        && !id.starts_with('.')
        && id
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    if valid {
        Ok(())
    } else {
        Err(ContainerError::InvalidSpec {
            field: "id".to_string(),
            message: format!("{id:?} is not a valid container id"),
        })
    }
}
