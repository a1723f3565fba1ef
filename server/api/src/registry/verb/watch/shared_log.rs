//! Lets many watches of one key range share the work for each event, and their writes for several events.
//!
//! Below [`MIN_WATCHES`], each watch of a range reads the store and sends each event at once. From then on, one task reads
//! the range into a log, and wakes the watches in rounds. The first event after a quiet period starts a round at once. The
//! next round waits for an interval that grows with the number of watches, so that each write carries several events.
//!
//! The log never waits for a watch. A watch that falls behind the log reads the store until it has caught up.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use trireme_model::kinds::Kind;
use trireme_raft::{Watch, WatchError};
use trireme_state::{RangeError, Revision};
use trireme_sync::lock;

use super::frame::Batch;
use crate::registry::Registry;
use crate::request::wake_queue::WakeQueue;

/// Number of watches from which a range has a log. The controllers of an ordinary cluster stay below it.
const MIN_WATCHES: u32 = 32;
/// A write to a socket takes tens of microseconds, so the rounds of a range take about a tenth of a core.
const INTERVAL_PER_WATCH: Duration = Duration::from_micros(500);
/// kube-proxy applies changes at most once per second, so it gains little from a shorter interval.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// Number of watches that are woken before the runtime serves other clients. Their writes take a few milliseconds.
const WATCHES_PER_TURN: u32 = 16;
/// Size limit of a log, in stored bytes. It equals that of the replica's event buffer, which all ranges share.
const MAX_LOG_BYTES: usize = 8 << 20;
/// How long a log keeps an event. A watch that keeps up needs it for one round.
const RETENTION: Duration = Duration::from_secs(10);
/// A batch takes no further revision once it has this many stored bytes. A stalled client holds one batch in memory.
const MAX_BATCH_BYTES: usize = 128 << 10;
const RESTART_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchedRange {
    pub kind: Kind,
    /// A CRD can replace a built-in kind, which `kind` alone does not show in comparisons.
    pub is_from_crd: bool,
    pub start: Bytes,
    /// Empty for the watch of a single key.
    pub end: Bytes,
}

impl WatchedRange {
    fn watch(&self, registry: &Registry, after: Revision) -> Result<Watch, RangeError> {
        let replica = registry.store.replica();
        replica.watch(self.start.clone(), self.end.clone(), after)
    }
}

/// The ranges that have open watches.
#[derive(Default)]
pub(crate) struct SharedLogs {
    ranges: Mutex<BTreeMap<WatchedRange, Entry>>,
}

#[derive(Default)]
struct Entry {
    log: Arc<Log>,
    /// Runs from the time that the range has [`MIN_WATCHES`] until it has none.
    task: Option<AbortOnDropHandle<()>>,
}

impl SharedLogs {
    fn join(&self, registry: &Arc<Registry>, range: &WatchedRange) -> Arc<Log> {
        let mut ranges = lock(&self.ranges);
        let entry = ranges.entry(range.clone()).or_default();
        let watches = entry.log.watches.fetch_add(1, Ordering::Relaxed) + 1;
        if watches >= MIN_WATCHES && entry.task.is_none() {
            let task = entry.log.clone().run(registry.clone(), range.clone());
            entry.task = Some(AbortOnDropHandle::new(tokio::spawn(task)));
        }
        entry.log.clone()
    }

    fn leave(&self, range: &WatchedRange, log: &Log) {
        let mut ranges = lock(&self.ranges);
        if log.watches.fetch_sub(1, Ordering::Relaxed) == 1 {
            ranges.remove(range);
        }
    }
}

#[derive(Default)]
struct Log {
    watches: AtomicU32,
    /// `None` while no task reads the range.
    recent: Mutex<Option<RecentEvents>>,
    /// Starts the next round.
    appended: Notify,
    waiting: WakeQueue,
}

impl Log {
    async fn run(self: Arc<Self>, registry: Arc<Registry>, range: WatchedRange) {
        loop {
            tokio::select! {
                biased;
                () = self.follow(&registry, &range) => {}
                () = self.run_rounds() => {}
            }
            // Each watch now reads the store itself, and ends if the cause concerns it too.
            *lock(&self.recent) = None;
            self.waiting.wake_all();
            sleep(RESTART_DELAY).await;
        }
    }

