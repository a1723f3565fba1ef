//! The shim processes: the container shim, the exec helper, and the init process of a shared PID namespace. Each
//! process is a re-exec of this binary and stays single-threaded until its calls to libcontainer have finished.

mod destinations;
mod diagnosis;
mod exec;
mod executor;
mod fork;
mod idmapped_mounts;
mod join;
mod log;
mod namespaces;
mod oci_runtime;
mod pid_init;
mod seccomp_bpf;
mod signals;
mod start;
mod stdio;
mod streams;
mod supervise;

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use crate::control;

/// Entry point of the hidden subcommands `run DIR CGROUP_ROOT`, `exec DIR EXEC_SPEC`, `pid-init CGROUP [USERNS]` and
/// `namespaces DIR SANDBOX_SPEC`. `main` must call it before starting any thread or async runtime. Stdin is the control
/// socket. Returns the process's exit code.
pub fn shim_main(args: &[String]) -> i32 {
    let control = match take_control_socket() {
        Ok(control) => control,
        Err(e) => {
            eprintln!("failed to take the control socket from stdin: {e}");
            return 2;
        }
    };
    let arguments: Vec<&str> = args.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["run", directory, cgroup_root] => {
            supervise::run(Path::new(directory), cgroup_root, control)
        }
        // Ignore any further `exec` arguments, which older versions of the node agent pass.
        ["exec", directory, spec, ..] => exec::run(Path::new(directory), Path::new(spec), control),
        ["pid-init", cgroup] => pid_init::run(cgroup, None, control),
        ["pid-init", cgroup, users] => pid_init::run(cgroup, Some(Path::new(users)), control),
        ["namespaces", directory, spec] => namespaces::run(Path::new(directory), spec, control),
        _ => {
            eprintln!("unknown shim subcommand {:?}", arguments.join(" "));
            2
        }
    }
}

/// Moves the control socket from descriptor 0 to a new descriptor and replaces stdin with `/dev/null`.
fn take_control_socket() -> std::io::Result<OwnedFd> {
    let control = std::io::stdin().as_fd().try_clone_to_owned()?;
    let null = std::fs::File::open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    Ok(control)
}

/// Sends a reply to the agent. Errors are ignored, because the agent may have exited.
fn reply<T: serde::Serialize>(control: &OwnedFd, value: &T, descriptors: &[BorrowedFd<'_>]) {
    if let Ok(packet) = serde_json::to_vec(value) {
        let _ = control::send(control, &packet, descriptors);
    }
}
