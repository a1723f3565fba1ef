//! Integrity of a running replica's store: finding damage, stopping the replica, and repairing it.
//!
//! Scrubs, the leader's [`consistency`] check and a follower's [`log_conflict`] check find damage. The [`quarantine`]
//! takes the replica out of service, and [`repair`] replaces it under a new ID. The check at startup is
//! [`store_check`](crate::storage::store_check).

pub mod consistency;
pub mod divergence;
pub mod log_conflict;
pub mod quarantine;
pub mod repair;
pub mod slice_hash;
