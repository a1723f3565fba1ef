//! Space reclamation: each replica frees the disk space that its store no longer needs.
//!
//! Three things hold that space: SST files with deleted values, the retained Raft log, and the current checkpoint, whose
//! hard links keep replaced SST files on disk. Heavy writes renew all three, so a replica reclaims space only when there
//! are few writes, or when it is short of space. The storage engine does the work on its own thread.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::capacity::quota::Quota;
use crate::capacity::tuning::{CONSERVE_BYTES, Space};
use crate::consensus::node::RaftNode;
use crate::consensus::status::StatusReporter;
use crate::storage::applied::Applied;
use crate::storage::applied::history_size::HistoryTotals;
use crate::storage::disk_space::{CRITICAL_BYTES, DiskMonitor, MIN_RECLAIM_BYTES, RECOVERY_PERIOD};
use crate::storage::engine::{Column, Engine, Tuning, await_callback};
use crate::storage::etcd_feed::EtcdFeed;
use crate::storage::log::LogStore;
use crate::storage::retention::Retention;
use crate::types::status::ReplicaStatus;

/// Interval between checks whether there is space to reclaim, normally and while the replica is short of space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const URGENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A pass starts only if the disk, filling at its current rate, still has room after this many `URGENT_CHECK_INTERVAL`s.
const FILL_FORECAST_INTERVALS: u64 = 10;
/// Space is reclaimed routinely only after the log has grown by less than `QUIET_BYTES` in `QUIET_PERIOD`.
const QUIET_BYTES: u64 = 4 << 20;
const QUIET_PERIOD: Duration = Duration::from_secs(4);
/// The pause after a routine pass, as a multiple of its duration. It limits passes to a tenth of one CPU.
const PAUSE_FACTOR: u32 = 10;
/// A routine pass is not worth its cost for less deleted data than this.
const MIN_ROUTINE_BYTES: u64 = 16 << 20;
/// The size of the log that is always retained, so that a follower that lags slightly needs no snapshot.
const MIN_LOG_BYTES: u64 = 4 << 20;
/// While space is short, this much deleted data is worth a pass. The value grows with the store, within these bounds.
const MIN_URGENT_BYTES: u64 = 256 << 10;
const MAX_URGENT_BYTES: u64 = 4 << 20;
/// The size of the files that one step of a pass compacts, normally and when little space is free. A step delays
/// snapshots and shutdown, and needs free space for its output.
const STEP_BYTES: u64 = 64 << 20;
const SMALL_STEP_BYTES: u64 = 8 << 20;
/// When little space is free, a pass replaces the checkpoint at least this often, which releases the compacted files.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// How long a pass waits for Raft to take a snapshot or to purge the log, and how often it checks.
const RAFT_TIMEOUT: Duration = Duration::from_secs(2);
const RAFT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state of the store at the last pass, from which the need for the next pass is estimated.
struct LastPass {
    ended_at: Instant,
    duration: Duration,
    swept_bytes: u64,
    free_bytes: u64,
}

/// The data that a pass reclaims.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Log,
    LogAndState,
}

/// The state of the disk and the quota at one check.
#[derive(Clone, Copy)]
struct Pressure {
    free_bytes: u64,
    /// True if the disk is full or the quota is exceeded.
    is_short: bool,
    /// True if an earlier check within the [`RECOVERY_PERIOD`] found a shortage.
    was_short: bool,
}

impl Pressure {
    fn is_new_shortage(self) -> bool {
        self.is_short && !self.was_short
    }
}

/// Detects periods with few writes, from the growth of the log.
struct WriteActivity {
    /// The end of the last burst, or the start of the server.
    busy_at: Instant,
    has_had_burst: bool,
    window_start: Instant,
    appended_at_window_start: u64,
}

impl WriteActivity {
    fn new() -> WriteActivity {
        WriteActivity {
            busy_at: Instant::now(),
            has_had_burst: false,
            window_start: Instant::now(),
            appended_at_window_start: 0,
        }
    }

