//! Notifications about changes in directories (`inotify(7)`).

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The size of one read of events. An event with the longest file name has 272 bytes.
const BUFFER_BYTES: usize = 4096;

/// An inotify instance that reports only that something has changed.
pub(crate) struct Inotify {
    events: AsyncFd<OwnedFd>,
}

impl Inotify {
    pub fn new() -> io::Result<Inotify> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        // SAFETY: an `OwnedFd` keeps the same descriptor open for its lifetime.
        let events = unsafe { AsyncFd::register(events)? };
        Ok(Inotify { events })
    }

    pub fn add_watch(&self, directory: &Path, flags: WatchFlags) -> io::Result<()> {
        inotify::add_watch(self.events.get_ref(), directory, flags)?;
        Ok(())
    }

    /// Waits for events, and discards them. This method is cancel safe.
    pub async fn changed(&self) -> io::Result<()> {
        let read = |events: &OwnedFd| Ok(rustix::io::read(events, &mut [0_u8; BUFFER_BYTES])?);
        self.events.async_io(Interest::READABLE, read).await?;
        Ok(())
    }
}
