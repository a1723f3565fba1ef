//! Tells the standby process when it must exit without a handover.
//!
//! Release 0.2.0 and its predecessors do not know the standby process, and fail if the DNS port is in use. After a rollback,
//! the standby must therefore notice such an agent while it starts. Every agent locks the data directory and then reads the
//! node's key. Only an agent that takes over from the standby also holds a lock on the directory `network`. Release 0.1.0-alpha
//! locks nothing, and is recognized by its command line when it reads the key.

use crate::host::drift::POLL_INTERVAL;
use crate::network::checkpoint;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// An exiting agent releases its two locks at slightly different times, so a finding is confirmed after this delay.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(2);

/// Declares that this process will take over from the standby process, for as long as the returned file is open. Must be
/// called before the data directory is locked.
pub fn claim_data_plane(data: &Path) -> io::Result<File> {
    let directory = File::open(checkpoint::directory(data)?)?;
    directory.lock_shared()?;
    Ok(directory)
}

/// Waits until an agent of an earlier release starts, or the node is removed from this machine. Returns the reason.
pub(super) async fn wait_until_superseded(data: &Path) -> &'static str {
    let key_reads = watch_key(data).inspect_err(|error| {
        tracing::warn!(%error, "failed to watch the node's key; an agent of release 0.2.0 will not be able to start");
    });
    let mut was_key_read = false;
    loop {
        if !data.join("tls").exists() {
            return "the node's data directory has been removed";
        }
        if is_used_by_earlier_release(data, was_key_read) {
            tokio::time::sleep(CONFIRMATION_DELAY).await;
            if is_used_by_earlier_release(data, was_key_read) {
                return "an agent of an earlier release is starting";
            }
        }

        let read = |events: &OwnedFd| Ok(rustix::io::read(events, &mut [0_u8; 4096])?);
        match &key_reads {
            Ok(events) => {
                let event = events.async_io(Interest::READABLE, read);
                was_key_read = tokio::time::timeout(POLL_INTERVAL, event).await.is_ok();
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

fn watch_key(data: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(
        &events,
        data.join("tls"),
        WatchFlags::OPEN | WatchFlags::DELETE_SELF,
    )?;
    // SAFETY: an `OwnedFd` keeps the same descriptor open for its lifetime.
    Ok(unsafe { AsyncFd::register(events)? })
}

fn is_used_by_earlier_release(data: &Path, was_key_read: bool) -> bool {
    let is_locked = |path: &Path| {
        File::open(path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    };
    let is_claimed = checkpoint::directory(data).is_ok_and(|directory| is_locked(&directory));
    !is_claimed && (is_locked(data) || was_key_read && is_agent_running())
}

/// Returns true if `trireme node` runs in this network namespace.
fn is_agent_running() -> bool {
    let namespace_of = |process: &Path| std::fs::read_link(process.join("ns/net")).ok();
    let is_agent = |process: &Path| {
        let command_line = std::fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        let mut arguments = command_line.split('\0');
        arguments
            .next()
            .is_some_and(|program| program.contains("trireme"))
            && arguments.next() == Some("node")
    };

    let own_namespace = namespace_of(Path::new("/proc/self"));
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .map(|entry| entry.path())
        .any(|process| is_agent(&process) && namespace_of(&process) == own_namespace)
}
