//! Secrets, encrypted at rest: what lies on the disk of a server, or in a backup, shows none.
//!
//! A Secret is sealed where it is proposed and opened where it is read ([`Keyring`]), so the log, the store and snapshots hold
//! the same sealed bytes on all servers, and everybody above the replica sees what was written. The sealing keys are stored
//! beside the Secrets, themselves sealed by the cluster's [root]:
//!
//! ```text
//! /sealing/current         the key that Secrets are sealed by
//! /sealing/old/NUMBER      one that some may still be sealed by, or their history
//! ```
//!
//! Every transaction that puts a Secret rests on `/sealing/current` as it was. So from the revision on that exchanges it,
//! or makes it, no Secret is written in the old form, on whichever server, and one pass over all of them (`upkeep`) is enough.
//! An old key goes when no revision that can be read needs it.
//!
//! A release before [`ENCRYPTION_CLUSTER_VERSION`] reads no sealed Secret: until all members have agreed on that level, there is no key,
//! and Secrets lie there in plain text.

mod keyring;
mod reencrypt;
pub mod root;
#[cfg(test)]
pub(crate) mod tests;

pub use keyring::Keyring;

use trireme_state::ClusterVersion;

/// The level that a cluster must have agreed on before it seals.
pub(crate) const ENCRYPTION_CLUSTER_VERSION: ClusterVersion = 2;
const CURRENT_KEY: &str = "/sealing/current";
const OLD_KEY_PREFIX: &str = "/sealing/old/";
/// All keys, as a range.
const KEY_RANGE: [&str; 2] = ["/sealing/", "/sealing0"];
