//! Disk space: writes stop while there is still room to stop them in order.
//!
//! A failed write would end a replica, so none is let happen: below [`RESERVE_BYTES`] a replica
//! says that it is low. A leader that is low lets another lead (`heir.rs`), and refuses proposals when too few others
//! are left for a quorum; below [`CRITICAL_BYTES`] a replica takes no more entries from a leader
//! either, and lets nobody wait for what it has not got. Votes, which are tiny, still fit. Reads go on throughout: where
//! the replica is behind, at the others.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Room for all memtables, a write-ahead log at its limit and a compaction's output.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// Room for what is already in memory, and for votes.
pub const CRITICAL_BYTES: u64 = 24 << 20;
/// Often enough that a fast disk cannot write the reserve in between.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Tells how many bytes are free.
pub type FreeSpace = Arc<dyn Fn() -> io::Result<u64> + Send + Sync>;

#[derive(Default)]
pub struct DiskMonitor {
    low: AtomicBool,
    critical: AtomicBool,
    changed: Notify,
}

impl DiskMonitor {
    /// Proposals are refused.
    pub fn low(&self) -> bool {
        self.low.load(Ordering::Acquire)
    }

    /// Ends once proposals are refused.
    pub async fn wait_until_low(&self) {
        self.until(DiskMonitor::low).await;
    }

    /// Ends once entries are refused.
    pub async fn wait_until_critical(&self) {
        self.until(DiskMonitor::critical).await;
    }

    async fn until(&self, condition: fn(&DiskMonitor) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    /// Entries are refused.
    pub fn critical(&self) -> bool {
        self.critical.load(Ordering::Acquire)
    }

    pub fn refresh(&self, free: &FreeSpace) {
        let free = match free() {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "failed to query the free disk space");
                return;
            }
        };
        let low = free < RESERVE_BYTES;
        if self.low.swap(low, Ordering::AcqRel) != low {
            self.changed.notify_waiters();
            if low {
                tracing::error!(free, reserve = RESERVE_BYTES, "disk full: rejecting writes");
            } else {
                tracing::info!(free, "disk space is available again: accepting writes");
            }
        }
        let critical = free < CRITICAL_BYTES;
        if self.critical.swap(critical, Ordering::AcqRel) != critical {
            self.changed.notify_waiters();
        }
    }

    pub async fn run(&self, free: FreeSpace, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => self.refresh(&free),
            }
        }
    }
}
