//! Creates a pod's user namespace and the other namespaces that the user namespace owns.

use std::fmt::Display;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Gid, Uid, setresgid, setresuid};

use crate::control;
use crate::error::ContainerError;
use crate::sandbox::{self, SandboxSpec};
use crate::shim::fork::fork;
use crate::shim::{reply, signals};
use crate::spec::USERNS_ID_COUNT;

type StepResult = Result<(), ContainerError>;

/// Creates a pod's namespaces from the JSON-encoded `SandboxSpec`, and keeps them alive with bind mounts in
/// `directory`.
pub(crate) fn run(directory: &Path, spec_json: &str, control: OwnedFd) -> i32 {
    let _ = std::env::set_current_dir("/");
    signals::reset();
    let created = serde_json::from_str::<SandboxSpec>(spec_json)
        .map_err(|e| failed("parse the sandbox spec", &e))
        .and_then(|spec| create_namespaces(directory, &spec));
    reply(&control, &created, &[]);
    i32::from(created.is_err())
}

fn failed(operation: &str, cause: &dyn Display) -> ContainerError {
    ContainerError::create(format!("failed to {operation}: {cause}"))
}

/// Forks a child to create the namespaces, because the process that writes the UID and GID maps must stay outside the
/// user namespace.
fn create_namespaces(directory: &Path, spec: &SandboxSpec) -> StepResult {
    let first = spec.first_user.ok_or_else(|| {
        failed(
            "create the pod's user namespace",
            &"no UID range was specified",
        )
    })?;
    let (near, far) = control::pair().map_err(|e| failed("create a socket", &e))?;

    let child = match fork() {
        Ok(ForkResult::Parent { child }) => child,
        Ok(ForkResult::Child) => {
            drop(near);
            run_child(spec, &far);
            std::process::exit(0);
        }
        Err(e) => return Err(failed("fork", &e)),
    };
    drop(far);

    let created = receive_result(&near).and_then(|()| {
        for map in ["uid_map", "gid_map"] {
            let file = format!("/proc/{child}/{map}");
            fs::write(&file, format!("0 {first} {USERNS_ID_COUNT}"))
                .map_err(|e| failed(&format!("write {file}"), &e))?;
        }
        reply(&near, &StepResult::Ok(()), &[]);
        receive_result(&near)?;
        for kind in ["user", "ipc", "uts", "net"] {
            let namespace = format!("/proc/{child}/ns/{kind}");
            sandbox::pin(Path::new(&namespace), &directory.join(kind))?;
        }
        Ok(())
    });

    // Close the parent's end of the socket, which makes the child process exit.
    drop(near);
    let _ = waitpid(child, None);
    created
}

fn receive_result(socket: &OwnedFd) -> StepResult {
    let packet = control::receive(socket).ok().flatten();
    let result = packet.and_then(|(packet, _)| serde_json::from_slice::<StepResult>(&packet).ok());
    result.unwrap_or_else(|| {
        let operation = "create the pod's namespaces";
        Err(failed(operation, &"no reply from the child process"))
    })
}

fn run_child(spec: &SandboxSpec, outside: &OwnedFd) {
    let entered = unshare(CloneFlags::CLONE_NEWUSER)
        .map_err(|e| failed("create the pod's user namespace", &e));
    reply(outside, &entered, &[]);
    if entered.is_err() || receive_result(outside).is_err() {
        return;
    }
    let configured = become_root()
        .map_err(|e| failed("become root in the pod's user namespace", &e))
        .and_then(|()| {
            let kinds =
                CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWNET;
            unshare(kinds).map_err(|e| failed("create the pod's namespaces", &e))
        })
        .and_then(|()| sandbox::set_hostname(spec))
        .and_then(|()| sandbox::set_sysctls(spec));
    reply(outside, &configured, &[]);
    // Block until the parent closes the socket. This process must keep the new namespaces alive until the parent has
    // pinned them with bind mounts.
    let _ = control::receive(outside);
}

/// Switches to UID and GID 0 in the user namespace. A process that has just entered a user namespace still has its host
/// IDs, which are not mapped there.
fn become_root() -> std::io::Result<()> {
    let user = Uid::from_raw(0);
    let group = Gid::from_raw(0);
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    Ok(())
}

/// Enters a user namespace as root. The process must be single-threaded.
pub(crate) fn enter_userns(namespace: &File) -> std::io::Result<()> {
    // The process still holds host resources. Make it non-dumpable, so that other processes in the user namespace
    // cannot inspect it.
    prctl::set_dumpable(false)?;
    setns(namespace, CloneFlags::CLONE_NEWUSER)?;
    become_root()
}
