//! The background work of snapshot transfers: ending log retention, scrubbing after repeated damage, and deleting the
//! data of interrupted transfers.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use crate::consensus::node::RaftNode;
use crate::integrity::quarantine::Quarantine;
use crate::replication::snapshot::receive::SnapshotReceiver;
use crate::storage::disk_space::{FreeSpace, RESERVE_BYTES};
use crate::storage::engine::{Engine, await_callback};
use crate::storage::retention::{Follower, Retention};
use crate::types::damage::damage_of;

/// Entries are not retained with less free disk space than this, so that the log is purged before writes are rejected.
const MIN_FREE_BYTES: u64 = 4 * RESERVE_BYTES;
/// Interval between checks of the followers' progress while entries are retained.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The task that cleans up after snapshot transfers, on the leader and on the follower.
pub struct SnapshotSupervisor {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    retention: Arc<Retention>,
    free_space: FreeSpace,
    receiver: Arc<SnapshotReceiver>,
    quarantine: Arc<Quarantine>,
}

impl SnapshotSupervisor {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        retention: &Arc<Retention>,
        free_space: &FreeSpace,
        receiver: &Arc<SnapshotReceiver>,
        quarantine: &Arc<Quarantine>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            retention: retention.clone(),
            free_space: free_space.clone(),
            receiver: receiver.clone(),
            quarantine: quarantine.clone(),
        }
    }

    /// Runs until the replica stops.
    pub async fn run(self) {
        tokio::select! {
            biased;
            () = self.node.stop.cancelled() => {}
            () = self.end_retention() => {}
            () = self.scrub_on_request() => {}
            () = self.receiver.expire_partial_snapshots() => {}
        }
    }

    /// Stops retaining entries for followers that no longer need them, and then triggers the deferred snapshot.
    async fn end_retention(&self) {
        loop {
            self.retention.changed().await;
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let is_short_of_space = (self.free_space)().is_ok_and(|free| free < MIN_FREE_BYTES);
                let is_retaining = self
                    .retention
                    .review_followers(is_short_of_space, |server, follower| {
                        self.is_catching_up(server, follower)
                    });
                if !is_retaining {
                    break;
                }
            }

            if self.retention.is_snapshot_deferred()
                && self.node.raft.trigger().snapshot().await.is_err()
            {
                return;
            }
        }
    }

    /// Records a follower's progress. Returns false if it has caught up, has made no progress for too long, or is no
    /// longer a follower of this server.
    fn is_catching_up(&self, server: u64, follower: &mut Follower) -> bool {
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref();
        let Some(matched) = replication.and_then(|all| all.get(&server)) else {
            return false;
        };

        let matched = matched.map(|id| id.index);
        let idle_timeout = Duration::from_millis(self.node.timing.snapshot_idle_ms);
        follower.record_progress(matched, metrics.last_log_index, idle_timeout)
    }

    async fn scrub_on_request(&self) {
        loop {
            self.retention.scrub_requested().await;
            if let Err(error) = await_callback(|done| self.engine.scrub(done)).await {
                match damage_of(&error) {
                    Some(cause) => self.quarantine.activate(cause),
                    None => tracing::warn!(%error, "failed to scrub the store"),
                }
            }
        }
    }
}
