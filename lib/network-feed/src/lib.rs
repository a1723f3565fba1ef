//! The network feed: what a node needs to know about other nodes, Services and NetworkPolicies, as compact differences.
//!
//! **Inputs:** Nodes, Services, EndpointSlices, Namespaces, NetworkPolicies and pods. **Output:** a [`View`] on each node.
//!
//! A server's [`Publisher`] reduces the objects to *records*. A record has a key, a value and a set of members, such as the
//! endpoints of an EndpointSlice. Each record belongs to one *shard*:
//!
//! | Shard | Records | Receivers |
//! |---|---|---|
//! | Cluster, divided by a hash of the key | Nodes, Services and EndpointSlices | All nodes |
//! | One for each namespace | Its labels and policies, and the peers that they select within it | The nodes that subscribe to the namespace |
//! | One for each other [peer set](policy::PeerSet) | The peers that a namespace selector or a named port selects | The nodes that receive a policy that uses it |
//!
//! The publisher encodes each batch of differences once. A [`Subscription`] picks the parts that one node needs, and the
//! node's [`View`] applies them.
//!
//! Every shard has a *digest* of its contents, which is the same on all servers. A node that connects sends its digests,
//! and receives the shards that differ. That one mechanism handles a failover, a slow node, a compaction and a restored
//! backup. Each update also ends with the sum of the digests, so a node detects a lost or reordered difference.
//!
//! **Invariants**
//! - After every update, a view equals the publisher's records at one moment. A policy never arrives without its peers.
//! - Releases must understand each other's records. Add fields and record kinds, but change none.
//!
//! Out of scope: the transport, the timing of batches and the kernel's rules.

#![forbid(unsafe_code)]

pub mod endpoints;
mod mirror;
pub mod node;
mod node_names;
mod peer_index;
pub mod policy;
mod publisher;
pub mod service;
mod shared_map;
mod slices;
mod subscription;
mod table;
mod view;
mod wire;

pub use publisher::{InvalidObject, PUBLISHED_KINDS, Publisher};
pub use shared_map::SharedMap;
pub use slices::Slices;
pub use subscription::{Lagged, Subscription, Update};
pub use view::{ApplyError, Changed, Nodes, Policies, Services, View};
pub use wire::{Digest, Digests};

/// The namespace and name of an object.
pub type ObjectKey = (String, String);

pub type Labels = std::collections::BTreeMap<String, String>;
