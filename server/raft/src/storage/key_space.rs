//! The two MVCC key spaces of the store.

use trireme_state::{RangeError, RangeReply, RangeRequest, View, etcd};

use crate::storage::engine::Engine;

/// One of the store's key spaces. Each has its own revisions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeySpace {
    /// The Kubernetes objects.
    Cluster,
    /// The keys of the [etcd API](trireme_state::etcd).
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

    /// Reads a key range, with the values as stored.
    pub fn range(
        self,
        engine: &dyn Engine,
        request: &RangeRequest,
    ) -> Result<RangeReply, RangeError> {
        self.read(engine, |view| trireme_state::range(view, request))
    }
}
