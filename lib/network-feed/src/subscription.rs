//! One node's position in the feed.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::publisher::Publisher;
use crate::table::{ShardId, empty_shard};
use crate::wire::{Digest, Digests, Sum};

/// Differences that a node must apply together.
#[derive(Clone, Debug)]
pub struct Update {
    /// Shared buffers, whose concatenation is the payload of [`View::apply`](crate::View::apply).
    pub parts: Vec<Bytes>,
    /// The digest of the node's view after the update.
    pub digest: Digest,
}

/// The subscription has missed batches that the publisher no longer has. The node must start a new one.
#[derive(Debug, thiserror::Error)]
#[error("the subscriber has fallen too far behind the network feed")]
pub struct Lagged;

pub struct Subscription {
    namespaces: BTreeSet<String>,
    /// The shards that the node holds, besides those of the cluster.
    shards: BTreeSet<ShardId>,
    /// The sum of the digests of `shards`.
    shards_digest: Sum,
    /// True if `shards` may differ from those that `namespaces` needs.
    are_shards_outdated: bool,
    sent_batches: u64,
}

impl Subscription {
    /// Subscribes a node that has pods in `namespaces` and holds shards with the digests `held`. Also returns the update
    /// that brings the node up to date.
    pub fn start(
        publisher: &Publisher,
        namespaces: BTreeSet<String>,
        mut held: Digests,
    ) -> (Subscription, Update) {
        let table = &publisher.table;
        let shards = publisher.shards_for(&namespaces);

        let mut parts = Vec::new();
        for id in ShardId::cluster().chain(shards.iter().cloned()) {
            if held.remove(&id.to_string()).unwrap_or_default() != table.digest(&id).0 {
                parts.push(table.complete_shard(&id));
            }
        }
        // Removals come first, because a server of another release may have put the same records into other shards.
        parts.splice(..0, held.keys().map(empty_shard));

        let subscription = Subscription {
            namespaces,
            shards_digest: table.total_digest(&shards),
            shards,
            are_shards_outdated: false,
            sent_batches: table.published_batches(),
        };
        let update = subscription.update(publisher, parts);
        (subscription, update)
    }

    /// Replaces the namespaces in which the node has pods. The next [`poll`](Self::poll) returns the resulting differences.
    pub fn set_namespaces(&mut self, namespaces: BTreeSet<String>) {
        self.are_shards_outdated |= namespaces != self.namespaces;
        self.namespaces = namespaces;
    }

    /// Returns the node's differences since the previous update. There may be none.
    pub fn poll(&mut self, publisher: &Publisher) -> Result<Update, Lagged> {
        let table = &publisher.table;
        let mut parts = Vec::new();
        for batch in table.batches_after(self.sent_batches).ok_or(Lagged)? {
            if !batch.cluster.is_empty() {
                parts.push(batch.cluster.clone());
            }
            for change in self.shards.iter().filter_map(|id| batch.others.get(id)) {
                parts.push(change.difference.clone());
                self.shards_digest += change.digest_change;
            }
            self.are_shards_outdated |= !self.shards.is_disjoint(&batch.changed_imports);
        }
        self.sent_batches = table.published_batches();

        if std::mem::take(&mut self.are_shards_outdated) {
            let needed = publisher.shards_for(&self.namespaces);
            parts.extend(self.shards.difference(&needed).map(empty_shard));
            parts.extend(
                needed
                    .difference(&self.shards)
                    .map(|id| table.complete_shard(id)),
            );
            self.shards_digest = table.total_digest(&needed);
            self.shards = needed;
        }
        Ok(self.update(publisher, parts))
    }

    fn update(&self, publisher: &Publisher, parts: Vec<Bytes>) -> Update {
        Update {
            parts,
            digest: (publisher.table.cluster_digest() + self.shards_digest).0,
        }
    }
}
