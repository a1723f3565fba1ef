//! Encoded xDS resources and subscriptions to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::{Message, Name};
use trireme_proxy_xds::pb::google::protobuf::Any;

/// An encoded xDS resource. The version is a digest of the encoding, so resources with the same name and version are
/// identical on every server.
#[derive(Debug, Clone, PartialEq)]
pub struct Resource {
    pub name: String,
    pub version: u64,
    pub body: Arc<Any>,
}

impl Resource {
    pub fn new<M: Message + Name>(name: impl Into<String>, message: &M) -> Resource {
        let body = trireme_proxy_xds::pack(message);
        Resource {
            name: name.into(),
            version: twox_hash::XxHash64::oneshot(0, &body.value),
            body: Arc::new(body),
        }
    }
}

/// The resources of one type that a proxy subscribes to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subscription {
    /// Wildcard subscription to all resources for the workload, as used for listeners and clusters.
    All,
    Names(BTreeSet<String>),
}

impl Subscription {
    pub fn contains(&self, name: &str) -> bool {
        match self {
            Subscription::All => true,
            Subscription::Names(names) => names.contains(name),
        }
    }
}
