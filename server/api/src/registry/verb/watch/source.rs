//! Chooses the narrowest stream of store events that contains all events of a watch.

use std::sync::Arc;

use bytes::Bytes;
use trireme_model::kinds::{Kind, NODE};
use trireme_raft::WatchError;
use trireme_state::{RangeError, Revision};

use super::WatchRequest;
use super::frame::Batch;
use super::shared_log::{RangeWatch, WatchedRange};
use crate::registry::Registry;
use crate::storage::store::prefix_range;
use crate::storage::watch_index::{IndexedWatch, TOPOLOGY_GROUP};

pub(super) enum Source {
    Keys(RangeWatch),
    Indexed(IndexedWatch),
}

impl Source {
    pub fn open(
        registry: &Arc<Registry>,
        request: &WatchRequest,
        after: Revision,
    ) -> Result<Source, RangeError> {
        let WatchRequest {
            target, selection, ..
        } = request;
        let (start, end) = prefix_range(&target.kind.prefix(target.namespace.as_deref()));
        let watch_keys = |start, end| {
            let range = WatchedRange {
                kind: target.kind.clone(),
                is_from_crd: target.kind.is_from_crd(),
                start,
                end,
            };
            RangeWatch::open(registry, range, after).map(Source::Keys)
        };
        match (
            selection.single_key(target),
            selection.single_node(&target.kind),
        ) {
            (Some(key), _) => watch_keys(key.into(), Bytes::new()),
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
            (None, None) => watch_keys(start, end),
        }
    }

    pub async fn next(
        &mut self,
        registry: &Registry,
        kind: &Kind,
    ) -> Option<Result<Batch, WatchError>> {
        match self {
            Source::Keys(watch) => watch.next().await,
            Source::Indexed(watch) => {
                let stored = watch.next().await?;
                Some(stored.map(|stored| Batch::share(registry, kind, &stored)))
            }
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
