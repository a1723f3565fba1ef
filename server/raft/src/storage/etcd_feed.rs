//! The change feed of the [etcd key space](trireme_state::etcd).
//!
//! The Raft thread only queues the changes. The etcd server matches them against its watches on its own thread, so that
//! no number of watches can delay Raft.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use trireme_state::etcd::{Changes, pb};
use trireme_state::{Event, etcd};
use trireme_sync::lock;

use crate::storage::applied::{Applied, RevisionEvents, event_bytes};
use crate::storage::engine::Engine;
use crate::storage::key_space::KeySpace;

/// If the queue grows beyond this size, it is dropped, and watches read the missed events from the store.
const MAX_QUEUED_BYTES: usize = 16 << 20;

/// The changes since the last dispatch.
#[derive(Default)]
struct Queue {
    events: Vec<Event>,
    leases: Vec<pb::Lease>,
    bytes: usize,
    /// Events were dropped because no watch existed.
    has_gap: bool,
}

struct Pending {
    /// The applied state of the key space.
    state: pb::State,
    /// `None` if some changes since the last dispatch are unknown.
    queue: Option<Queue>,
}

/// Passes the changes of the etcd key space from the state machine to the etcd server.
pub struct EtcdFeed {
    pending: Mutex<Pending>,
    changed: Notify,
    /// The events that watches can read. Only watches may hold further references, because [`push`](Self::push) counts
    /// them.
    dispatched: Arc<Applied>,
}

fn stored_state(engine: &dyn Engine) -> std::io::Result<pb::State> {
    KeySpace::Cluster
        .read(engine, |view| Ok(etcd::state(view)?))
        .map_err(std::io::Error::other)
}

impl EtcdFeed {
    /// Starts the feed at the stored state.
    pub fn open(engine: &dyn Engine) -> std::io::Result<EtcdFeed> {
        let state = stored_state(engine)?;
        let feed = EtcdFeed {
            dispatched: Arc::new(Applied::new(KeySpace::Etcd, 0, etcd::meta(&state))),
            pending: Mutex::new(Pending { state, queue: None }),
            changed: Notify::new(),
        };
        feed.changed.notify_one();
        Ok(feed)
    }

    /// Continues from the state of an installed snapshot.
    pub fn reset(&self, engine: &dyn Engine) -> std::io::Result<()> {
        let state = stored_state(engine)?;
        *lock(&self.pending) = Pending { state, queue: None };
        self.changed.notify_one();
        Ok(())
    }

    /// Returns the applied state of the key space.
    pub fn state(&self) -> pb::State {
        lock(&self.pending).state.clone()
    }

    /// Queues the changes of a batch that the state machine has applied.
    pub fn push(&self, changes: Changes) {
        let Changes {
            state,
            events,
            leases,
        } = changes;

        let mut pending = lock(&self.pending);
        if state.generation != pending.state.generation || state.is_importing() {
            // An import changes keys and leases without reporting them.
            pending.queue = None;
        }
        pending.state = state;
        if let Some(queue) = &mut pending.queue {
            // Each watch holds a reference.
            queue.has_gap |= Arc::strong_count(&self.dispatched) == 1;
            if !queue.has_gap {
                queue.bytes += events.iter().map(event_bytes).sum::<usize>();
                queue.events.extend(events);
            }
            queue.bytes += size_of_val(&leases[..]);
            queue.leases.extend(leases);
        }
        pending
            .queue
            .take_if(|queue| queue.bytes > MAX_QUEUED_BYTES);
        drop(pending);

        self.changed.notify_one();
    }

    /// Waits until [`dispatch`](Self::dispatch) has work.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Delivers the queued events to the watches. Returns the changed leases, or `None` if all must be read again. Calls
    /// must not overlap.
    pub fn dispatch(&self) -> Option<Vec<pb::Lease>> {
        let mut pending = lock(&self.pending);
        let meta = etcd::meta(&pending.state);
        let queue = pending.queue.replace(Queue::default());
        drop(pending);

        match queue {
            Some(queue) if !queue.has_gap => {
                let revisions = RevisionEvents::group(queue.events).collect();
                self.dispatched.publish(0, meta, revisions);
                Some(queue.leases)
            }
            queue => {
                self.dispatched.replace(0, meta);
                queue.map(|queue| queue.leases)
            }
        }
    }

    /// Returns the dispatched events, for a new watch. Events are queued only while such a reference exists.
    pub fn subscribe(&self) -> Arc<Applied> {
        self.dispatched.clone()
    }
}
