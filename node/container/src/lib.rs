//! Container runtime. Each container has a single-threaded shim process that embeds libcontainer, or calls the OCI runtime
//! of a [`Handler`]. The async [`Runtime`] starts shims and reconnects to them after an agent restart.
//!
//! **Input:** a [`ContainerSpec`] (layers, process, mounts, limits, namespaces) and the pod's [`PodSandbox`].
//! **Output:** a running container, its CRI-format log file, its [`Exit`] (code, signal, OOM flag, timestamps), exec
//! and attach streams, and resource usage.
//!
//! Invariants:
//! - A container outlives the agent. Its shim has its own session and cgroup and inherits no descriptors from the
//!   agent. The exit code is kept in `exit.json` until the agent reads it.
//! - libcontainer never runs in the agent, because it forks, changes directory and alters process attributes, which is
//!   unsafe in a multi-threaded process.
//! - A PID is only trusted together with the start time of its process.
//! - If a pod has a user namespace, that namespace owns all of the pod's other namespaces, and the pod never traverses
//!   a directory that is restricted to the host's root user.
//! - [`Runtime::delete`] removes all of a container's mounts, cgroups and processes, but keeps its log.
//!
//! Out of scope: images (see `trireme-image`), networking (the caller supplies the network namespace path), and restart
//! and probe decisions.

mod async_descriptor;
mod attach;
mod bundle;
mod cgroup;
mod cgroup_accounting;
mod cgroup_migration;
mod cgroup_pressure;
mod cgroup_restore;
mod control;
mod cpu_limit_resize;
mod cpu_weight;
mod dev_volume;
mod devices;
mod error;
mod exec;
mod hierarchy;
mod mounts;
mod overlay;
mod pipes;
mod process;
mod release_pages;
mod runtime;
mod sandbox;
mod seccomp;
mod selinux;
mod shim;
mod spec;
mod state;
mod subpath;
mod terminal;
mod userns;
mod watch;

pub use attach::AttachHandle;
pub use cgroup::{Cgroup, Cpuset, Limits, Qos, Stats};
pub use cgroup_accounting::{Accounting, DeviceIo};
pub use cgroup_pressure::{Pressure, StallTime};
pub use error::ContainerError;
pub use exec::{
    ExecHandle, ExecOutput, ExecSpec, ExecStatus, Reader, Terminal, TerminalSize, Writer,
};
pub use hierarchy::missing_controllers;
pub use mounts::{MountCopy, MountPoint, is_shared, mount_points, remove_tree, share, unshare};
pub use release_pages::release_code_pages;
pub use runtime::{Runtime, RuntimeConfig, Started};
pub use sandbox::{PodSandbox, SandboxSpec};
pub use selinux::LABEL_ATTRIBUTE;
pub use shim::shim_main;
pub use spec::{
    Capabilities, ContainerSpec, DEFAULT_CAPABILITIES, Device, Handler, Hook, LogSpec, Mount,
    MountSource, Namespaces, PidNamespace, Propagation, SeLinux, Seccomp, USERNS_ID_COUNT, User,
    Users, capability_names,
};
pub use state::{ContainerState, ContainerStatus, Exit};
pub use userns::supports_user_namespaces;
