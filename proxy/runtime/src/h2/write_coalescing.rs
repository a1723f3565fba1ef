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
    /// Starts a poll of the driver. A write that the previous poll deferred becomes due.
    pub(super) fn begin_poll(&mut self) {
        self.due = std::mem::take(&mut self.deferred);
    }

    /// Returns true if a write is deferred. The driver will then be polled again and does not need to be woken.
    pub(super) fn is_deferred(&self) -> bool {
        self.deferred
    }

    /// Returns true if the write should be deferred. The driver is then woken after the worker has run its other tasks
    /// and polled for I/O. A connection with a single stream never defers.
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
            // The first poll of `yield_now` only schedules a deferred wake-up.
            let _ = pin!(tokio::task::yield_now()).poll(context);
        }
        true
    }
}
