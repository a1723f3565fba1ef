//! Write coalescing for HTTP/2. A connection with several streams defers its write until the worker has processed other
//! pending I/O. Meanwhile more streams can add their output, so all of it is sent with one system call and wakes the
//! peer only once.

use std::future::Future as _;
use std::pin::pin;
use std::task::Context;

use super::connection::Connection;

/// Once this much output is pending, it is written immediately, because waiting for more would save nothing.
const FLUSH_THRESHOLD_BYTES: usize = 16 * 1024;

/// Write coalescing state of one connection.
#[derive(Default)]
pub(super) struct WriteCoalescer {
    deferred: bool,
    due: bool,
}

impl WriteCoalescer {
    /// Must be called each time the connection's I/O task is polled. If the previous poll deferred a socket write, that
    /// write can no longer be deferred.
    #[inline]
    pub(super) fn begin_poll(&mut self) {
        self.due = std::mem::take(&mut self.deferred);
    }

    /// Returns true if a socket write is currently deferred. The connection's I/O task is then already scheduled to run
    /// again, so streams do not need to wake it.
    #[inline]
    pub(super) fn is_deferred(&self) -> bool {
        self.deferred
    }

    /// Returns true if the connection's pending output should be written later, so that more streams can add to it. In
    /// that case, the calling task is woken after the worker thread has run its other tasks and polled for I/O. A
    /// connection with a single stream never defers a write.
    pub(super) fn should_defer(
        &mut self,
        connection: &Connection,
        context: &mut Context<'_>,
    ) -> bool {
        let unsent = connection.transport.unsent();
        if self.due
            || connection.streams.len() < 2
            || unsent == 0
            || unsent >= FLUSH_THRESHOLD_BYTES
        {
            return false;
        }
        if !std::mem::replace(&mut self.deferred, true) {
            // Poll `yield_now` once for its side effect: Tokio wakes this task again after it has run the other tasks
            // and polled for I/O.
            let _ = pin!(tokio::task::yield_now()).poll(context);
        }
        true
    }
}
