//! The replica's side of the [etcd key space](trireme_state::etcd).
//!
//! The Raft thread only queues the changes. The etcd server matches them against its watches on its own thread, so that no
//! number of watches can delay Raft.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use trireme_state::etcd::{self, Changes, pb};
use trireme_state::{Event, RangeError, Revision, View};

use crate::applied::{Applied, RevisionEvents, event_bytes};
use crate::engine::Engine;
use crate::read_index::ReadIndexBatcher;
use crate::rocks::locked;
use crate::term_check::NearestQuorum;
use crate::{ReadError, Replica, Watch};

/// If the queue grows beyond this size, it is dropped, and watches read the missed events from the store.
const MAX_QUEUED_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeySpace {
    Cluster,
    Etcd,
}

impl KeySpace {
    /// Reads from a consistent view of this key space.
    pub fn read<T>(
        self,
        engine: &dyn Engine,
        read: impl Fn(&dyn View) -> Result<T, RangeError>,
    ) -> Result<T, RangeError> {
        let mut result = None;
        engine.with_state(&mut |view| {
            result = Some(match self {
                KeySpace::Cluster => read(view),
                KeySpace::Etcd => read(&etcd::Space::new(view)),
            })
        });
        result.unwrap_or_else(|| {
            Err(RangeError::Storage(
                "failed to read the Raft state machine: the storage engine returned no view of it"
                    .into(),
            ))
        })
    }
}

#[derive(Default)]
struct Queue {
    events: Vec<Event>,
    leases: Vec<pb::Lease>,
    bytes: usize,
    /// Events were dropped because no watch existed.
    has_gap: bool,
}

pub struct Feed {
    /// The applied state, and the changes since the last dispatch unless some were dropped.
    pending: Mutex<(pb::State, Option<Queue>)>,
    changed: Notify,
    dispatched: Arc<Applied>,
    /// Separate from the cluster's batcher, because a batch runs on the thread of its first reader.
    pub read_index_batcher: Arc<ReadIndexBatcher>,
    pub quorum: Mutex<Option<NearestQuorum>>,
}

fn stored_state(engine: &dyn Engine) -> std::io::Result<pb::State> {
    KeySpace::Cluster
        .read(engine, |view| Ok(etcd::state(view)?))
        .map_err(std::io::Error::other)
}

impl Feed {
    pub fn open(engine: &dyn Engine) -> std::io::Result<Feed> {
        let state = stored_state(engine)?;
        let feed = Feed {
            dispatched: Arc::new(Applied::new(KeySpace::Etcd, 0, etcd::meta(&state))),
            pending: Mutex::new((state, None)),
            changed: Notify::new(),
            read_index_batcher: Arc::default(),
            quorum: Mutex::default(),
        };
        feed.changed.notify_one();
        Ok(feed)
    }

    /// Continues from the state of an installed snapshot.
    pub fn reset(&self, engine: &dyn Engine) -> std::io::Result<()> {
        *locked(&self.pending) = (stored_state(engine)?, None);
        self.changed.notify_one();
        Ok(())
    }

    pub fn state(&self) -> pb::State {
        locked(&self.pending).0.clone()
    }

    pub fn push(
        &self,
        Changes {
            state,
            events,
            leases,
        }: Changes,
    ) {
        let mut pending = locked(&self.pending);
        pending.0 = state;
        if let Some(queue) = &mut pending.1 {
            // Each watch holds a reference.
            queue.has_gap |= Arc::strong_count(&self.dispatched) == 1;
            if !queue.has_gap {
                queue.bytes += events.iter().map(event_bytes).sum::<usize>();
                queue.events.extend(events);
            }
            queue.bytes += size_of_val(&leases[..]);
            queue.leases.extend(leases);
        }
        pending.1.take_if(|it| it.bytes > MAX_QUEUED_BYTES);
        drop(pending);
        self.changed.notify_one();
    }
}

impl Replica {
    /// Returns the applied state of the etcd key space.
    pub fn etcd_state(&self) -> pb::State {
        self.core.etcd.state()
    }

    /// Like [`Replica::read_barrier`], for readers of the etcd key space.
    pub fn etcd_read_barrier(&self) -> BoxFuture<'_, Result<Revision, ReadError>> {
        Box::pin(self.core.read_barrier_in(KeySpace::Etcd))
    }

    /// Waits until [`Replica::dispatch_etcd`] has work.
    pub async fn etcd_changed(&self) {
        self.core.etcd.changed.notified().await;
    }

    /// Delivers the applied events to the watches. Returns the changed leases, or `None` if all must be read again. Calls
    /// must not overlap.
    pub fn dispatch_etcd(&self) -> Option<Vec<pb::Lease>> {
        let Feed {
            pending,
            dispatched,
            ..
        } = &*self.core.etcd;
        let mut pending = locked(pending);
        let meta = etcd::meta(&pending.0);
        let queue = pending.1.replace(Queue::default());
        drop(pending);
        match queue {
            Some(queue) if !queue.has_gap => {
                dispatched.publish(0, meta, RevisionEvents::group(queue.events).collect());
                Some(queue.leases)
            }
            queue => {
                dispatched.replace(0, meta);
                queue.map(|it| it.leases)
            }
        }
    }

    /// Watches a range of MVCC keys in the etcd key space. Read the watch with [`Watch::take_until`].
    pub fn watch_etcd(
        &self,
        (start, end): (Bytes, Bytes),
        after: Revision,
    ) -> Result<Watch, RangeError> {
        Watch::start(
            self.core.etcd.dispatched.clone(),
            self.core.engine.clone(),
            None,
            start,
            end,
            after,
            Duration::MAX,
        )
    }
}
