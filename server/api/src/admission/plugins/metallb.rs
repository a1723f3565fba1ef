//! Validates MetalLB objects against each other, in place of MetalLB's webhook.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use trireme_model::kinds::{BGP_ADVERTISEMENT, BGP_PEER, IP_ADDRESS_POOL, Kind, NODE};
use trireme_model::metallb::{GROUP, selects_node};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::metallb::{Configuration, check};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::{Store, Stored};

pub(super) struct LoadBalancerConfiguration;

impl BuiltinPlugin for LoadBalancerConfiguration {
    fn name(&self) -> &'static str {
        "LoadBalancerConfiguration"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        if !review.writes_main_resource() || review.kind().group() != GROUP {
            return false;
        }
        // Advertisements select pools by label.
        let is_unchanged = review.old().is_some_and(|old| {
            ["/spec", "/metadata/labels"]
                .iter()
                .all(|pointer| old.pointer(pointer) == review.object().pointer(pointer))
        });
        !is_unchanged
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let store = &review.context().store;
        let others = |kind: &Kind| -> Result<Vec<Value>, Status> {
            let mut objects = read_all(store, kind)?;
            objects.retain(|other| {
                (kind, meta::namespace(other), meta::name(other))
                    != (review.kind(), review.namespace(), review.name())
            });
            Ok(objects)
        };
        // The Nodes are read only for two objects that conflict in every other respect.
        let nodes = LazyCell::new(|| node_labels(store));
        let share_a_node = |one: &Value, other: &Value| {
            one["spec"]["nodeSelectors"] == other["spec"]["nodeSelectors"]
                || nodes
                    .iter()
                    .any(|labels| selects_node(one, labels) && selects_node(other, labels))
        };

        let configuration = Configuration {
            pools: &others(IP_ADDRESS_POOL)?,
            advertisements: &others(BGP_ADVERTISEMENT)?,
            peers: &others(BGP_PEER)?,
            share_a_node: &share_a_node,
        };
        let errors = check(review.kind(), review.object(), &configuration);
        match errors.is_empty() {
            true => Ok(()),
            false => Err(Status::invalid(review.kind(), review.name(), errors)),
        }
    }
}

fn read_all(store: &Store, kind: &Kind) -> Result<Vec<Value>, Status> {
    let (stored, _) = store.read_prefix(&kind.prefix(None))?;
    stored.iter().map(|kv| Stored::new(kv).value()).collect()
}

fn node_labels(store: &Store) -> Vec<BTreeMap<String, String>> {
    let nodes = read_all(store, NODE).unwrap_or_default().into_iter();
    nodes
        .map(|mut node| serde_json::from_value(node["metadata"]["labels"].take()))
        .map(Result::unwrap_or_default)
        .collect()
}
