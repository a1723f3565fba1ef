//! Chooses the narrowest stream of store events that contains all events of a watch.

use bytes::Bytes;
use trireme_model::kinds::NODE;
use trireme_raft::{Watch, WatchBatch, WatchError};
use trireme_state::{RangeError, Revision};

use super::WatchRequest;
use crate::registry::Registry;
use crate::storage::store::prefix_range;
use crate::storage::watch_index::{IndexedWatch, TOPOLOGY_GROUP};

pub(super) enum Source {
    Keys(Watch),
    Indexed(IndexedWatch),
}

impl Source {
    pub fn open(
        registry: &Registry,
        request: &WatchRequest,
        after: Revision,
    ) -> Result<Source, RangeError> {
        let WatchRequest {
            target, selection, ..
        } = request;
        let (start, end) = prefix_range(&target.kind.prefix(target.namespace.as_deref()));
        let replica = registry.store.replica();
        match (
            selection.single_key(target),
            selection.single_node(&target.kind),
        ) {
            (Some(key), _) => replica
                .watch(key.into(), Bytes::new(), after)
                .map(Source::Keys),
            (None, Some(node)) => registry
                .pod_index
                .watch(node, (start, end), after)
                .map(Source::Indexed),
            // With a selector, a skipped write could add a Node to the selection or remove one from it.
            (None, None)
                if request.topology_only && target.kind == *NODE && selection.is_everything() =>
            {
                registry
                    .topology_index
                    .watch(TOPOLOGY_GROUP, (start, end), after)
                    .map(Source::Indexed)
            }
            (None, None) => replica.watch(start, end, after).map(Source::Keys),
        }
    }

    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        match self {
            Source::Keys(watch) => watch.next().await,
            Source::Indexed(watch) => watch.next().await,
        }
    }

    /// Returns the revision up to which all events have been delivered.
    pub fn revision(&mut self) -> Revision {
        match self {
            Source::Keys(watch) => watch.revision(),
            Source::Indexed(watch) => watch.revision(),
        }
    }
}
