//! The processes that carry libcontainer: a container's shim, the helper of an
//! exec, and the first process of a shared pid namespace. All are this binary,
//! started anew; none has a second thread before libcontainer is done.

mod diagnosis;
mod exec;
mod executor;
mod idmapped_mounts;
mod join;
mod log;
mod namespaces;
mod pid_init;
mod seccomp_bpf;
mod signals;
mod start;
mod streams;
mod supervise;

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use crate::control;

/// Entry of the hidden subcommands, called by the binary's `main` before it
/// makes any thread or runtime: `run DIR CGROUP_ROOT`, `exec DIR ORDER`,
/// `pid-init CGROUP [USERS]`, `namespaces DIR ORDER`. Standard input is the control socket.
/// Returns the process's exit code.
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
        // An older agent says more.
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

/// Takes descriptor 0 out of harm's way and puts `/dev/null` in its place.
fn take_control_socket() -> std::io::Result<OwnedFd> {
    // SAFETY: plain system calls; the new descriptor is owned at once.
    let control = unsafe {
        let descriptor = libc::fcntl(0, libc::F_DUPFD_CLOEXEC, 3);
        if descriptor < 0 {
            return Err(std::io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(descriptor)
    };
    let null = std::fs::File::open("/dev/null")?;
    // SAFETY: as above.
    if unsafe { libc::dup2(null.as_raw_fd(), 0) } < 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(control)
}

/// Sends one reply; an agent that has gone has no use for it.
fn reply<T: serde::Serialize>(control: &OwnedFd, value: &T, descriptors: &[i32]) {
    if let Ok(packet) = serde_json::to_vec(value) {
        let _ = control::send(control.as_raw_fd(), &packet, descriptors);
    }
}