    /// Records the total number of bytes that have been appended to the log.
    fn record(&mut self, appended: u64) {
        if appended.abs_diff(self.appended_at_window_start) >= QUIET_BYTES {
            self.busy_at = Instant::now();
            self.has_had_burst = true;
        }
        if self.busy_at > self.window_start || self.window_start.elapsed() >= QUIET_PERIOD {
            self.window_start = Instant::now();
            self.appended_at_window_start = appended;
        }
    }

    fn is_quiet(&self) -> bool {
        self.busy_at.elapsed() >= QUIET_PERIOD
    }

    fn is_bursting(&self) -> bool {
        self.has_had_burst && !self.is_quiet()
    }
}

/// Returns the least amount of history that is worth reclaiming while space is short.
pub fn min_reclaimable_bytes(engine: &dyn Engine) -> u64 {
    let store_bytes = engine.state_bytes().unwrap_or(0);
    (store_bytes / 128).clamp(MIN_URGENT_BYTES, MAX_URGENT_BYTES)
}

/// The task that reclaims disk space.
pub struct Reclaimer {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    log: LogStore,
    applied: Arc<Applied>,
    etcd: Arc<EtcdFeed>,
    retention: Arc<Retention>,
    space: Arc<DiskMonitor>,
    quota: Arc<Quota>,
    status: Arc<StatusReporter>,
}

