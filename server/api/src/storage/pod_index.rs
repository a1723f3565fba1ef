//! An index of pods by `spec.nodeName`, so that the list and the watch of a node cost only that node's pods.
//!
//! For each node, the index holds the keys of its pods and the recent revisions that changed them. The objects and events
//! stay in the store. Every server indexes all nodes, so a watch also resumes cheaply after a failover.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;
use trireme_model::kinds::POD;
use trireme_raft::{Watch, WatchBatch, WatchError};
use trireme_state::{Event, EventKind, RangeError, Revision};

use super::store::{Store, event_bytes, node_name, prefix_range};
use crate::request::offload;

/// Number of revisions that the index keeps for each node: enough to create, start and delete more than half of a full
/// node's pods. A watch that is further behind scans the events of all pods until it has caught up.
const MAX_REVISIONS: usize = 256;
/// How long a list waits for the index before it scans all pods instead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const RELOAD_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the entries of nodes without pods and watches are removed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct PodIndex {
    shared: Arc<Shared>,
    _task: AbortOnDropHandle<()>,
}

struct Shared {
    store: Store,
    state: Mutex<State>,
    /// Publishes [`State::revision`].
    progress: watch::Sender<Revision>,
    /// Asks the index to advance to the store's revision even if no pod has changed.
    catch_up: Notify,
}

#[derive(Default)]
struct State {
    /// The revision at which the index was loaded, or `None` while it is loading.
    loaded_at: Option<Revision>,
    /// The index includes all events up to this revision.
    revision: Revision,
    nodes: BTreeMap<String, NodePods>,
}

#[derive(Default)]
struct NodePods {
    keys: BTreeSet<Bytes>,
    revisions: VecDeque<Revision>,
    /// The newest revision that has been dropped from `revisions`.
    dropped: Revision,
    wake: Arc<Notify>,
}

impl PodIndex {
    pub fn start(store: Store) -> PodIndex {
        let shared = Arc::new(Shared {
            store,
            state: Mutex::default(),
            progress: watch::Sender::new(0),
            catch_up: Notify::new(),
        });
        let task = tokio::spawn(shared.clone().run());
        PodIndex {
            shared,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the sorted keys of a node's pods, and the revision at which that set is exact. The revision is not older
    /// than the store's. Returns `None` if the index is not available.
    pub async fn keys(&self, node: &str) -> Option<(Vec<Bytes>, Revision)> {
        let (mut progress, wanted) = (
            self.shared.progress.subscribe(),
            self.shared.store.revision(),
        );
        self.shared.catch_up.notify_one();
        let caught_up = progress.wait_for(|revision| *revision >= wanted);
        tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up)
            .await
            .ok()?
            .ok()?;
        let state = self.shared.state();
        state.loaded_at?;
        let keys = state.nodes.get(node).into_iter().flat_map(|it| &it.keys);
        Some((keys.cloned().collect(), state.revision))
    }

    /// Watches the pods of one node within a key range. The watch may also deliver events of other nodes' pods.
    pub fn watch(
        &self,
        node: &str,
        range: (Bytes, Bytes),
        after: Revision,
    ) -> Result<NodeWatch, RangeError> {
        let wake = self.shared.state().node(node).wake.clone();
        // Starting the scan checks that `after` has not been compacted.
        let scan = self
            .shared
            .store
            .replica()
            .watch(range.0.clone(), range.1.clone(), after)?;
        Ok(NodeWatch {
            shared: self.shared.clone(),
            node: node.to_owned(),
            range,
            after,
            wake,
            scan: Some(scan),
        })
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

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
            tracing::debug!("reloading the index of pods by node");
            self.state().unload();
            tokio::time::sleep(RELOAD_DELAY).await;
        }
    }

    fn load(&self) -> Option<Watch> {
        let (start, end) = prefix_range(&POD.prefix(None));
        let scanned = self.store.scan((start.clone(), end.clone()), |kv| {
            if let Some(node) = node_name(&kv.value) {
                self.state().node(&node).insert(&kv.key);
            }
            Ok(())
        });
        let (revision, mut state) = (scanned.ok()?, self.state());
        (state.loaded_at, state.revision) = (Some(revision), revision);
        self.store.replica().watch(start, end, revision).ok()
    }

    /// Applies events until the watch ends.
    async fn follow(&self, mut watch: Watch) -> Option<()> {
        let mut prunes = tokio::time::interval(PRUNE_INTERVAL);
        loop {
            let (revision, mut bytes) = (self.store.revision(), 0);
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
                _ = prunes.tick() => self.state().prune(self.store.replica().compacted()),
                () = self.catch_up.notified() => {}
                batch = watch.next() => self.apply(&batch?.ok()?),
            }
        }
    }

    fn apply(&self, batch: &WatchBatch) {
        let mut state = self.state();
        batch.events.iter().for_each(|event| state.apply(event));
        state.revision = state.revision.max(batch.revision);
        self.progress.send_replace(state.revision);
    }
}

impl State {
    fn node(&mut self, name: &str) -> &mut NodePods {
        self.nodes.entry(name.to_owned()).or_default()
    }

    fn apply(&mut self, event: &Event) {
        let (key, revision) = (&event.kv.key, event.kv.mod_revision);
        if event.kind == EventKind::Put
            && let Some(node) = node_name(&event.kv.value)
        {
            let node = self.node(&node);
            node.record(revision);
            if !node.insert(key) {
                return;
            }
        }
        if let Some(node) = event.previous.as_ref().and_then(|kv| node_name(&kv.value)) {
            let node = self.node(&node);
            node.record(revision);
            node.keys.remove(key);
        }
    }

    fn unload(&mut self) {
        self.loaded_at = None;
        for node in self.nodes.values_mut() {
            node.keys.clear();
            node.wake.notify_waiters();
        }
    }

    fn prune(&mut self, compacted: Revision) {
        self.nodes.retain(|_, node| {
            let is_watched = Arc::strong_count(&node.wake) > 1;
            is_watched || !node.keys.is_empty() || node.revisions.back() > Some(&compacted)
        });
    }
}

impl NodePods {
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

/// A watch of one node's pods, which only their events wake.
pub(crate) struct NodeWatch {
    shared: Arc<Shared>,
    node: String,
    range: (Bytes, Bytes),
    /// All events of the node's pods up to this revision have been delivered.
    after: Revision,
    wake: Arc<Notify>,
    /// A watch of all pods, for as long as the index does not reach back to `after`.
    scan: Option<Watch>,
}

/// What the index knows about the revisions that a watch has not delivered yet.
enum Lookup {
    NotIndexed,
    Changed(Revision),
    Unchanged,
}

impl NodeWatch {
    /// Like [`Watch::next`], but without periodic progress notifications. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        let wake = self.wake.clone();
        let batch = loop {
            let woken = wake.notified();
            let lookup = self.look_up();
            let (replica, (start, end)) = (self.shared.store.replica(), &self.range);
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
        let state = self.shared.state();
        let reaches_back = |node: &&NodePods| {
            state
                .loaded_at
                .is_some_and(|at| at.max(node.dropped) <= self.after)
        };
        let Some(node) = state.nodes.get(&self.node).filter(reaches_back) else {
            return Lookup::NotIndexed;
        };
        self.scan = None;
        let position = node
            .revisions
            .partition_point(|revision| *revision <= self.after);
        match node.revisions.get(position) {
            Some(revision) => Lookup::Changed(*revision),
            None => {
                self.after = self.after.max(state.revision);
                Lookup::Unchanged
            }
        }
    }
}
