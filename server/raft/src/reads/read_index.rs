//! ReadIndex batching: concurrent linearizable reads share one confirmation of leadership.
//!
//! A read may use only a confirmation that started after the read arrived. All reads that arrive while a confirmation
//! is in flight therefore wait together for the next confirmation.

use std::future::Future;
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use trireme_sync::lock;

use crate::types::error::ReadError;

/// The read index: the log index that must be applied before the read is served.
pub type ReadIndexResult = Result<u64, ReadError>;
type Round = watch::Sender<Option<ReadIndexResult>>;

#[derive(Default)]
pub struct ReadIndexBatcher {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    running: bool,
    /// The channel for the next ReadIndex request, which has not been sent yet. Reads that arrive while a request is in
    /// flight wait on this channel together.
    next: Option<Round>,
}

impl ReadIndexBatcher {
    /// Waits for a leadership confirmation that starts after this call, and returns its read index.
    pub async fn wait<F, R>(self: &Arc<Self>, tasks: &TaskTracker, confirm: F) -> ReadIndexResult
    where
        F: Fn() -> R + Send + 'static,
        R: Future<Output = ReadIndexResult> + Send,
    {
        let mut result = {
            let mut state = lock(&self.state);
            let result = state
                .next
                .get_or_insert_with(|| watch::Sender::new(None))
                .subscribe();
            if !state.running {
                state.running = true;
                let barrier = self.clone();
                tasks.spawn(async move {
                    while let Some(round) = barrier.begin() {
                        round.send_replace(Some(confirm().await));
                    }
                });
            }
            result
        };
        let stopped = || ReadError::Stopped("shutting down".into());
        match result.wait_for(Option::is_some).await {
            Ok(confirmed) => confirmed.clone().unwrap_or_else(|| Err(stopped())),
            Err(_) => Err(stopped()),
        }
    }

    fn begin(&self) -> Option<Round> {
        let mut state = lock(&self.state);
        let round = state.next.take();
        state.running = round.is_some();
        round
    }
}
