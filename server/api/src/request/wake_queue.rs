//! Wakes thousands of streams without making other clients wait for all of them.

use std::pin::pin;

use tokio::sync::Notify;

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

    /// Wakes all waiting streams, and lets the runtime serve other clients after each `streams_per_turn`. `streams` must not
    /// be less than their number.
    pub async fn run_round(&self, streams: u32, streams_per_turn: u32) {
        for woken in 1..=streams {
            self.0.notify_one();
            if woken.is_multiple_of(streams_per_turn) {
                tokio::task::yield_now().await;
            }
        }
    }

    pub fn wake_all(&self) {
        self.0.notify_waiters();
    }
}
