//! Integrity of a running replica's store: finding damage, stopping the replica, and repairing it.
//!
//! Scrubs and the leader's [`consistency`] check find damage, the [`quarantine`] takes the replica out of service, and
//! [`repair`] replaces it under a new ID. The check at startup is [`store_check`](crate::storage::store_check).

pub mod consistency;
pub mod divergence;
pub mod quarantine;
pub mod repair;
pub mod slice_hash;
