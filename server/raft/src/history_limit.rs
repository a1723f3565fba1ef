//! Compactions that the leader proposes in order to free space, in addition to the periodic compaction.
//!
//! - While writes are rejected for lack of space, the leader compacts the whole history, regardless of its age.
//! - A `Compact` command deletes a limited number of revisions, and leaves the rest to later commands. If there are few
//!   writes, the leader repeats the command until all compacted revisions are deleted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trireme_state::{COMPACT_REVISIONS, Command, Revision};

use crate::disk_space::{MIN_RECLAIM_BYTES, RECOVERY_PERIOD};
use crate::entry::Proposal;
use crate::fault_point::FaultPoint;
use crate::message::ProposeResponse;
use crate::replica::Core;

/// Interval between checks whether a compaction is needed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two commands that delete compacted revisions. Each takes about 10 ms to apply, so they use at most a
/// third of the Raft thread.
const SWEEP_PAUSE: Duration = Duration::from_millis(20);

impl Core {
    /// Proposes compactions while this server is the leader. Runs until the replica stops.
    pub async fn limit_history(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        let limiting = async {
            let mut rejected_at = None;
            while leadership.wait_for(|now| now.is_leader).await.is_ok() {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let is_full = self.disk_full_reason().is_some() && self.transfer_target().is_none();
                if is_full || self.quota.is_exceeded() {
                    rejected_at = Some(Instant::now());
                }
                let bytes = self.applied.history.totals().retained_bytes;
                if rejected_at.is_some_and(|at| at.elapsed() < RECOVERY_PERIOD)
                    && bytes >= self.min_reclaimable_bytes()
                    && self
                        .compact_as_leader(self.applied.progress().revision)
                        .await
                {
                    tracing::info!(bytes, "compacted the history early to free space");
                }
                self.finish_sweep().await;
            }
        };
        if self.engine.state_bytes().is_some() {
            self.stop.run_until_cancelled(limiting).await;
        }
    }

    /// Deletes the history of compacted revisions, until none is left or other writes delete it fast enough.
    async fn finish_sweep(&self) {
        let unswept = || self.applied.history.totals().unswept_revisions;
        while unswept() > 0 {
            let before = unswept();
            tokio::time::sleep(SWEEP_PAUSE).await;
            let is_busy = before.saturating_sub(unswept()) >= COMPACT_REVISIONS / 4;
            if is_busy
                || !self
                    .compact_as_leader(self.applied.progress().compacted)
                    .await
            {
                return;
            }
        }
    }

    /// Compacts the history up to `revision`, even on a full disk. Returns true if the command was applied.
    pub async fn compact_as_leader(&self, revision: Revision) -> bool {
        if self.space.measure() < MIN_RECLAIM_BYTES || FaultPoint::KeepHistory.fires() {
            return false;
        }
        let command = Proposal::encode(&Command::Compact { revision });
        let response = self.commit(command).await;
        matches!(response, ProposeResponse::Applied { .. })
    }
}
