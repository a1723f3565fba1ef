//! The state that one API write keeps across its retries: the cached admission decisions, whether this server has
//! caught up with the leader, and the number of conflicts.

use std::time::Duration;

use rand::RngExt;
use trireme_backoff::exponential;
use trireme_model::status::Status;

use crate::admission::{AdmissionContext, Decisions, Halt, Write};
use crate::storage::store::{Freshness, Store, staging};

/// Maximum number of conflicts before a write fails. Each conflict means that a concurrent write succeeded. Because
/// attempts are separated by a randomized backoff, 16 attempts are enough for a few hundred concurrent writers on one
/// object. Having to call an external admission plugin again also counts as a conflict.
const MAX_CONFLICTS: u32 = 16;
/// Backoff after the first conflict. Doubles up to `MAX_BACKOFF`, with jitter.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct Attempts {
    pub decisions: Decisions,
    /// True if this server has applied everything that was committed before the request arrived.
    pub fresh: bool,
    conflicts: u32,
}

impl Attempts {
    /// Waits until the dynamic admission configuration is loaded, and returns the initial retry state for a write.
    pub async fn begin(context: &AdmissionContext) -> Result<Attempts, Status> {
        context.dynamic.initial_sync().await?;
        // A transaction starts with one read barrier for all its operations.
        Ok(Attempts {
            fresh: staging::is_active(),
            ..Attempts::default()
        })
    }

    /// Waits until this server has applied all previously committed writes.
    pub async fn refresh(&mut self, store: &Store) -> Result<(), Status> {
        store.ensure_fresh(Freshness::Linearizable).await?;
        self.fresh = true;
        Ok(())
    }

    /// Prepares to retry a write after an attempt stopped for the reason `halt`. After a rejection, waits for this
    /// server to catch up with the leader, or returns the rejection if the server has already caught up. If an
    /// admission decision is missing, calls the external admission plugin. An error from this method is final: the
    /// request fails without a retry.
    pub async fn resume(&mut self, write: &Write<'_>, halt: Halt) -> Result<(), Status> {
        match halt {
            Halt::Rejected(status) if self.fresh => Err(status),
            // The write may have been rejected only because this server read stale state. Catch up with the leader and
            // retry.
            Halt::Rejected(_) => self.refresh(&write.context.store).await,
            Halt::AuthorizationPending(call) => {
                self.decisions.authorization.resolve(call).await;
                Ok(())
            }
            Halt::Undecided(call) if call.is_repeat && !self.record_conflict() => {
                Err(Status::modified(&write.target.kind, &write.target.name))
            }
            Halt::Undecided(call) => {
                Box::pin(self.decisions.call_plugin(write, *call)).await;
                Ok(())
            }
        }
    }

    /// Backs off after a conflict, with a growing delay that spreads out racing writers. Returns false if no attempts
    /// remain.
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
    let limit_ms = exponential(INITIAL_BACKOFF, MAX_BACKOFF, conflicts).as_millis() as u64;
    let delay_ms = rand::rng().random_range(0..=limit_ms);
    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
}
