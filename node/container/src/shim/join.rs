//! A further process in a container. libcontainer gives such a process neither the pod's users nor the container's seccomp filter,
//! so its steps are taken here, in libcontainer's order.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use libcontainer::oci_spec::runtime::{Process, Spec};
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::Executor;
use libcontainer::{apparmor, capabilities, tty, utils};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::unistd::{ForkResult, Gid, Uid, fork, setgroups, setresgid, setresuid};
use serde_json::{Value, json};

use crate::cgroup::Cgroup;
use crate::error::ContainerError;
use crate::process::ProcessIdentity;
use crate::shim::executor::{ExecReport, ProgramExecutor};
use crate::shim::seccomp_bpf::Filter;
use crate::shim::{namespaces, start};

/// Where a process's standard streams lead.
pub(crate) enum Streams {
    Pipes([OwnedFd; 3]),
    /// A terminal's master is sent here.
    Terminal(OwnedFd),
}

/// Namespaces in the order of entering: what the mounts hide is needed before.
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

/// Starts what `process` says beside the container's first process; answers its pid, as a child of this process, when its
/// program runs.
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
    // The container sees the child while that still has the host's files: it is not to look into it.
    prctl::set_dumpable(false).map_err(|e| failed(&e))?;
    // SAFETY: this process has one thread.
    let pid = match unsafe { fork() } {
        Ok(ForkResult::Parent { child }) => child.as_raw(),
        Ok(ForkResult::Child) => {
            if let Err(error) = enter(&namespace_fds, cgroup, filter, &spec, streams, &executor) {
                executor.report(&error.to_string());
            }
            std::process::exit(1);
        }
        Err(e) => return Err(failed(&e)),
    };
    // Their other ends are to end with the child.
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
        // None where the container has the host's.
        let ns_file = |kind: &str| -> io::Result<Option<File>> {
            let ns_file = File::open(path(&pid, kind))?;
            let own = std::fs::metadata(path("self", kind))?;
            Ok((ns_file.metadata()?.ino() != own.ino()).then_some(ns_file))
        };
        let (users, processes) = (ns_file("user")?, ns_file("pid")?);
        let mut others = Vec::new();
        for (kind, flag) in NAMESPACE_KINDS {
            others.extend(ns_file(kind)?.map(|ns_file| (ns_file, flag)));
        }
        // All that was opened is of this very process.
        if init.open().is_none() {
            return Err(io::Error::other("the container has exited"));
        }
        // Holds for the children of this process.
        if let Some(processes) = processes {
            setns(&processes, CloneFlags::CLONE_NEWPID)?;
        }
        Ok(NamespaceFds { users, others })
    }
}

/// Does not return when all goes well.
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
    // 0 is whoever writes.
    cgroup.join(0)?;
    if let Some(users) = &namespace_fds.users {
        namespaces::enter_userns(users)?;
    }
    for (ns_file, flag) in &namespace_fds.others {
        setns(ns_file, *flag)?;
    }
    let system = create_syscall();
    match streams {
        Streams::Pipes(pipes) => {
            for (target, pipe) in pipes.iter().enumerate() {
                // SAFETY: plain system call; the standard streams belong to whoever runs here.
                if unsafe { libc::dup2(pipe.as_raw_fd(), target as i32) } < 0 {
                    return Err(io::Error::last_os_error().into());
                }
            }
        }
        Streams::Terminal(socket) => {
            use std::os::fd::IntoRawFd;
            // It closes the socket.
            tty::setup_console(&*system, socket.into_raw_fd(), false)?;
        }
    }
    let no_new_privs = process.no_new_privileges() == Some(true);
    if no_new_privs {
        prctl::set_no_new_privs()?;
    }
    if let Some(profile) = process.apparmor_profile() {
        apparmor::apply_profile(profile)?;
    }
    // Before the user is set, as the directory may be closed to it.
    std::env::set_current_dir(process.cwd())?;
    // Fails where a link has led out of the container's root.
    std::env::current_dir()?;
    become_user(process)?;
    // Whatever was opened on the way is not the program's.
    // SAFETY: plain system call.
    unsafe {
        let (init, last) = (3, libc::c_int::MAX);
        libc::syscall(libc::SYS_close_range, init, last, libc::CLOSE_RANGE_CLOEXEC);
    }
    capabilities::reset_effective(&*system)?;
    // As late as can be: but for who gains no privileges, it takes a capability that is about to go.
    if let Some(filter) = filter.filter(|_| !no_new_privs) {
        filter.load()?;
    }
    if let Some(kept) = process.capabilities() {
        capabilities::drop_privileges(kept, &*system)?;
    }
    if let Some(filter) = filter.filter(|_| no_new_privs) {
        filter.load()?;
    }
    let variables = process.env().clone().unwrap_or_default();
    // From here on the executor itself tells what is wrong.
    if executor.validate(spec).is_ok() {
        executor.setup_envs(utils::parse_env(&variables))?;
        let _ = executor.exec(spec);
    }
    Ok(())
}

fn become_user(process: &Process) -> nix::Result<()> {
    let user = process.user();
    let groups = user.additional_gids().iter().flatten();
    let groups: Vec<Gid> = groups.map(|it| Gid::from_raw(*it)).collect();
    let (uid, gid) = (Uid::from_raw(user.uid()), Gid::from_raw(user.gid()));
    setgroups(&groups)?;
    // What may stay of the capabilities is decided afterwards.
    prctl::set_keepcaps(true)?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)
}
