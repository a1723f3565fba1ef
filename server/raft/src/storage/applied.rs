//! Tracks how far a Raft replica's state machine has applied the log, and buffers the most recent key-value events for
//! watchers.

pub mod history_size;
pub mod read_cache;
pub mod watcher_index;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::Notify;
use trireme_state::{ClusterVersion, Event, Meta, Revision, in_range};
use trireme_sync::lock;

use crate::storage::applied::history_size::HistorySize;
use crate::storage::applied::read_cache::ReadCache;
use crate::storage::applied::watcher_index::{Watcher, WatcherIndex};
use crate::storage::key_space::KeySpace;

/// Size limit of the in-memory event buffer. A watcher that is further behind reads from the store.
const MAX_BUFFERED_BYTES: usize = 8 << 20;
/// Limit on the number of buffered revisions. The byte limit alone is not enough, because small events use more memory
/// than their payload size suggests.
const MAX_BUFFERED_REVISIONS: usize = 8192;
/// Limit on the revisions that [`Applied::is_unchanged`] examines while it blocks the state machine.
const MAX_EXAMINED_REVISIONS: u64 = 1024;

/// Position of the state machine in the log and in the revision history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub index: u64,
    pub revision: Revision,
    pub compacted: Revision,
    /// The finalized cluster version, which determines the commands that may appear in the Raft log.
    pub cluster_version: ClusterVersion,
}

impl Progress {
    fn new(index: u64, meta: Meta) -> Progress {
        Progress {
            index,
            revision: meta.revision,
            compacted: meta.compacted,
            cluster_version: meta.cluster_version,
        }
    }
}

/// All events of one revision, shared between watchers.
pub struct RevisionEvents {
    pub revision: Revision,
    pub events: Vec<Arc<Event>>,
    bytes: usize,
}

/// Estimates the memory of a buffered event.
pub fn event_bytes(event: &Event) -> usize {
    2 * event.kv.key.len()
        + event.kv.value.len()
        + event.previous.as_ref().map_or(0, |kv| kv.value.len())
        + 128
}

impl RevisionEvents {
    /// Groups ordered events by their revisions.
    pub fn group(events: Vec<Event>) -> impl Iterator<Item = RevisionEvents> {
        let mut all = events.into_iter().peekable();
        std::iter::from_fn(move || {
            let revision = all.peek()?.kv.mod_revision;
            let events: Vec<_> =
                std::iter::from_fn(|| all.next_if(|event| event.kv.mod_revision == revision))
                    .map(Arc::new)
                    .collect();
            Some(RevisionEvents {
                revision,
                bytes: events.iter().map(|event| event_bytes(event)).sum(),
                events,
            })
        })
    }
}

/// Apply progress and recent events. Only the state machine writes them; any task may read them.
pub struct Applied {
    pub space: KeySpace,
    progress: tokio::sync::watch::Sender<Progress>,
    recent: Mutex<EventBuffer>,
    pub read_cache: ReadCache,
    pub history: HistorySize,
}

#[derive(Default)]
struct EventBuffer {
    revisions: VecDeque<Arc<RevisionEvents>>,
    bytes: usize,
    /// The revision after which the event buffer is complete. Events at or before this revision must be read from the
    /// store.
    since: Revision,
    newest: Revision,
    watchers: WatcherIndex,
    closed: bool,
}

/// Result of polling the event buffer for a watcher.
pub enum BufferPoll {
    /// The buffered revisions that have events in the watcher's key range. No such event up to revision `through` is
    /// missing from the list.
    Ready {
        revisions: Vec<Arc<RevisionEvents>>,
        through: Revision,
    },
    /// The events that the watcher needs have been evicted from the buffer. It needs none up to revision `after`.
    Behind {
        after: Revision,
    },
    Closed,
}

impl Applied {
    pub fn new(space: KeySpace, index: u64, meta: Meta) -> Applied {
        let recent = EventBuffer {
            since: meta.revision,
            newest: meta.revision,
            ..EventBuffer::default()
        };
        Applied {
            progress: tokio::sync::watch::Sender::new(Progress::new(index, meta)),
            recent: Mutex::new(recent),
            space,
            read_cache: ReadCache::default(),
            history: HistorySize::default(),
        }
    }

