//! Adds a new process to a running container. libcontainer would apply neither the pod's user namespace nor the
//! container's seccomp filter to the new process, so this module performs libcontainer's steps itself, in the same
//! order.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

use libcontainer::oci_spec::runtime::{Process, Spec};
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::Executor;
use libcontainer::{apparmor, capabilities, tty, utils};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::unistd::{
    ForkResult, Gid, Uid, dup2_stderr, dup2_stdin, dup2_stdout, setgroups, setresgid, setresuid,
};
use serde_json::{Value, json};

use crate::cgroup::Cgroup;
use crate::error::ContainerError;
use crate::process::ProcessIdentity;
use crate::shim::executor::{ExecReport, ProgramExecutor};
use crate::shim::fork::fork;
use crate::shim::seccomp_bpf::Filter;
use crate::shim::{namespaces, start};

/// The standard streams of the new process.
pub(crate) enum Streams {
    Pipes([OwnedFd; 3]),
    /// The process gets a terminal. The value is the socket over which the PTY master is sent.
    Terminal(OwnedFd),
}

/// Namespaces in the order in which they are entered. The mount namespace is last because it hides host paths that
/// earlier steps need.
const NAMESPACE_KINDS: [(&str, CloneFlags); 5] = [
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

struct NamespaceFds {
    users: Option<File>,
    others: Vec<(File, CloneFlags)>,
}

/// Starts the OCI `process` in the namespaces of the container's init process, as a child of this process. Returns its
/// PID once `execve` has succeeded.
pub(crate) fn start(
    init: &ProcessIdentity,
    cgroup: &Cgroup,
    filter: Option<&Filter>,
    process: Value,
    streams: Streams,
    report: ExecReport,
    executor: ProgramExecutor,
) -> Result<i32, ContainerError> {
    let failed = |e: &dyn std::fmt::Display| {
        ContainerError::create(format!("failed to enter the container's namespaces: {e}"))
    };
    let spec = serde_json::from_value(json!({"ociVersion": "1.2.0", "process": process}));
    let spec: Spec = spec.map_err(|e| failed(&e))?;
    let namespace_fds = NamespaceFds::open(init).map_err(|e| failed(&e))?;

    // The child is visible in the container while it still has host files open. Make it non-dumpable so that the
    // container cannot inspect it.
    prctl::set_dumpable(false).map_err(|e| failed(&e))?;
    let pid = match fork() {
        Ok(ForkResult::Parent { child }) => child.as_raw(),
        Ok(ForkResult::Child) => {
            if let Err(error) = enter(&namespace_fds, cgroup, filter, &spec, streams, &executor) {
                executor.report(&error.to_string());
            }
            std::process::exit(1);
        }
        Err(e) => return Err(failed(&e)),
    };

    // Close the parent's copies of the stream descriptors, so that the other end of each stream sees EOF when the child
    // exits.
    drop(streams);
    match report.outcome() {
        Some(text) => Err(start::start_error(text)),
        None => Ok(pid),
    }
}

impl NamespaceFds {
    fn open(init: &ProcessIdentity) -> io::Result<NamespaceFds> {
        let path = |pid: &str, kind: &str| format!("/proc/{pid}/ns/{kind}");
        let pid = init.pid.to_string();
        // Returns `None` if the container shares this namespace with the host.
        let ns_file = |kind: &str| -> io::Result<Option<File>> {
            let ns_file = File::open(path(&pid, kind))?;
            let own = std::fs::metadata(path("self", kind))?;
            Ok((ns_file.metadata()?.ino() != own.ino()).then_some(ns_file))
        };
        let users = ns_file("user")?;
        let processes = ns_file("pid")?;
        let mut others = Vec::new();
        for (kind, flag) in NAMESPACE_KINDS {
            others.extend(ns_file(kind)?.map(|ns_file| (ns_file, flag)));
        }
        // Guard against PID reuse by checking that the opened namespaces belong to the original init process.
        if init.open().is_none() {
            return Err(io::Error::other("the container has exited"));
        }
        // Entering a PID namespace only affects the children of this process.
        if let Some(processes) = processes {
            setns(&processes, CloneFlags::CLONE_NEWPID)?;
        }
        Ok(NamespaceFds { users, others })
    }
}

/// Enters the container and calls `execve`. Returns only on failure.
fn enter(
    namespace_fds: &NamespaceFds,
    cgroup: &Cgroup,
    filter: Option<&Filter>,
    spec: &Spec,
    streams: Streams,
    executor: &ProgramExecutor,
) -> Result<(), Box<dyn std::error::Error>> {
    let process = spec
        .process()
        .as_ref()
        .ok_or("the OCI spec has no process section")?;
    nix::unistd::setsid()?;

    // Move this process into the container's cgroup. In a write to `cgroup.procs`, PID 0 means the writing process.
    cgroup.join(0)?;
    if let Some(users) = &namespace_fds.users {
        namespaces::enter_userns(users)?;
    }
    for (ns_file, flag) in &namespace_fds.others {
        setns(ns_file, *flag)?;
    }

    let system = create_syscall();
    match streams {
        Streams::Pipes([stdin, stdout, stderr]) => {
            dup2_stdin(&stdin).map_err(io::Error::from)?;
            dup2_stdout(&stdout).map_err(io::Error::from)?;
            dup2_stderr(&stderr).map_err(io::Error::from)?;
        }
        Streams::Terminal(socket) => {
            use std::os::fd::IntoRawFd;
            // Give up ownership of the socket descriptor, because `setup_console` closes it.
            tty::setup_console(&*system, Some(socket.into_raw_fd()), false, None)?;
        }
    }

    let no_new_privs = process.no_new_privileges() == Some(true);
    if no_new_privs {
        prctl::set_no_new_privs()?;
    }
    if let Some(profile) = process.apparmor_profile() {
        apparmor::apply_profile(profile)?;
    }

    // Change to the working directory before switching users, because the target user may lack access to that
    // directory.
    std::env::set_current_dir(process.cwd())?;
    // Verify the working directory. `current_dir` fails if a symlink has moved the working directory outside the
    // container's root.
    std::env::current_dir()?;
    become_user(process)?;

    // Mark all descriptors above stderr close-on-exec, so that none leaks to the new process.
    let _ = system.close_range(0);
    capabilities::reset_effective(&*system)?;

    // The seccomp filter is loaded as late as possible. Without `no_new_privs`, loading it requires a capability, so in
    // that case it is loaded before the capabilities are dropped.
    if let Some(filter) = filter.filter(|_| !no_new_privs) {
        filter.load()?;
    }

    if let Some(retained) = process.capabilities() {
        capabilities::drop_privileges(retained, &*system)?;
    }
    if let Some(filter) = filter.filter(|_| no_new_privs) {
        filter.load()?;
    }

    let variables = process.env().clone().unwrap_or_default();
    // From here on, errors are not returned, because the executor sends them to the parent process itself.
    if executor.validate(spec).is_ok() {
        executor.setup_envs(utils::parse_env(&variables))?;
        let _ = executor.exec(spec);
    }
    Ok(())
}

fn become_user(process: &Process) -> nix::Result<()> {
    let user = process.user();
    let groups = user.additional_gids().iter().flatten();
    let groups: Vec<Gid> = groups.map(|gid| Gid::from_raw(*gid)).collect();
    let uid = Uid::from_raw(user.uid());
    let gid = Gid::from_raw(user.gid());
    setgroups(&groups)?;
    // Keep the capabilities across the UID change. They are dropped later.
    prctl::set_keepcaps(true)?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)
}