    /// Appends the range's events until the store's watch ends or the CRD is deleted.
    async fn follow(&self, registry: &Registry, range: &WatchedRange) {
        let revision = registry.store.revision();
        let Ok(mut watch) = range.watch(registry, revision) else {
            return;
        };
        *lock(&self.recent) = Some(RecentEvents::after(revision));

        while registry.current_kind(&range.kind).is_some()
            && let Some(Ok(stored)) = watch.next().await
        {
            let batch = Batch::share(registry, &range.kind, &stored);
            let has_events = !batch.events.is_empty();
            if let Some(recent) = lock(&self.recent).as_mut() {
                recent.append(batch, Instant::now());
            }
            if has_events {
                self.appended.notify_one();
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn run_rounds(&self) {
        loop {
            self.appended.notified().await;
            let watches = self.watches.load(Ordering::Relaxed);
            self.waiting.run_round(watches, WATCHES_PER_TURN).await;
            sleep(INTERVAL_PER_WATCH.saturating_mul(watches).min(MAX_INTERVAL)).await;
        }
    }

    /// Returns the events that follow revision `after`, or `None` if the log does not reach back that far.
    fn read(&self, after: Revision) -> Option<Batch> {
        lock(&self.recent).as_ref()?.read(after)
    }

    fn covers(&self, after: Revision) -> bool {
        let recent = lock(&self.recent);
        recent.as_ref().is_some_and(|recent| recent.since <= after)
    }

    /// Like [`read`](Self::read), but waits for a turn if there are no events.
    async fn next(&self, after: Revision) -> Option<Batch> {
        let unread = self.read(after)?;
        if !unread.events.is_empty() {
            return Some(unread);
        }
        let is_idle = || {
            self.read(after)
                .is_some_and(|unread| unread.events.is_empty())
        };
        self.waiting.wait_unless(|| !is_idle()).await;
        self.read(after)
    }
}

/// All events of a range after revision `since` and up to revision `through`.
struct RecentEvents {
    since: Revision,
    through: Revision,
    /// One batch for each revision with events, and the time at which it expires.
    batches: VecDeque<(Batch, Instant)>,
    bytes: usize,
}

impl RecentEvents {
    fn after(revision: Revision) -> RecentEvents {
        RecentEvents {
            since: revision,
            through: revision,
            batches: VecDeque::new(),
            bytes: 0,
        }
    }

    fn append(&mut self, batch: Batch, now: Instant) {
        self.through = batch.revision;
        if !batch.events.is_empty() {
            self.bytes += batch.bytes;
            self.batches.push_back((batch, now + RETENTION));
        }
        while let Some((oldest, expiry)) = self.batches.front()
            && (self.bytes > MAX_LOG_BYTES || *expiry <= now)
        {
            self.bytes -= oldest.bytes;
            self.since = oldest.revision;
            self.batches.pop_front();
        }
    }

    fn read(&self, after: Revision) -> Option<Batch> {
        if after < self.since {
            return None;
        }
        let position = self
            .batches
            .partition_point(|(batch, _)| batch.revision <= after);
        let mut unread = Batch::default();
        for (batch, _) in self.batches.range(position..) {
            if unread.bytes >= MAX_BATCH_BYTES {
                return Some(unread);
            }
            unread.extend(batch);
        }
        unread.revision = self.through.max(after);
        Some(unread)
    }
}

/// A watch of a key range, which uses the range's log if there is one.
pub(super) struct RangeWatch {
    registry: Arc<Registry>,
    range: WatchedRange,
    log: Arc<Log>,
    /// All events up to this revision have been delivered.
    after: Revision,
    /// A watch of the store, for as long as the log does not reach back to `after`.
    scan: Option<Watch>,
}

impl RangeWatch {
    pub fn open(
        registry: &Arc<Registry>,
        range: WatchedRange,
        after: Revision,
    ) -> Result<RangeWatch, RangeError> {
        // Starting the scan checks that `after` has not been compacted.
        let scan = range.watch(registry, after)?;
        Ok(RangeWatch {
            registry: registry.clone(),
            log: registry.shared_logs.join(registry, &range),
            range,
            after,
            scan: Some(scan),
        })
    }

    /// Like [`Watch::next`], but a batch may span several revisions. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Batch, WatchError>> {
        if self.log.covers(self.after) {
            self.scan = None;
        }
        let batch = match self.log.next(self.after).await {
            Some(batch) => {
                self.scan = None;
                Ok(batch)
            }
            None => self.scan().await?,
        };
        Some(batch.inspect(|batch| self.after = self.after.max(batch.revision)))
    }

    /// Returns the revision up to which all events have been delivered.
    pub fn revision(&mut self) -> Revision {
        if let Some(unread) = self.log.read(self.after)
            && unread.events.is_empty()
        {
            self.after = unread.revision;
            self.scan = None;
        }
        self.after
    }

    /// Reads the next revision from the store, and those that are ready behind it.
    async fn scan(&mut self) -> Option<Result<Batch, WatchError>> {
        let scan = match &mut self.scan {
            Some(scan) => scan,
            None => match self.range.watch(&self.registry, self.after) {
                Ok(scan) => self.scan.insert(scan),
                Err(error) => return Some(Err(error.into())),
            },
        };
        let share = |stored| Batch::share(&self.registry, &self.range.kind, &stored);
        let mut batch = match scan.next().await? {
            Ok(stored) => share(stored),
            Err(error) => return Some(Err(error)),
        };
        while batch.bytes < MAX_BATCH_BYTES
            && let Some(stored) = scan.next_fetched()
        {
            batch.extend(&share(stored));
        }
        Some(Ok(batch))
    }
}

impl Drop for RangeWatch {
    fn drop(&mut self) {
        self.registry.shared_logs.leave(&self.range, &self.log);
    }
}
