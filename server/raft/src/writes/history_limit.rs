//! Compactions that the leader proposes in order to free space, in addition to the periodic compaction.
//!
//! - While writes are rejected for lack of space, the leader compacts the whole history, regardless of its age.
//! - A `Compact` command deletes a limited number of revisions, and leaves the rest to later commands. If there are few
//!   writes, the leader repeats the command until all compacted revisions are deleted.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trireme_state::{COMPACT_REVISIONS, Command, Revision};

use crate::capacity::full_disks::FullDisks;
use crate::capacity::quota::Quota;
use crate::capacity::reclaim::min_reclaimable_bytes;
use crate::consensus::node::RaftNode;
use crate::elections::leader_transfer::LeaderTransfer;
use crate::fault_point::FaultPoint;
use crate::protocol::entry::Proposal;
use crate::protocol::message::ProposeResponse;
use crate::storage::applied::Applied;
use crate::storage::disk_space::{DiskMonitor, MIN_RECLAIM_BYTES, RECOVERY_PERIOD};
use crate::storage::engine::Engine;
use crate::writes::commit::Committer;

/// Interval between checks whether a compaction is needed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two commands that delete compacted revisions. Each takes about 10 ms to apply, so they use at most a
/// third of the Raft thread.
const SWEEP_PAUSE: Duration = Duration::from_millis(20);

/// Proposes compactions of the history when space is short.
pub struct HistoryCompactor {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    quota: Arc<Quota>,
    full_disks: Arc<FullDisks>,
    transfer: Arc<LeaderTransfer>,
    committer: Arc<Committer>,
}

impl HistoryCompactor {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        applied: &Arc<Applied>,
        space: &Arc<DiskMonitor>,
        quota: &Arc<Quota>,
        full_disks: &Arc<FullDisks>,
        transfer: &Arc<LeaderTransfer>,
        committer: &Arc<Committer>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            applied: applied.clone(),
            space: space.clone(),
            quota: quota.clone(),
            full_disks: full_disks.clone(),
            transfer: transfer.clone(),
            committer: committer.clone(),
        }
    }

    /// Proposes compactions while this server is the leader. Runs until the replica stops.
    pub async fn run(self: Arc<Self>) {
        let mut leadership = self.node.leadership.clone();
        let limiting = async {
            let mut rejected_at = None;
            while leadership.wait_for(|now| now.is_leader).await.is_ok() {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let is_full = self.full_disks.rejection_reason().is_some()
                    && self.transfer.full_disk_target().is_none();
                if is_full || self.quota.is_exceeded() {
                    rejected_at = Some(Instant::now());
                }

                let bytes = self.applied.history.totals().retained_bytes;
                if rejected_at.is_some_and(|at| at.elapsed() < RECOVERY_PERIOD)
                    && bytes >= min_reclaimable_bytes(&*self.engine)
                    && self.compact(self.applied.progress().revision).await
                {
                    tracing::info!(bytes, "compacted the history early to free space");
                }
                self.finish_sweep().await;
            }
        };
        if self.engine.state_bytes().is_some() {
            self.node.stop.run_until_cancelled(limiting).await;
        }
    }

    /// Deletes the history of compacted revisions, until none is left or other writes delete it fast enough.
    async fn finish_sweep(&self) {
        let unswept = || self.applied.history.totals().unswept_revisions;
        while unswept() > 0 {
            let before = unswept();
            tokio::time::sleep(SWEEP_PAUSE).await;
            let is_busy = before.saturating_sub(unswept()) >= COMPACT_REVISIONS / 4;
            if is_busy || !self.compact(self.applied.progress().compacted).await {
                return;
            }
        }
    }

    /// Compacts the history up to `revision`, even on a full disk. Returns true if the command was applied.
    pub async fn compact(&self, revision: Revision) -> bool {
        if self.space.measure() < MIN_RECLAIM_BYTES || FaultPoint::KeepHistory.fires() {
            return false;
        }
        let command = Proposal::encode(&Command::Compact { revision });
        let response = self.committer.commit(command).await;
        matches!(response, ProposeResponse::Applied { .. })
    }
}
