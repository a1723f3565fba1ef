//! A feed that is published from informer changes, in the process that uses it.

use bytes::Bytes;
use std::collections::BTreeSet;
use trireme_client::Change;
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_network_feed::{Digest, Publisher, Subscription, View};

/// A publisher with one subscriber.
#[derive(Default)]
pub(super) struct LocalPublisher {
    publisher: Publisher,
    subscription: Option<Subscription>,
}

impl LocalPublisher {
    /// See [`Publisher::needs_pods`].
    pub fn needs_pods(&self) -> bool {
        self.publisher.needs_pods()
    }

    pub fn apply(&mut self, kind: &Kind, change: Change) {
        let (Change::Upsert(object) | Change::Delete(object)) = &change else {
            return;
        };
        let key = (
            meta::namespace(object).to_owned(),
            meta::name(object).to_owned(),
        );
        let object = match change {
            Change::Upsert(object) => Some(object),
            _ => None,
        };
        if let Err(error) = self.publisher.update(kind, key.clone(), object) {
            let (namespace, name) = key;
            tracing::warn!(kind = kind.kind(), namespace, name, %error, "failed to parse an object");
        }
    }

    /// Publishes the changes. Returns the payload and the digest of the update that the subscriber must apply to `view`.
    pub fn next_update(&mut self, view: &View, namespaces: BTreeSet<String>) -> (Bytes, Digest) {
        self.publisher.publish();
        let polled = self.subscription.as_mut().and_then(|subscription| {
            subscription.set_namespaces(namespaces.clone());
            subscription.poll(&self.publisher).ok()
        });
        let update = polled.unwrap_or_else(|| {
            let (subscription, update) =
                Subscription::start(&self.publisher, namespaces, view.digests());
            self.subscription = Some(subscription);
            update
        });
        (update.parts.concat().into(), update.digest)
    }
}

/// Reduces API objects to the view that a node would receive, without a server. For simulations and tests.
#[derive(Default)]
pub struct LocalFeed {
    publisher: LocalPublisher,
    namespaces: BTreeSet<String>,
    view: View,
}

impl LocalFeed {
    /// Creates a feed whose view also has the labels and the NetworkPolicies of `namespaces`.
    pub fn subscribed_to(namespaces: BTreeSet<String>) -> LocalFeed {
        LocalFeed {
            namespaces,
            ..LocalFeed::default()
        }
    }

    /// Applies a change to the view. A pod is ignored unless an earlier policy refers to pods.
    pub fn apply(&mut self, kind: &Kind, change: Change) {
        self.publisher.apply(kind, change);
        let (payload, digest) = self
            .publisher
            .next_update(&self.view, self.namespaces.clone());
        self.view
            .apply(payload, digest)
            .expect("a view that receives every update of its publisher cannot diverge");
    }

    pub fn view(&self) -> &View {
        &self.view
    }
}

#[cfg(test)]
impl LocalFeed {
    pub(crate) fn upsert(&mut self, kind: &Kind, object: serde_json::Value) {
        self.apply(kind, Change::Upsert(object));
    }

    pub(crate) fn services(&self) -> &trireme_network_feed::Services {
        &self.view.services
    }

    /// Returns the record of a Node.
    pub(crate) fn node(
        object: serde_json::Value,
    ) -> std::sync::Arc<trireme_network_feed::node::Node> {
        let mut feed = LocalFeed::default();
        feed.upsert(trireme_model::kinds::NODE, object);
        feed.view.nodes.into_values().next().unwrap()
    }
}
