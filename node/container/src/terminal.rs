//! PTY helpers: window size and async I/O on the master.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::termios::{Winsize, tcsetwinsize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::async_descriptor::AsyncDescriptor;
use crate::exec::TerminalSize;

/// Sets the terminal size with `TIOCSWINSZ`. Errors are ignored, because the terminal may be closed.
pub(crate) fn set_size(master: &impl AsFd, size: TerminalSize) {
    let window = Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let _ = tcsetwinsize(master, window);
}

pub(crate) fn set_nonblocking(descriptor: &impl AsFd) -> io::Result<()> {
    let flags = fcntl_getfl(descriptor)?;
    Ok(fcntl_setfl(descriptor, flags | OFlags::NONBLOCK)?)
}

/// Async reader or writer for a PTY master.
pub(crate) struct PtyStream {
    master: AsyncDescriptor,
}

impl PtyStream {
    pub fn new(master: &Arc<OwnedFd>) -> io::Result<Self> {
        let duplicate = master.try_clone()?;
        set_nonblocking(&duplicate)?;
        Ok(PtyStream {
            master: AsyncDescriptor::register(duplicate)?,
        })
    }
}

impl AsyncRead for PtyStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.master.poll_read_ready(context))?;
            let space = buffer.initialize_unfilled();
            let result = guard.try_io(|inner| Ok(nix::unistd::read(inner.get_ref(), space)?));
            match result {
                Ok(Ok(count)) => {
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                // A PTY master returns `EIO` once the last slave is closed. Treat it as EOF.
                Ok(Err(e)) if e.raw_os_error() == Some(libc::EIO) => return Poll::Ready(Ok(())),
                Ok(Err(e)) => return Poll::Ready(Err(e)),
                Err(_would_block) => {}
            }
        }
    }
}

impl AsyncWrite for PtyStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.master.poll_write_ready(context))?;
            let result = guard.try_io(|inner| Ok(nix::unistd::write(inner.get_ref(), bytes)?));
            match result {
                Ok(result) => return Poll::Ready(result),
                Err(_would_block) => {}
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
