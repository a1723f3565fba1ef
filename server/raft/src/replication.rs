//! Log replication and snapshot transfers.
//!
//! On the leader, [`network`] sends openraft's requests. On a follower, [`append`] passes them to openraft. A follower
//! whose entries have been purged receives a [`snapshot`].

pub mod append;
mod heartbeat;
pub mod network;
mod rpc_error;
pub mod snapshot;
