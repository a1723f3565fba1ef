//! Process identity that is safe against PID reuse: a PID plus its start time, opened as a pidfd.

use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::process::{Pid, PidfdFlags};
use serde::{Deserialize, Serialize};

/// Identifies a process uniquely, even if its PID is reused later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessIdentity {
    pub pid: u32,
    /// The process's start time, in clock ticks since boot (field 22 of `/proc/pid/stat`).
    pub start_ticks: u64,
    /// Identifies the boot in which the process ran, because the same PID and start time can recur after a reboot.
    pub boot: u64,
}

impl ProcessIdentity {
    /// Returns the identity of the process that currently has `pid`.
    pub fn of(pid: u32) -> Option<Self> {
        Some(ProcessIdentity {
            pid,
            start_ticks: start_ticks(pid)?,
            boot: boot_number(),
        })
    }

    /// Opens a pidfd for exactly this process. Returns `None` if it has exited.
    pub fn open(&self) -> Option<OwnedFd> {
        if self.boot != boot_number() {
            return None;
        }
        let descriptor = pidfd_open(self.pid)?;
        // The pidfd was opened before this check, so a matching start time proves that the pidfd refers to the right
        // process.
        (start_ticks(self.pid)? == self.start_ticks).then_some(descriptor)
    }

    /// Returns true if any thread of the process is still running. Checking only the main thread is not enough, because
    /// the main thread can become a zombie long before the other threads exit. A thread that is blocked on disk I/O,
    /// for example, still keeps the process's files open.
    pub fn is_alive(&self) -> bool {
        stat(self.pid).is_some_and(|stat| {
            let has_exited = matches!(stat.state, 'Z' | 'X') && stat.threads <= 1;
            !has_exited && stat.start_ticks == self.start_ticks && self.boot == boot_number()
        })
    }
}

/// Returns the kernel's boot ID. PIDs and mounts recorded under another boot ID are stale.
pub(crate) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .to_string()
}

/// Returns the first 64 bits of the boot ID, which is enough to distinguish boots.
fn boot_number() -> u64 {
    let id = boot_id().replace('-', "");
    id.get(..16)
        .and_then(|hex| u64::from_str_radix(hex, 16).ok())
        .unwrap_or(0)
}

/// Sends a signal to the process that a pidfd refers to.
pub(crate) fn pidfd_send_signal(pidfd: &OwnedFd, signal: i32) -> std::io::Result<()> {
    // rustix has no safe way to name a real-time signal, which an image can have as its stop signal.
    //
    // SAFETY: the only pointer argument is null, which the kernel accepts, and `pidfd` is open.
    let result = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            pidfd.as_raw_fd(),
            signal,
            std::ptr::null::<libc::siginfo_t>(),
            0,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}

pub(crate) fn pidfd_open(pid: u32) -> Option<OwnedFd> {
    let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    rustix::process::pidfd_open(pid, PidfdFlags::empty()).ok()
}

fn start_ticks(pid: u32) -> Option<u64> {
    stat(pid).map(|stat| stat.start_ticks)
}

/// The state, thread count and start time of a process, which are fields 3, 20 and 22 of `/proc/pid/stat`.
struct Stat {
    state: char,
    threads: u64,
    start_ticks: u64,
}

fn stat(pid: u32) -> Option<Stat> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Skip past the last `)` before splitting the fields, because the command name in field 2 may contain spaces and
    // parentheses.
    let mut fields = stat.get(stat.rfind(')')? + 2..)?.split(' ');
    Some(Stat {
        state: fields.next()?.chars().next()?,
        threads: fields.nth(16)?.parse().ok()?,
        start_ticks: fields.nth(1)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_requires_matching_start_time() {
        let me = ProcessIdentity::of(std::process::id()).expect("own process");
        assert!(me.is_alive());
        assert!(me.open().is_some());
        let impostor = ProcessIdentity {
            start_ticks: me.start_ticks + 1,
            ..me
        };
        assert!(!impostor.is_alive());
        assert!(impostor.open().is_none());
    }
}
