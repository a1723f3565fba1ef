//! Storage: reads and conditional writes on the local replica, watch caches, and the kinds that CRDs define.

pub(crate) mod crd;
pub(crate) mod document;
pub(crate) mod network_view;
mod node_topology;
pub(crate) mod quorum_monitor;
pub mod revocation;
pub(crate) mod store;
pub(crate) mod watch_index;
