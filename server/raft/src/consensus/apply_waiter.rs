//! Waits for the local state machine to apply a log entry.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::storage::applied::Applied;
use crate::storage::disk_space::DiskMonitor;

/// When a replica stops accepting log entries because its disk is full, waiting requests get this long before they
/// fail. In that time the replica can apply the entries that it has already received, unless the disk is also slow.
const APPLY_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Waits for entries to be applied, and gives up early if they cannot arrive.
pub struct ApplyWaiter {
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    stop: CancellationToken,
}

impl ApplyWaiter {
    pub fn new(applied: &Arc<Applied>, space: &Arc<DiskMonitor>, stop: &CancellationToken) -> Self {
        Self {
            applied: applied.clone(),
            space: space.clone(),
            stop: stop.clone(),
        }
    }

    /// Waits until this replica has applied the entry at `index`. Returns false after `deadline`, on shutdown, or if a
    /// full disk prevents the entry from arriving.
    pub async fn wait_for_index(&self, index: u64, deadline: Instant) -> bool {
        if self.applied.progress().index >= index {
            return true;
        }
        let mut progress = self.applied.subscribe();
        let reached = progress.wait_for(|progress| progress.index >= index);
        tokio::select! {
            reached = tokio::time::timeout_at(deadline, reached) => matches!(reached, Ok(Ok(_))),
            () = self.stalled_on_full_disk() => false,
            () = self.stop.cancelled() => false,
        }
    }

    /// Waits until this replica has stopped accepting entries because its disk is full, and has had time to apply the
    /// entries that it had already received.
    async fn stalled_on_full_disk(&self) {
        loop {
            self.space.wait_until_critical().await;
            tokio::time::sleep(APPLY_GRACE_PERIOD).await;
            if self.space.critical() {
                return;
            }
        }
    }
}
