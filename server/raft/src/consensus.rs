//! The local Raft node, and the state that is derived from it: leadership, contact with the quorum, apply progress and
//! status.
//!
//! The later parts reach openraft through [`node::RaftNode`].

pub mod apply_waiter;
pub mod disk_stall;
pub mod leadership;
pub mod node;
pub mod quorum_health;
pub mod status;
