//! Storage: the Raft log and the state machine on a storage engine.
//!
//! [`engine`] is the interface to the disk, and [`rocks`] implements it. [`log`] and [`state_machine`] implement
//! openraft's storage traits on an engine. The state machine publishes its progress and its events through [`applied`]
//! and [`etcd_feed`]. Nothing in this part uses the network or a running Raft node.

pub mod applied;
#[cfg(test)]
mod conformance;
pub mod disk_space;
pub mod encryption_at_rest;
pub mod engine;
pub mod etcd_feed;
pub mod force_new_cluster;
pub mod key_space;
pub mod log;
pub mod retention;
pub mod rocks;
pub mod salvage;
pub mod snapshot;
pub mod state_machine;
pub mod store_check;
pub mod term_history;