impl Reclaimer {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        log: &LogStore,
        applied: &Arc<Applied>,
        etcd: &Arc<EtcdFeed>,
        retention: &Arc<Retention>,
        space: &Arc<DiskMonitor>,
        quota: &Arc<Quota>,
        status: &Arc<StatusReporter>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            log: log.clone(),
            applied: applied.clone(),
            etcd: etcd.clone(),
            retention: retention.clone(),
            space: space.clone(),
            quota: quota.clone(),
            status: status.clone(),
        }
    }

    /// Reclaims disk space in the background. Runs until the replica stops.
    pub async fn run(self) {
        let Some(bytes) = self.engine.state_bytes() else {
            return;
        };
        // The size of the history from before the start is unknown, so assume that it fills the store.
        let revision = self.applied.progress().revision;
        self.applied.history.add_initial(revision, bytes);
        self.node.stop.run_until_cancelled(self.run_passes()).await;
    }

    fn store_bytes(&self) -> u64 {
        self.engine.state_bytes().unwrap_or(0)
    }

    async fn run_passes(&self) {
        let mut last = LastPass {
            ended_at: Instant::now(),
            duration: Duration::ZERO,
            swept_bytes: 0,
            free_bytes: u64::MAX,
        };
        let mut writes = WriteActivity::new();
        let mut short_at: Option<Instant> = None;
        let mut tuning = Tuning::Normal;
        loop {
            let was_short = short_at.is_some_and(|at| at.elapsed() < RECOVERY_PERIOD);
            let interval = if was_short {
                URGENT_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                () = self.space.wait_until_low(), if !was_short => {}
            }

            let is_short = self.space.low() || self.quota.is_exceeded();
            short_at = is_short.then(Instant::now).or(short_at);
            writes.record(self.log.appended_bytes());
            let free_bytes = self.space.free_bytes();
            if free_bytes < MIN_RECLAIM_BYTES {
                continue;
            }

            let pressure = Pressure {
                free_bytes,
                is_short,
                was_short,
            };
            let is_conserving = tuning == Tuning::ConserveSpace;
            tuning = self.update_tuning(tuning, pressure, &writes).await;

            let mut history = self.applied.history.totals();
            history.swept_bytes += self.etcd.state().freed_bytes;
            let Some(pass) = self.due_pass(pressure, &history, &writes, &last) else {
                continue;
            };
            if !self.has_room_to_work().await {
                continue;
            }

            let start = Instant::now();
            if let Err(error) = self.run_pass(pass, is_conserving).await {
                tracing::warn!(%error, "failed to reclaim disk space");
            }
            last = LastPass {
                ended_at: Instant::now(),
                duration: start.elapsed(),
                swept_bytes: match pass {
                    Pass::LogAndState => history.swept_bytes,
                    Pass::Log => last.swept_bytes,
                },
                free_bytes: self.space.measure(),
            };
        }
    }

    /// Adapts the storage engine's tuning to the free space and the load, and returns the tuning that then applies.
    async fn update_tuning(
        &self,
        current: Tuning,
        pressure: Pressure,
        writes: &WriteActivity,
    ) -> Tuning {
        let wanted = current.next(&Space {
            store_bytes: self.store_bytes(),
            free_bytes: pressure.free_bytes,
            quota_bytes: self.node.timing.quota_bytes,
            is_short: pressure.is_short,
            is_bursting: writes.is_bursting(),
        });

        // Repeat the setting when space becomes short, because installing a snapshot resets it.
        let is_outdated =
            wanted != current || (wanted == Tuning::ConserveSpace && pressure.is_new_shortage());
        if !is_outdated || !self.has_room_to_work().await {
            return current;
        }

        if let Err(error) = await_callback(|done| self.engine.tune(wanted, done)).await {
            tracing::warn!(%error, "failed to change the size of the store's compactions");
        }
        wanted
    }

    /// Returns the pass that is due, if any.
    fn due_pass(
        &self,
        pressure: Pressure,
        history: &HistoryTotals,
        writes: &WriteActivity,
        last: &LastPass,
    ) -> Option<Pass> {
        let swept_bytes = history.swept_bytes - last.swept_bytes;
        if pressure.is_short || pressure.was_short {
            return self
                .is_urgent_pass_due(pressure, swept_bytes, last)
                .then_some(Pass::LogAndState);
        }

        // A pass rewrites the files of the snapshot, so an interrupted transfer could not be resumed.
        if self.retention.is_retaining() {
            return None;
        }
        if !writes.is_quiet() || last.ended_at.elapsed() < PAUSE_FACTOR * last.duration {
            return None;
        }

        // Each swept value was stored twice: as the current value, and then in the history. If much of the store is
        // history, wait until that has been deleted too.
        let store_bytes = self.store_bytes();
        let is_state_due = 2 * swept_bytes >= MIN_ROUTINE_BYTES.max(store_bytes / 2)
            && history.retained_bytes <= MIN_ROUTINE_BYTES.max(store_bytes / 4);
        let log_limit = MIN_ROUTINE_BYTES.max(2 * store_bytes);
        let is_log_due = self.purge_target(log_limit).is_some();
        if is_state_due {
            Some(Pass::LogAndState)
        } else {
            is_log_due.then_some(Pass::Log)
        }
    }

    /// Returns true if a pass is due during or shortly after a shortage. `swept_bytes` is the size of the history that
    /// has been deleted since the last pass.
    fn is_urgent_pass_due(&self, pressure: Pressure, swept_bytes: u64, last: &LastPass) -> bool {
        let used_bytes = last.free_bytes.saturating_sub(pressure.free_bytes);
        swept_bytes >= min_reclaimable_bytes(&*self.engine)
            || (self.space.low() && used_bytes >= MAX_URGENT_BYTES)
            || pressure.is_new_shortage()
            || (pressure.is_short && last.ended_at.elapsed() >= RECOVERY_PERIOD)
    }

    /// Returns false if the disk is full, or if another program is about to fill it. A write that fails for lack of space
    /// would stop the replica.
    async fn has_room_to_work(&self) -> bool {
        let before = self.space.measure();
        tokio::time::sleep(URGENT_CHECK_INTERVAL).await;
        let after = self.space.measure();
        after >= MIN_RECLAIM_BYTES + FILL_FORECAST_INTERVALS * before.saturating_sub(after)
    }

    async fn run_pass(&self, pass: Pass, is_conserving: bool) -> io::Result<()> {
        if is_conserving {
            self.replace_checkpoint().await?;
        }
        // A follower catches up faster from a snapshot than from a log that is larger than the store.
        let log_limit = match self.space.low() {
            true => MIN_LOG_BYTES,
            false => MIN_LOG_BYTES.max(self.store_bytes()),
        };
        if self.purge_log_to(log_limit).await? {
            self.compact_files(Column::Log, is_conserving).await?;
        }
        if pass == Pass::LogAndState {
            self.compact_files(Column::State, is_conserving).await?;
        }
        Ok(())
    }

    /// Returns the index up to which the log can be purged to approach `limit` bytes. The leader keeps the entries that
    /// a responsive follower still needs, because a follower with a full disk has no room for a snapshot.
    fn purge_target(&self, limit: u64) -> Option<u64> {
        let excess = self.log.excess(limit)?;
        let status = self.status.current();
        let needed = status.matched.iter();
        let needed = needed.filter(|(id, _)| !status.unresponsive.contains(id));
        let index = needed.fold(excess.min(status.applied_index), |index, (_, matched)| {
            index.min(*matched)
        });
        (index > status.purged_index).then_some(index)
    }

    /// Purges the log down to about `limit` bytes. Returns true if any entries were purged.
    async fn purge_log_to(&self, limit: u64) -> io::Result<bool> {
        let Some(index) = self.purge_target(limit) else {
            return Ok(false);
        };
        let trigger = self.node.raft.trigger();
        if self.status.current().snapshot_index < index {
            trigger.snapshot().await.map_err(io::Error::other)?;
            self.wait_for_status(|status| status.snapshot_index >= index)
                .await;
        }

        let before = self.log.purged();
        trigger.purge_log(index).await.map_err(io::Error::other)?;
        self.wait_for_status(|status| status.purged_index >= index)
            .await;
        // The log store does not wait for a purge to be written. An empty batch completes after all earlier batches.
        await_callback(|done| self.engine.persist(Vec::new(), done)).await?;
        Ok(self.log.purged() > before)
    }

    async fn wait_for_status(&self, condition: impl Fn(&ReplicaStatus) -> bool) {
        let deadline = Instant::now() + RAFT_TIMEOUT;
        while !condition(&self.status.current()) && Instant::now() < deadline {
            tokio::time::sleep(RAFT_POLL_INTERVAL).await;
        }
    }

    /// Compacts the files of a column in steps, and releases the replaced files.
    async fn compact_files(&self, column: Column, is_conserving: bool) -> io::Result<()> {
        let step_bytes = if is_conserving {
            SMALL_STEP_BYTES
        } else {
            STEP_BYTES
        };
        // Compacting the purged log writes almost nothing, whereas compacting the state rewrites the live values.
        let required_bytes = match column {
            Column::Log => MIN_RECLAIM_BYTES,
            Column::Meta | Column::State => CRITICAL_BYTES,
        };

        let mut released_at = Instant::now();
        let mut free_when_released = self.space.measure();
        let mut next = Some(Bytes::new());
        while let Some(start) = next.filter(|_| self.space.measure() >= required_bytes) {
            next =
                await_callback(|done| self.engine.compact(column, start, step_bytes, done)).await?;
            let free = self.space.measure();
            let used = free_when_released.saturating_sub(free);
            if free < 2 * CONSERVE_BYTES
                && (used >= SMALL_STEP_BYTES || released_at.elapsed() >= CHECKPOINT_INTERVAL)
            {
                self.replace_checkpoint().await?;
                released_at = Instant::now();
                free_when_released = self.space.measure();
            }
        }
        self.replace_checkpoint().await
    }

    /// Replaces the current checkpoint, which releases the files that only the old checkpoint links to. Raft accepts a
    /// snapshot that is newer than the last one it has requested.
    async fn replace_checkpoint(&self) -> io::Result<()> {
        if self.engine.current_checkpoint().is_some() {
            await_callback(|done| self.engine.checkpoint(done)).await?;
        }
        Ok(())
    }
}
