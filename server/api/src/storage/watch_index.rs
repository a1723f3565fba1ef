//! Indexes for the watches that every node has open, so that an event wakes only the watches that it concerns.
//!
//! An index sorts the events of one kind into groups, and holds each group's recent revisions. The objects and events
//! stay in the store. Every server indexes all groups, so a watch also resumes cheaply after a failover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;
use trireme_model::kinds::{NODE, POD};
use trireme_raft::{Watch, WatchBatch, WatchError};
use trireme_state::{Event, EventKind, RangeError, Revision};
use trireme_sync::lock;

use super::node_topology;
use super::store::{Store, event_bytes, node_name, prefix_range};
use crate::request::offload;

/// Number of revisions that the index keeps for each group: enough to create, start and delete more than half of a full
/// node's pods. A watch that is further behind scans all events of the kind until it has caught up.
const MAX_REVISIONS: usize = 256;
/// How long a list waits for the index before it scans all pods instead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const RELOAD_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the groups without keys and watches are removed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The only group of [`Grouping::NodeTopology`].
pub(crate) const TOPOLOGY_GROUP: &str = "topology";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Grouping {
    /// Pods by `spec.nodeName`. The index also holds the keys of each node's pods, for lists.
    PodsByNode,
    /// The changes of Nodes that concern other nodes; see [`node_topology`].
    NodeTopology,
}

pub(crate) struct WatchIndex {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

struct Shared {
    store: Store,
    grouping: Grouping,
    state: Mutex<State>,
    /// Publishes [`State::revision`].
    progress: watch::Sender<Revision>,
    /// Asks the index to advance to the store's revision even if no object has changed.
    catch_up: Notify,
}

#[derive(Default)]
struct State {
    /// The revision at which the index was loaded, or `None` while it is loading.
    loaded_at: Option<Revision>,
    /// The index includes all events up to this revision.
    revision: Revision,
    groups: BTreeMap<String, Group>,
}

#[derive(Default)]
struct Group {
    keys: BTreeSet<Bytes>,
    revisions: VecDeque<Revision>,
    /// The newest revision that has been dropped from `revisions`.
    dropped: Revision,
    wake: Arc<Notify>,
}

impl WatchIndex {
    pub fn start(store: Store, grouping: Grouping) -> WatchIndex {
        let shared = Arc::new(Shared {
            store,
            grouping,
            state: Mutex::default(),
            progress: watch::Sender::new(0),
            catch_up: Notify::new(),
        });
        let task = tokio::spawn(shared.clone().run());
        WatchIndex {
            shared,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the sorted keys of a node's pods, and the revision at which that set is exact. The revision is not older
    /// than the store's. Returns `None` if the index is not available.
    pub async fn keys(&self, node: &str) -> Option<(Vec<Bytes>, Revision)> {
        let mut progress = self.shared.progress.subscribe();
        let wanted = self.shared.store.revision();
        self.shared.catch_up.notify_one();
        let caught_up = progress.wait_for(|revision| *revision >= wanted);
        tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up)
            .await
            .ok()?
            .ok()?;
        let state = lock(&self.shared.state);
        state.loaded_at?;
        let keys = state
            .groups
            .get(node)
            .into_iter()
            .flat_map(|group| &group.keys);
        Some((keys.cloned().collect(), state.revision))
    }

    /// Watches one group within a key range. The watch may also deliver other events in that range.
    pub fn watch(
        &self,
        group: &str,
        range: (Bytes, Bytes),
        after: Revision,
    ) -> Result<IndexedWatch, RangeError> {
        let wake = lock(&self.shared.state).group(group).wake.clone();
        // Starting the scan checks that `after` has not been compacted.
        let scan = self
            .shared
            .store
            .replica()
            .watch(range.0.clone(), range.1.clone(), after)?;
        Ok(IndexedWatch {
            shared: self.shared.clone(),
            group: group.to_owned(),
            range,
            after,
            wake,
            scan: Some(scan),
        })
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        loop {
            let shared = self.clone();
            if let Some(watch) = self
                .store
                .offloader()
                .background(move || shared.load())
                .await
            {
                self.follow(watch).await;
            }
            tracing::debug!(grouping = ?self.grouping, "reloading a watch index");
            lock(&self.state).unload();
            tokio::time::sleep(RELOAD_DELAY).await;
        }
    }

    fn load(&self) -> Option<Watch> {
        let (kind, revision) = match self.grouping {
            Grouping::PodsByNode => (POD, self.load_pod_keys()?),
            Grouping::NodeTopology => (NODE, self.store.revision()),
        };
        let mut state = lock(&self.state);
        (state.loaded_at, state.revision) = (Some(revision), revision);
        let (start, end) = prefix_range(&kind.prefix(None));
        self.store.replica().watch(start, end, revision).ok()
    }

    fn load_pod_keys(&self) -> Option<Revision> {
        let scanned = self.store.scan(prefix_range(&POD.prefix(None)), |kv| {
            if let Some(node) = node_name(&kv.value) {
                lock(&self.state).group(&node).insert(&kv.key);
            }
            Ok(())
        });
        scanned.ok()
    }

    /// Applies events until the watch ends.
    async fn follow(&self, mut watch: Watch) -> Option<()> {
        let mut prunes = tokio::time::interval(PRUNE_INTERVAL);
        loop {
            let revision = self.store.revision();
            let mut bytes = 0;
            while let Poll::Ready(batch) = watch.try_next() {
                let batch = batch?.ok()?;
                self.apply(&batch);
                bytes += event_bytes(&batch.events);
                if bytes >= offload::MIN_READ_BYTES || batch.events.is_empty() {
                    bytes = 0;
                    tokio::task::yield_now().await;
                }
            }
            self.apply(&WatchBatch {
                revision,
                events: Vec::new(),
            });
            tokio::select! {
                biased;
                _ = prunes.tick() => lock(&self.state).prune(self.store.replica().compacted()),
                () = self.catch_up.notified() => {}
                batch = watch.next() => self.apply(&batch?.ok()?),
            }
        }
    }

    fn apply(&self, batch: &WatchBatch) {
        let mut state = lock(&self.state);
        for event in &batch.events {
            match self.grouping {
                Grouping::PodsByNode => state.apply_pod_event(event),
                Grouping::NodeTopology if node_topology::is_changed_by(event) => {
                    state.group(TOPOLOGY_GROUP).record(event.kv.mod_revision);
                }
                Grouping::NodeTopology => {}
            }
        }
        state.revision = state.revision.max(batch.revision);
        self.progress.send_replace(state.revision);
    }
}

impl State {
    fn group(&mut self, name: &str) -> &mut Group {
        self.groups.entry(name.to_owned()).or_default()
    }

