//! Signal handling and child reaping in the shim.

use std::os::fd::{FromRawFd, OwnedFd};

/// Exit status of a reaped child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChildExit {
    pub exit_code: i32,
    pub signal: Option<i32>,
}

/// Resets all signal dispositions and the signal mask to their defaults. Otherwise the container would inherit them
/// across `exec`, including the ignored SIGPIPE that the Rust runtime sets up.
pub(crate) fn reset() {
    // SAFETY: plain system calls with valid, local arguments.
    unsafe {
        // Use the raw syscall instead of glibc's `sigaction` wrapper. When glibc spawns a process, it sets the two
        // signals that it reserves for internal use to be ignored, and the wrapper refuses to change those signals. An
        // all-zero kernel `sigaction` struct (handler, flags, restorer, mask) selects the default action.
        let default = [0u64; 4];
        for signal in 1..=64 {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                std::ptr::null::<u64>(),
                size_of::<u64>(),
            );
        }
        let mut none: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut none);
        libc::sigprocmask(libc::SIG_SETMASK, &none, std::ptr::null_mut());
    }
}

/// Ignores termination signals, so that only SIGKILL stops this process, and returns a signalfd for SIGCHLD.
pub(crate) fn install_handlers() -> std::io::Result<OwnedFd> {
    // SAFETY: plain system calls with valid, local arguments.
    unsafe {
        for signal in [
            libc::SIGHUP,
            libc::SIGINT,
            libc::SIGQUIT,
            libc::SIGTERM,
            libc::SIGPIPE,
            libc::SIGUSR1,
            libc::SIGUSR2,
        ] {
            libc::signal(signal, libc::SIG_IGN);
        }
        let mut children: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut children);
        libc::sigaddset(&mut children, libc::SIGCHLD);
        libc::sigprocmask(libc::SIG_BLOCK, &children, std::ptr::null_mut());
        let descriptor = libc::signalfd(-1, &children, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        if descriptor < 0 {
            return Err(std::io::Error::last_os_error());
        }
        Ok(OwnedFd::from_raw_fd(descriptor))
    }
}

/// Reads and discards the pending SIGCHLD notifications from the signalfd `descriptor`. Their contents are not needed,
/// because `reap` checks every child.
pub(crate) fn drain(descriptor: i32) {
    let mut buffer = [0u8; 1024];
    // SAFETY: the buffer is valid for its length; the descriptor is
    // non-blocking.
    while unsafe { libc::read(descriptor, buffer.as_mut_ptr().cast(), buffer.len()) } > 0 {}
}

/// Reaps every exited child process. Returns the exit status of the child with PID `watched`, if it was among them.
pub(crate) fn reap(watched: i32) -> Option<ChildExit> {
    let mut found = None;
    loop {
        let mut status = 0;
        // SAFETY: `status` is valid for writes.
        let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
        if pid <= 0 {
            return found;
        }
        if pid == watched {
            found = Some(decode(status));
        }
    }
}

/// Kills and reaps every child process after a failed container start. Otherwise a child could become a zombie that is
/// reparented to the host's init process. Until the host reaped that zombie, the container's PID namespace would stay
/// alive and the container's init process could not finish exiting.
pub(crate) fn kill_children() {
    // A subreaper inherits the children of each process that it kills.
    loop {
        for pid in children() {
            // SAFETY: plain system call on a child not yet reaped.
            unsafe { libc::kill(pid as i32, libc::SIGKILL) };
        }
        // SAFETY: plain system call. The loop ends with `ECHILD`.
        if unsafe { libc::waitpid(-1, std::ptr::null_mut(), 0) } <= 0 {
            return;
        }
    }
}

/// Returns the PIDs of the children that have not been reaped.
pub(crate) fn children() -> Vec<u32> {
    let own_pid = std::process::id();
    std::fs::read_to_string(format!("/proc/self/task/{own_pid}/children"))
        .unwrap_or_default()
        .split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .collect()
}

fn decode(status: i32) -> ChildExit {
    if libc::WIFSIGNALED(status) {
        let signal = libc::WTERMSIG(status);
        ChildExit {
            exit_code: 128 + signal,
            signal: Some(signal),
        }
    } else {
        ChildExit {
            exit_code: libc::WEXITSTATUS(status),
            signal: None,
        }
    }
}
