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

use crate::disk_space::{CRITICAL_BYTES, MIN_RECLAIM_BYTES, RECOVERY_PERIOD};
use crate::engine::{Column, Tuning};
use crate::member::ReplicaStatus;
use crate::replica::Core;
use crate::snapshot::retention::Retention;
use crate::state_machine::await_callback;
use crate::tuning::{CONSERVE_BYTES, Space};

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

impl Core {
    /// Reclaims disk space in the background. Runs until the replica stops.
    pub async fn reclaim_space(self: Arc<Self>, retention: Arc<Retention>) {
        let Some(bytes) = self.engine.state_bytes() else {
            return;
        };
        // The size of the history from before the start is unknown, so assume that it fills the store.
        let revision = self.applied.progress().revision;
        self.applied.history.add_initial(revision, bytes);
        self.stop
            .run_until_cancelled(self.run_passes(&retention))
            .await;
    }

    /// Returns the least amount of history that is worth reclaiming while space is short.
    pub fn min_reclaimable_bytes(&self) -> u64 {
        (self.store_bytes() / 128).clamp(MIN_URGENT_BYTES, MAX_URGENT_BYTES)
    }

    fn store_bytes(&self) -> u64 {
        self.engine.state_bytes().unwrap_or(0)
    }

    async fn run_passes(&self, retention: &Retention) {
        let mut last = LastPass {
            ended_at: Instant::now(),
            duration: Duration::ZERO,
            swept_bytes: 0,
            free_bytes: u64::MAX,
        };
        let mut busy_at = Instant::now();
        let mut appended_at_window_start = 0;
        let mut window_start = Instant::now();
        let mut short_at: Option<Instant> = None;
        let mut tuning = Tuning::Normal;
        loop {
            let was_short = short_at.is_some_and(|at| at.elapsed() < RECOVERY_PERIOD);
            tokio::select! {
                () = tokio::time::sleep(if was_short { URGENT_CHECK_INTERVAL } else { CHECK_INTERVAL }) => {}
                () = self.space.wait_until_low(), if !was_short => {}
            }

            let is_short = self.space.low() || self.quota.is_exceeded();
            short_at = is_short.then(Instant::now).or(short_at);
            let appended = self.log.size_and_purge_index().0;
            if appended.abs_diff(appended_at_window_start) >= QUIET_BYTES {
                busy_at = Instant::now();
            }
            if busy_at > window_start || window_start.elapsed() >= QUIET_PERIOD {
                (window_start, appended_at_window_start) = (Instant::now(), appended);
            }

            let free = self.space.free_bytes();
            if free < MIN_RECLAIM_BYTES {
                continue;
            }
            let is_conserving = tuning == Tuning::ConserveSpace;
            let wanted = tuning.next(&Space {
                store_bytes: self.store_bytes(),
                free_bytes: free,
                quota_bytes: self.timing.quota_bytes,
                is_short,
            });
            let conserve = wanted == Tuning::ConserveSpace;

            // Repeat the setting when space becomes short, because installing a snapshot resets it.
            let is_outdated = wanted != tuning || (conserve && is_short && !was_short);
            if is_outdated && self.has_room_to_work().await {
                tuning = wanted;
                let setting = await_callback(|done| self.engine.tune(tuning, done));
                if let Err(error) = setting.await {
                    tracing::warn!(%error, "failed to change the size of the store's compactions");
                }
            }

            let mut history = self.applied.history.totals();
            history.swept_bytes += self.etcd.state().freed_bytes;
            let swept = history.swept_bytes - last.swept_bytes;
            let (compact_state, trim_log) = if is_short || was_short {
                let is_due = swept >= self.min_reclaimable_bytes()
                    || (self.space.low()
                        && last.free_bytes.saturating_sub(free) >= MAX_URGENT_BYTES)
                    || (is_short && (!was_short || last.ended_at.elapsed() >= RECOVERY_PERIOD));
                (is_due, is_due)
            } else if retention.is_retaining() {
                // A pass rewrites the files of the snapshot, so an interrupted transfer could not be resumed.
                (false, false)
            } else if busy_at.elapsed() >= QUIET_PERIOD
                && last.ended_at.elapsed() >= PAUSE_FACTOR * last.duration
            {
                // Each swept value was stored twice: as the current value, and then in the history. If much of the
                // store is history, wait until that has been deleted too.
                let store = self.store_bytes();
                let is_due = 2 * swept >= MIN_ROUTINE_BYTES.max(store / 2)
                    && history.retained_bytes <= MIN_ROUTINE_BYTES.max(store / 4);
                let log_limit = MIN_ROUTINE_BYTES.max(2 * store);
                (is_due, self.purge_target(log_limit).is_some())
            } else {
                (false, false)
            };
            if !(compact_state || trim_log) || !self.has_room_to_work().await {
                continue;
            }

            let start = Instant::now();
            if let Err(error) = self.run_pass(compact_state, is_conserving).await {
                tracing::warn!(%error, "failed to reclaim disk space");
            }
            last = LastPass {
                ended_at: Instant::now(),
                duration: start.elapsed(),
                swept_bytes: if compact_state {
                    history.swept_bytes
                } else {
                    last.swept_bytes
                },
                free_bytes: self.space.measure(),
            };
        }
    }

    /// Returns false if the disk is full, or if another program is about to fill it. A write that fails for lack of space
    /// would stop the replica.
    async fn has_room_to_work(&self) -> bool {
        let before = self.space.measure();
        tokio::time::sleep(URGENT_CHECK_INTERVAL).await;
        let after = self.space.measure();
        after >= MIN_RECLAIM_BYTES + FILL_FORECAST_INTERVALS * before.saturating_sub(after)
    }

    async fn run_pass(&self, compact_state: bool, is_conserving: bool) -> io::Result<()> {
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
        if compact_state {
            self.compact_files(Column::State, is_conserving).await?;
        }
        Ok(())
    }

    /// Returns the index up to which the log can be purged to approach `limit` bytes. The leader keeps the entries that
    /// a responsive follower still needs, because a follower with a full disk has no room for a snapshot.
    fn purge_target(&self, limit: u64) -> Option<u64> {
        let excess = self.log.excess(limit)?;
        let status = self.status();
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
        let trigger = self.raft.trigger();
        if self.status().snapshot_index < index {
            trigger.snapshot().await.map_err(io::Error::other)?;
            self.wait_for_status(|it| it.snapshot_index >= index).await;
        }
        let before = self.log.purged();
        trigger.purge_log(index).await.map_err(io::Error::other)?;
        self.wait_for_status(|it| it.purged_index >= index).await;
        // The log store does not wait for a purge to be written. An empty batch completes after all earlier batches.
        await_callback(|done| self.engine.persist(Vec::new(), done)).await?;
        Ok(self.log.purged() > before)
    }

    async fn wait_for_status(&self, condition: impl Fn(&ReplicaStatus) -> bool) {
        let deadline = Instant::now() + RAFT_TIMEOUT;
        while !condition(&self.status()) && Instant::now() < deadline {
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
                (released_at, free_when_released) = (Instant::now(), self.space.measure());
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