    fn apply_pod_event(&mut self, event: &Event) {
        let key = &event.kv.key;
        let revision = event.kv.mod_revision;
        if event.kind == EventKind::Put
            && let Some(node) = node_name(&event.kv.value)
        {
            let group = self.group(&node);
            group.record(revision);
            if !group.insert(key) {
                return;
            }
        }
        if let Some(node) = event.previous.as_ref().and_then(|kv| node_name(&kv.value)) {
            let group = self.group(&node);
            group.record(revision);
            group.keys.remove(key);
        }
    }

    fn unload(&mut self) {
        self.loaded_at = None;
        for group in self.groups.values_mut() {
            group.keys.clear();
            group.wake.notify_waiters();
        }
    }

    fn prune(&mut self, compacted: Revision) {
        self.groups.retain(|_, group| {
            let is_watched = Arc::strong_count(&group.wake) > 1;
            is_watched || !group.keys.is_empty() || group.revisions.back() > Some(&compacted)
        });
    }
}

impl Group {
    /// Returns true if the key is new. The key is copied, because it may be a slice of a large buffer.
    fn insert(&mut self, key: &[u8]) -> bool {
        !self.keys.contains(key) && self.keys.insert(Bytes::copy_from_slice(key))
    }

    fn record(&mut self, revision: Revision) {
        if self.revisions.len() == MAX_REVISIONS {
            self.dropped = self.revisions.pop_front().unwrap_or_default();
        }
        self.revisions.push_back(revision);
        self.wake.notify_waiters();
    }
}

/// A watch of one group, which only that group's events wake.
pub(crate) struct IndexedWatch {
    shared: Arc<Shared>,
    group: String,
    range: (Bytes, Bytes),
    /// All events of the group up to this revision have been delivered.
    after: Revision,
    wake: Arc<Notify>,
    /// A watch of the whole range, for as long as the index does not reach back to `after`.
    scan: Option<Watch>,
}

/// What the index knows about the revisions that a watch has not delivered yet.
enum Lookup {
    NotIndexed,
    Changed(Revision),
    Unchanged,
}

impl IndexedWatch {
    /// Like [`Watch::next`], but without periodic progress notifications. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        let wake = self.wake.clone();
        let batch = loop {
            let woken = wake.notified();
            let lookup = self.look_up();
            let replica = self.shared.store.replica();
            let (start, end) = &self.range;
            match (lookup, &mut self.scan) {
                (Lookup::Unchanged, _) => woken.await,
                (Lookup::Changed(revision), _) => {
                    break replica
                        .events_at(start, end, revision)
                        .map(|events| WatchBatch { revision, events });
                }
                (Lookup::NotIndexed, Some(scan)) => break scan.next().await?,
                (Lookup::NotIndexed, scan) => {
                    match replica.watch(start.clone(), end.clone(), self.after) {
                        Ok(watch) => *scan = Some(watch),
                        Err(error) => break Err(error.into()),
                    }
                }
            }
        };
        Some(batch.inspect(|batch| self.after = self.after.max(batch.revision)))
    }

    /// Returns the revision up to which all events have been delivered.
    pub fn revision(&mut self) -> Revision {
        self.look_up();
        self.after
    }

    fn look_up(&mut self) -> Lookup {
        let state = lock(&self.shared.state);
        let reaches_back = |group: &&Group| {
            state
                .loaded_at
                .is_some_and(|at| at.max(group.dropped) <= self.after)
        };
        let Some(group) = state.groups.get(&self.group).filter(reaches_back) else {
            return Lookup::NotIndexed;
        };
        self.scan = None;
        let position = group
            .revisions
            .partition_point(|revision| *revision <= self.after);
        match group.revisions.get(position) {
            Some(revision) => Lookup::Changed(*revision),
            None => {
                self.after = self.after.max(state.revision);
                Lookup::Unchanged
            }
        }
    }
}
