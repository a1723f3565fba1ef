//! Disk space monitoring. A replica rejects writes while there is still enough free space to stop cleanly.
//!
//! A failed disk write would stop the replica, so two thresholds keep the disk from filling up.
//!
//! Below [`RESERVE_BYTES`], a replica reports that it is low on space. A leader that is low on space transfers
//! leadership (`elections/leader_transfer.rs`). If the members that still have space do not form a quorum, the leader
//! rejects proposals that grow the store (`writes/admission.rs`).
//!
//! Below [`CRITICAL_BYTES`], a replica also stops accepting log entries from the leader. It fails requests that would
//! wait for those entries. Raft votes are small enough to be written even below that threshold.
//!
//! The cluster keeps serving reads throughout. If this replica has fallen behind, other servers serve the reads.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The free space threshold below which the store may not grow. It leaves room for flushing all memtables, a WAL at its
/// size limit, and the output of a compaction.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// The free space threshold below which log entries are rejected. It leaves room for writing votes and the data that is
/// already in memory.
pub const CRITICAL_BYTES: u64 = 24 << 20;
/// The free space that the leader needs to propose a delete. It exceeds `CRITICAL_BYTES`, so that followers with equally
/// full disks still accept the entry.
pub const MIN_DELETE_BYTES: u64 = 32 << 20;
/// The free space that a replica needs to reclaim space, which begins with a flush of all memtables.
pub const MIN_RECLAIM_BYTES: u64 = 16 << 20;
/// The end of a shortage is logged only with this much free space above the reserve. The free space crosses the reserve
/// many times while space is being reclaimed.
const LOG_MARGIN_BYTES: u64 = 16 << 20;
/// How long space is still reclaimed urgently after a shortage has ended. Without this period, reclaiming would stop as
/// soon as there is room for one write, and the next write would be rejected again.
pub(crate) const RECOVERY_PERIOD: Duration = Duration::from_secs(30);
/// Interval between checks of the free disk space. It is short enough that even a fast disk cannot fill the reserved
/// space (`RESERVE_BYTES`) between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A function that returns the free disk space in bytes.
pub type FreeSpace = Arc<dyn Fn() -> io::Result<u64> + Send + Sync>;

/// Polls the free disk space and compares it with this module's thresholds.
pub struct DiskMonitor {
    source: FreeSpace,
    free_bytes: AtomicU64,
    low: AtomicBool,
    critical: AtomicBool,
    is_shortage_logged: AtomicBool,
    changed: Notify,
}

impl DiskMonitor {
    /// Creates a monitor, and checks the free space once.
    pub fn new(source: FreeSpace) -> DiskMonitor {
        let monitor = DiskMonitor {
            source,
            free_bytes: AtomicU64::new(u64::MAX),
            low: AtomicBool::default(),
            critical: AtomicBool::default(),
            is_shortage_logged: AtomicBool::default(),
            changed: Notify::new(),
        };
        monitor.refresh();
        monitor
    }

    /// Returns the free disk space as of the last check.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Acquire)
    }

    /// Checks the free disk space now, and returns it.
    pub fn measure(&self) -> u64 {
        self.refresh();
        self.free_bytes()
    }

    /// Returns true if free space is below the reserve, so that proposals are rejected.
    pub fn low(&self) -> bool {
        self.low.load(Ordering::Acquire)
    }

    /// Waits until the free disk space is below `RESERVE_BYTES`, the threshold at which proposals are rejected.
    pub async fn wait_until_low(&self) {
        self.wait_until(DiskMonitor::low).await;
    }

    /// Waits until free space is critically low.
    pub async fn wait_until_critical(&self) {
        self.wait_until(DiskMonitor::critical).await;
    }

    async fn wait_until(&self, condition: fn(&DiskMonitor) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(self) {
                return;
            }
            changed.await;
        }
    }

    /// Returns true if free space is critically low, so that log entries are rejected.
    pub fn critical(&self) -> bool {
        self.critical.load(Ordering::Acquire)
    }

    fn refresh(&self) {
        let free = match (self.source)() {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!(%error, "failed to query the free disk space");
                return;
            }
        };
        self.free_bytes.store(free, Ordering::Release);
        let low = free < RESERVE_BYTES;
        if self.low.swap(low, Ordering::AcqRel) != low {
            self.changed.notify_waiters();
        }
        if low && !self.is_shortage_logged.swap(true, Ordering::AcqRel) {
            tracing::error!(free, reserve = RESERVE_BYTES, "disk full: rejecting writes");
        } else if free >= RESERVE_BYTES + LOG_MARGIN_BYTES
            && self.is_shortage_logged.swap(false, Ordering::AcqRel)
        {
            tracing::info!(free, "disk space is available again: accepting writes");
        }
        let critical = free < CRITICAL_BYTES;
        if self.critical.swap(critical, Ordering::AcqRel) != critical {
            self.changed.notify_waiters();
        }
    }

    /// Checks the free space periodically until `stop` is cancelled.
    pub async fn run(&self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => self.refresh(),
            }
        }
    }
}
