//! Buffered connection I/O: input that is not yet parsed and output that is not yet sent.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use crate::stream::Stream;

/// Maximum number of bytes per socket read. All connections of a worker thread read into one shared scratch buffer, so
/// this size can be large.
const READ_BYTES: usize = 64 * 1024;

thread_local! {
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0_u8; READ_BYTES].into_boxed_slice());
}

/// A connection with its input and output buffers. Neither buffer holds memory while the connection is idle.
pub struct Transport {
    io: Stream,
    /// Bytes that have been read but not yet parsed.
    pub input: BytesMut,
    /// Bytes that are waiting to be written.
    pub output: Vec<u8>,
    sent: usize,
    flushing: bool,
    /// True once the peer has closed its sending side.
    pub ended: bool,
}

impl Transport {
    /// Wraps a connection from which `input` has already been read.
    #[must_use]
    pub fn new(io: Stream, input: BytesMut) -> Self {
        Self {
            io,
            input,
            output: Vec::new(),
            sent: 0,
            flushing: false,
            ended: false,
        }
    }

    /// Reads once into `input` and returns the number of bytes, which is 0 at EOF.
    ///
    /// # Errors
    /// Returns the connection's I/O error.
    pub fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.ended {
            return Poll::Ready(Ok(0));
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let mut buffer = ReadBuf::new(scratch);
            ready!(Pin::new(&mut self.io).poll_read(context, &mut buffer))?;
            let read = buffer.filled();
            if read.is_empty() {
                self.ended = true;
            } else if self.input.is_empty() {
                self.input = BytesMut::from(read);
            } else {
                self.input.extend_from_slice(read);
            }
            Poll::Ready(Ok(read.len()))
        })
    }

    /// Writes all pending output.
    ///
    /// # Errors
    /// Returns the connection's I/O error, or `WriteZero` if the connection accepts no bytes.
    pub fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.output.len() {
            let written =
                ready!(Pin::new(&mut self.io).poll_write(context, &self.output[self.sent..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += written;
        }
        if self.sent > 0 {
            self.output.clear();
            self.sent = 0;
            self.flushing = true;
        }
        if self.flushing {
            // Flush the stream too, because TLS buffers records internally.
            ready!(Pin::new(&mut self.io).poll_flush(context))?;
            self.flushing = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the number of bytes waiting to be sent.
    #[must_use]
    #[inline]
    pub fn unsent(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Frees the buffers that are empty. Called when the connection becomes idle.
    #[inline]
    pub fn release_buffers(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        if self.output.is_empty() {
            self.output = Vec::new();
        }
    }

    /// Flushes the output and shuts down the write side.
    ///
    /// # Errors
    /// Returns the connection's I/O error.
    #[inline]
    pub fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(context))?;
        Pin::new(&mut self.io).poll_shutdown(context)
    }

    /// Discards buffered input, so that reading can continue until EOF.
    #[inline]
    pub fn discard(&mut self) {
        let length = self.input.len();
        self.input.advance(length);
    }

    /// Returns the connection, its unparsed input and its unsent output.
    #[must_use]
    #[inline]
    pub fn into_parts(mut self) -> (Stream, BytesMut, Vec<u8>) {
        self.output.drain(..self.sent);
        (self.io, self.input, self.output)
    }
}
