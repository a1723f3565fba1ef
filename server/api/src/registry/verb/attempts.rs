//! The attempts of one write: what is known between them, and what must happen before the next.

use std::time::Duration;

use rand::Rng;
use trireme_model::status::Status;

use crate::admission::{AdmissionContext, Decisions, Halt, Write};
use crate::storage::store::{Freshness, Store};

/// Races that a write may lose before it is refused. Each means that another write won; with the pause below, 16
/// outlast some hundred writers on one object. A stage that has to be asked again has lost its first answer to one.
const MAX_CONFLICTS: u32 = 16;
/// Pause after the first lost race; doubles up to the limit, with jitter.
const INITIAL_BACKOFF_MS: u64 = 1;
const MAX_BACKOFF_MS: u64 = 50;

#[derive(Default)]
pub(crate) struct Attempts {
    pub decisions: Decisions,
    /// This server has all that was committed before the request came.
    pub fresh: bool,
    conflicts: u32,
}

impl Attempts {
    /// Before the first: this server knows whom to ask.
    pub async fn begin(context: &AdmissionContext) -> Result<Attempts, Status> {
        context.dynamic.initial_sync().await?;
        Ok(Attempts::default())
    }

    /// Waits until this server has all that was committed before.
    pub async fn refresh(&mut self, store: &Store) -> Result<(), Status> {
        store.ensure_fresh(Freshness::Linearizable).await?;
        self.fresh = true;
        Ok(())
    }

    /// Does what an attempt that ended early needs to come further next time. An error is the request's answer.
    pub async fn resume(&mut self, write: &Write<'_>, halt: Halt) -> Result<(), Status> {
        match halt {
            Halt::Rejected(status) if self.fresh => Err(status),
            // A refusal may rest on state that another server has left behind already.
            Halt::Rejected(_) => self.refresh(&write.context.store).await,
            Halt::Undecided(call) if call.is_repeat && !self.record_conflict() => {
                Err(Status::modified(&write.target.kind, &write.target.name))
            }
            Halt::Undecided(call) => {
                Box::pin(self.decisions.call_plugin(write, *call)).await;
                Ok(())
            }
        }
    }

    /// Another write came first: waits a little longer each time, so that racing writers drift apart. False when that
    /// was the last try.
    pub async fn on_conflict(&mut self) -> bool {
        self.fresh = false;
        backoff(self.conflicts).await;
        self.record_conflict()
    }

    fn record_conflict(&mut self) -> bool {
        self.conflicts += 1;
        self.conflicts < MAX_CONFLICTS
    }
}

pub(crate) async fn backoff(conflicts: u32) {
    let limit = INITIAL_BACKOFF_MS
        .saturating_mul(1 << conflicts.min(16))
        .min(MAX_BACKOFF_MS);
    let delay_ms = rand::rng().random_range(0..=limit);
    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
}