    pub fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// Returns the finalized cluster version, as of the last applied entry.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.progress().cluster_version
    }

    pub fn subscribe(&self) -> tokio::sync::watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// Called after a write to the store. Publishes the new apply progress and the write's events in revision order,
    /// and wakes the watchers whose key range matches.
    pub fn publish(&self, index: u64, meta: Meta, revision_events: Vec<RevisionEvents>) {
        if self.space == KeySpace::Cluster {
            self.history.record(meta, &revision_events);
        }
        {
            let mut recent = lock(&self.recent);
            for revision_events in revision_events {
                for event in &revision_events.events {
                    for watcher in recent.watchers.matching(&event.kv.key) {
                        watcher.notify(revision_events.revision..=revision_events.revision);
                    }
                }
                recent.bytes += revision_events.bytes;
                recent.revisions.push_back(Arc::new(revision_events));
            }
            recent.newest = meta.revision;
            while recent.bytes > MAX_BUFFERED_BYTES
                || recent.revisions.len() > MAX_BUFFERED_REVISIONS
            {
                let Some(oldest) = recent.revisions.pop_front() else {
                    break;
                };
                recent.bytes -= oldest.bytes;
                recent.since = oldest.revision;
            }
        }
        self.progress.send_replace(Progress::new(index, meta));
    }

    /// Clears the buffer of watch events after a Raft snapshot has been installed, because the events between the old
    /// state and the snapshot are unknown. Also wakes all watchers.
    pub fn replace(&self, index: u64, meta: Meta) {
        {
            let mut recent = lock(&self.recent);
            recent.revisions.clear();
            recent.bytes = 0;
            recent.since = meta.revision;
            let missed = std::mem::replace(&mut recent.newest, meta.revision) + 1;
            for watcher in recent.watchers.all() {
                watcher.notify(missed..=meta.revision);
            }
        }
        self.progress.send_replace(Progress::new(index, meta));
    }

    pub fn register(&self, start: Bytes, end: Bytes) -> (u64, Arc<Watcher>) {
        let mut recent = lock(&self.recent);
        let watcher = Arc::new(Watcher {
            start,
            end,
            wake: Notify::new(),
            // Start at revision 0, because any revision that is already in the buffer may contain events for the new
            // watcher.
            first_match: AtomicU64::new(0),
            last_match: AtomicU64::new(recent.newest),
        });
        let id = recent.watchers.insert(watcher.clone());
        (id, watcher)
    }

    pub fn unregister(&self, id: u64, watcher: &Watcher) {
        lock(&self.recent).watchers.remove(id, watcher);
    }

    pub fn watchers(&self) -> usize {
        lock(&self.recent).watchers.all().count()
    }

    /// Marks the buffer as closed and wakes all watchers so that they terminate.
    pub fn close(&self) {
        let mut recent = lock(&self.recent);
        recent.closed = true;
        for watcher in recent.watchers.all() {
            watcher.wake.notify_one();
        }
    }

    /// Returns the events of a revision if they are still buffered.
    pub fn buffered(&self, revision: Revision) -> Option<Arc<RevisionEvents>> {
        let revisions = &lock(&self.recent).revisions;
        let position = revisions.binary_search_by_key(&revision, |buffered| buffered.revision);
        revisions.get(position.ok()?).cloned()
    }

    /// Returns true if the buffered events prove that `keys` have the same content at both revisions.
    pub fn is_unchanged(&self, keys: &Range<Bytes>, older: Revision, newer: Revision) -> bool {
        let recent = lock(&self.recent);
        let is_buffered = recent.since <= older && newer <= recent.newest;
        if !is_buffered || recent.newest.saturating_sub(older) > MAX_EXAMINED_REVISIONS {
            return false;
        }
        recent
            .revisions
            .iter()
            .rev()
            .skip_while(|buffered| buffered.revision > newer)
            .take_while(|buffered| buffered.revision > older)
            .flat_map(|buffered| &buffered.events)
            .all(|event| !keys.contains(&event.kv.key))
    }

    /// Returns up to `limit` revisions after `after` that have events in the watcher's key range.
    pub fn poll_events(&self, watcher: &Watcher, after: Revision, limit: usize) -> BufferPoll {
        let recent = lock(&self.recent);
        if recent.closed {
            return BufferPoll::Closed;
        }
        let newest = recent.newest;
        let first_match = watcher.first_match.swap(u64::MAX, Ordering::AcqRel);
        let last_match = watcher.last_match.load(Ordering::Acquire);
        if after >= last_match.min(newest) || first_match == u64::MAX {
            // A watcher may start at a revision that this replica has not reached yet.
            return BufferPoll::Ready {
                revisions: Vec::new(),
                through: after.max(newest),
            };
        }

        let from = after.max(first_match.saturating_sub(1));
        if from < recent.since {
            watcher.first_match.fetch_min(first_match, Ordering::AcqRel);
            return BufferPoll::Behind { after: from };
        }

        let skip = recent
            .revisions
            .partition_point(|revision_events| revision_events.revision <= from);
        let mut found = Vec::new();
        for revision_events in recent.revisions.iter().skip(skip) {
            let matches = revision_events
                .events
                .iter()
                .any(|event| in_range(&event.kv.key, &watcher.start, &watcher.end));
            if !matches {
                continue;
            }
            if found.len() == limit {
                watcher
                    .first_match
                    .fetch_min(revision_events.revision, Ordering::AcqRel);
                return BufferPoll::Ready {
                    revisions: found,
                    through: revision_events.revision - 1,
                };
            }
            found.push(revision_events.clone());
        }

        BufferPoll::Ready {
            revisions: found,
            through: newest,
        }
    }
}
