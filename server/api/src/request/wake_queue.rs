//! Wakes thousands of streams without making other clients wait for all of them.

use std::pin::pin;

use tokio::sync::Notify;

/// Number of streams that are woken before the runtime serves other clients. Their writes take a few milliseconds.
const STREAMS_PER_TURN: u32 = 16;

/// The streams that wait for new data, in the order of their arrival.
///
/// A woken stream holds nothing that others wait for, so a client that has stopped reading delays no other.
#[derive(Default)]
pub struct WakeQueue(Notify);

impl WakeQueue {
    /// Waits until this stream is woken, unless it `has_data` already. It may be woken without new data. Cancel-safe.
    pub async fn wait_unless(&self, has_data: impl FnOnce() -> bool) {
        // Join the queue first, so that the round for any data that the check misses includes this stream.
        let mut turn = pin!(self.0.notified());
        turn.as_mut().enable();
        if !has_data() {
            turn.await;
        }
    }

    /// Wakes all waiting streams, a few at a time. `streams` must not be less than their number.
    pub async fn run_round(&self, streams: u32) {
        for woken in 1..=streams {
            self.0.notify_one();
            if woken.is_multiple_of(STREAMS_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
    }

    pub fn wake_all(&self) {
        self.0.notify_waiters();
    }
}
