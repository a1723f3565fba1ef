//! Signal handling and child reaping in the shim.

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use rustix::process::{WaitOptions, WaitStatus, wait};

/// The highest signal number on Linux, including the real-time signals.
const MAX_SIGNAL: i32 = 64;

/// Exit status of a reaped child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChildExit {
    pub exit_code: i32,
    pub signal: Option<i32>,
}

/// The disposition of a signal that has no handler.
#[derive(Clone, Copy)]
enum Disposition {
    Default,
    Ignore,
}

/// Sets the disposition of a signal. Does nothing for SIGKILL and SIGSTOP.
///
/// This uses the raw syscall instead of glibc's `sigaction` wrapper. When glibc spawns a process, it sets the two signals
/// that it reserves for internal use to be ignored, and the wrapper refuses to change those signals.
fn set_disposition(signal: i32, disposition: Disposition) {
    let handler = match disposition {
        Disposition::Default => libc::SIG_DFL,
        Disposition::Ignore => libc::SIG_IGN,
    };
    // The kernel's `sigaction` struct: handler, flags, restorer and mask.
    let action: [u64; 4] = [handler as u64, 0, 0, 0];
    // SAFETY: `action` has the layout that the kernel reads and outlives the call. It installs no handler function.
    unsafe {
        libc::syscall(
            libc::SYS_rt_sigaction,
            signal,
            action.as_ptr(),
            std::ptr::null::<u64>(),
            size_of::<u64>(),
        );
    }
}

/// Resets all signal dispositions and the signal mask to their defaults. Otherwise the container would inherit them
/// across `exec`, including the ignored SIGPIPE that the Rust runtime sets up.
pub(crate) fn reset() {
    for signal in 1..=MAX_SIGNAL {
        set_disposition(signal, Disposition::Default);
    }
    let _ = SigSet::empty().thread_set_mask();
}

/// Ignores termination signals, so that only SIGKILL stops this process, and returns a signalfd for SIGCHLD.
pub(crate) fn install_handlers() -> std::io::Result<SignalFd> {
    for signal in [
        libc::SIGHUP,
        libc::SIGINT,
        libc::SIGQUIT,
        libc::SIGTERM,
        libc::SIGPIPE,
        libc::SIGUSR1,
        libc::SIGUSR2,
    ] {
        set_disposition(signal, Disposition::Ignore);
    }

    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    children.thread_block()?;
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    Ok(SignalFd::with_flags(&children, flags)?)
}

/// Reads and discards the pending SIGCHLD notifications from the signalfd `descriptor`. Their contents are not needed,
/// because `reap` checks every child.
pub(crate) fn drain(descriptor: &SignalFd) {
    while let Ok(Some(_)) = descriptor.read_signal() {}
}

/// Reaps every exited child process. Returns the exit status of the child with PID `watched`, if it was among them.
pub(crate) fn reap(watched: i32) -> Option<ChildExit> {
    let mut found = None;
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid.as_raw_nonzero().get() == watched {
            found = Some(decode(status));
        }
    }
    found
}

/// Sends SIGKILL to a child that has not been reaped, so that its PID cannot have been reused.
pub(crate) fn kill_child(pid: i32) {
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
}

/// Kills and reaps every child process after a failed container start. Otherwise a child could become a zombie that is
/// reparented to the host's init process. Until the host reaped that zombie, the container's PID namespace would stay
/// alive and the container's init process could not finish exiting.
pub(crate) fn kill_children() {
    // A subreaper inherits the children of each process that it kills.
    loop {
        for pid in children() {
            kill_child(pid as i32);
        }
        // The loop ends with `ECHILD`.
        if wait(WaitOptions::empty()).is_err() {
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

fn decode(status: WaitStatus) -> ChildExit {
    if let Some(signal) = status.terminating_signal() {
        ChildExit {
            exit_code: 128 + signal,
            signal: Some(signal),
        }
    } else {
        ChildExit {
            exit_code: status.exit_status().unwrap_or_default(),
            signal: None,
        }
    }
}
