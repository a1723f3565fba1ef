//! The socket pair between the agent and its standby process.
//!
//! The agent keeps the latest handover in it, unread. The standby sleeps until the agent's end is closed, which the kernel
//! also does if the agent is killed, and only then reads the handover.

use super::handover::{self, Handover};
use rustix::event::{PollFd, PollFlags, poll};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// The agent's side of the socket pair. Dropping it makes the standby process take over.
pub(super) struct Mailbox {
    writer: UnixStream,
    /// The standby's end. The agent uses it to remove outdated messages.
    pub reader: Arc<UnixStream>,
    has_message: bool,
}

impl Mailbox {
    pub fn new() -> io::Result<Mailbox> {
        let (writer, reader) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok(Mailbox {
            writer,
            reader: Arc::new(reader),
            has_message: false,
        })
    }

    /// Adds the new message before it removes the old one, so that there is one whenever the agent is killed.
    pub fn replace(&mut self, send: impl FnOnce(&UnixStream) -> io::Result<()>) -> io::Result<()> {
        send(&self.writer)?;
        if std::mem::replace(&mut self.has_message, true) {
            handover::receive(&self.reader)?;
        }
        Ok(())
    }

    /// Discards the message, which closes its sockets.
    pub fn clear(&mut self) {
        if std::mem::take(&mut self.has_message) {
            let _ = handover::receive(&self.reader);
        }
    }
}

/// Blocks until the agent's end is closed. Messages do not wake the caller.
pub(super) fn wait_until_closed(reader: &UnixStream) -> io::Result<()> {
    let mut watched = [PollFd::new(reader, PollFlags::HUP)];
    rustix::io::retry_on_intr(|| poll(&mut watched, None))?;
    Ok(())
}

/// Returns the last handover. There are two if the agent was killed while it replaced one.
pub(super) fn read_last(reader: &UnixStream) -> io::Result<Handover> {
    let messages = std::iter::from_fn(|| handover::receive(reader).ok().flatten());
    Handover::decode(messages.last().unwrap_or_default())
}
