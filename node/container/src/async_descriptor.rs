//! A file descriptor that is registered with Tokio's reactor.

use std::io;
use std::ops::Deref;
use std::os::fd::OwnedFd;

use tokio::io::unix::AsyncFd;

/// An [`AsyncFd`] that gives only shared access to its descriptor, so that safe code cannot replace or close it.
pub(crate) struct AsyncDescriptor(AsyncFd<OwnedFd>);

impl AsyncDescriptor {
    pub fn register(descriptor: OwnedFd) -> io::Result<Self> {
        // SAFETY: an `OwnedFd` keeps the same descriptor open until it is dropped, and this type never replaces it.
        let registered = unsafe { AsyncFd::register(descriptor) }?;
        Ok(AsyncDescriptor(registered))
    }
}

impl Deref for AsyncDescriptor {
    type Target = AsyncFd<OwnedFd>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
