//! A server's place in its cluster: startup, joining, Raft membership, requests to other servers, and health.

pub(crate) mod clone_check;
pub(crate) mod heartbeats;
pub(crate) mod join;
pub(crate) mod membership;
pub mod peer_query;
pub(crate) mod peers;
pub(crate) mod startup;
pub mod status;
