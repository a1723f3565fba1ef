//! Log retention during snapshot transfers.
//!
//! A follower that installs a snapshot then needs the entries that follow it. If the leader had purged them, the follower
//! would need another snapshot, and under continuous writes it might never catch up. openraft purges only entries that
//! its newest snapshot covers, so the leader retains the entries by deferring new snapshots. This also keeps the
//! checkpoint unchanged, so that an interrupted transfer can be resumed.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;
use trireme_sync::lock;

use crate::storage::engine::{Engine, await_callback};
use crate::storage::snapshot::Snapshot;

/// The log may grow by this multiple of its usual size limit while entries are retained, or by the size of the snapshot
/// if that is larger. Beyond that, sending another snapshot is cheaper than sending the entries.
const GROWTH_FACTOR: u64 = 8;

/// Decides when a new snapshot may be built, based on the followers that depend on the current snapshot.
pub struct Retention {
    /// The usual size limit of the log.
    log_bytes: u64,
    state: Mutex<State>,
    /// Locked while a checkpoint is being created.
    building: Arc<tokio::sync::Mutex<()>>,
    changed: Notify,
    scrub_requested: Notify,
}

#[derive(Default)]
struct State {
    followers: BTreeMap<u64, Follower>,
    /// The total number of bytes that had been appended to the log when the last snapshot was built.
    appended_at_snapshot: u64,
    /// True if a snapshot was deferred and has not been built since.
    is_deferred: bool,
}

/// A follower that is receiving the current snapshot, or the entries that follow it.
pub struct Follower {
    snapshot_bytes: u64,
    /// Can be upgraded while the transfer is running.
    transfer: Weak<()>,
    matched: Option<u64>,
    /// The leader's last log index at the previous check. The follower has caught up once it has that entry.
    goal: Option<u64>,
    last_progress: Instant,
}

impl Follower {
    /// Records the follower's match index and the leader's last log index. Returns false if the follower has caught up,
    /// or has made no progress for `idle_timeout`.
    pub fn record_progress(
        &mut self,
        matched: Option<u64>,
        last_log_index: Option<u64>,
        idle_timeout: Duration,
    ) -> bool {
        if self.transfer.strong_count() > 0 || matched != self.matched {
            self.last_progress = Instant::now();
        }
        let has_caught_up = self.goal.is_some() && matched >= self.goal;
        self.matched = matched;
        self.goal = last_log_index;
        !has_caught_up && self.last_progress.elapsed() < idle_timeout
    }
}

/// Marks a transfer as running until it is dropped.
pub struct RunningTransfer {
    _alive: Arc<()>,
}

impl Retention {
    pub fn new(log_bytes: u64) -> Retention {
        Retention {
            log_bytes,
            state: Mutex::default(),
            building: Arc::default(),
            changed: Notify::new(),
            scrub_requested: Notify::new(),
        }
    }

    /// Returns a guard to hold while building a snapshot, or `None` if the snapshot must be deferred. `appended` is the
    /// total number of bytes ever appended to the log.
    pub fn begin_build(&self, appended: u64) -> Option<OwnedMutexGuard<()>> {
        let mut state = lock(&self.state);
        let growth = appended.saturating_sub(state.appended_at_snapshot);
        state.followers.retain(|server, follower| {
            let limit = self.log_bytes.saturating_mul(GROWTH_FACTOR);
            let limit = limit.max(follower.snapshot_bytes);
            if growth >= limit {
                tracing::warn!(
                    server,
                    limit_mib = limit >> 20,
                    "the Raft log has outgrown its limit during a snapshot transfer, so the server may need another \
                     snapshot; check the server's disk and network"
                );
            }
            growth < limit
        });
        let guard = self.building.clone().try_lock_owned().ok();
        let guard = guard.filter(|_| state.followers.is_empty());
        state.is_deferred = guard.is_none();
        match guard {
            Some(_) => state.appended_at_snapshot = appended,
            None => self.changed.notify_one(),
        }
        guard
    }

    /// Retains the entries after `snapshot` until `server` has caught up. Returns `None` if a newer snapshot has replaced
    /// `snapshot`, because those entries may then already be purged.
    pub async fn retain(
        &self,
        server: u64,
        snapshot: &Snapshot,
        snapshot_bytes: u64,
        engine: &dyn Engine,
    ) -> Option<RunningTransfer> {
        let _building = self.building.lock().await;
        if !Arc::ptr_eq(&engine.current_checkpoint()?, &snapshot.snapshot) {
            return None;
        }
        let alive = Arc::new(());
        let follower = Follower {
            snapshot_bytes,
            transfer: Arc::downgrade(&alive),
            matched: None,
            goal: None,
            last_progress: Instant::now(),
        };
        lock(&self.state).followers.insert(server, follower);
        self.changed.notify_one();
        Some(RunningTransfer { _alive: alive })
    }

    /// Returns true while a follower depends on the current snapshot.
    pub fn is_retaining(&self) -> bool {
        !lock(&self.state).followers.is_empty()
    }

    /// Waits until entries are retained for another follower, or a snapshot is deferred.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns true if a snapshot was deferred and has not been built since.
    pub fn is_snapshot_deferred(&self) -> bool {
        lock(&self.state).is_deferred
    }

    /// Stops retaining entries for the followers for which `is_catching_up` returns false, or for all followers if disk
    /// space is short. Returns true if entries are still retained.
    pub fn review_followers(
        &self,
        is_short_of_space: bool,
        mut is_catching_up: impl FnMut(u64, &mut Follower) -> bool,
    ) -> bool {
        let followers = &mut lock(&self.state).followers;
        if !followers.is_empty() && is_short_of_space {
            tracing::warn!(
                "too little free disk space to retain the Raft log during a snapshot transfer, so the receiving server \
                 may need another snapshot"
            );
            followers.clear();
        }
        followers.retain(|server, follower| is_catching_up(*server, follower));
        !followers.is_empty()
    }

    /// Stops retaining entries for `server`.
    pub fn release(&self, server: u64) {
        lock(&self.state).followers.remove(&server);
    }

    /// Replaces the checkpoint of `snapshot` with a new checkpoint, unless it has already been replaced.
    pub async fn rebuild(&self, snapshot: &Snapshot, engine: &dyn Engine) -> io::Result<()> {
        let _building = self.building.lock().await;
        let current = engine.current_checkpoint();
        if current.is_some_and(|current| Arc::ptr_eq(&current, &snapshot.snapshot)) {
            await_callback(|done| engine.checkpoint(done)).await?;
        }
        Ok(())
    }

    /// Requests an immediate scrub of this server's store.
    pub fn request_scrub(&self) {
        self.scrub_requested.notify_one();
    }

    /// Waits for a call of [`request_scrub`](Self::request_scrub).
    pub async fn scrub_requested(&self) {
        self.scrub_requested.notified().await;
    }
}
