//! Encryption at rest for Secrets: neither a server's disk nor a backup contains them in plaintext.
//!
//! The [`Keyring`] encrypts a Secret when it is proposed and decrypts it when it is read. The log, the store and
//! snapshots therefore contain the same ciphertext on all servers, and all layers above the replica see plaintext. The
//! encryption keys are kept in the same store as the Secrets, encrypted by the cluster's [root] key:
//!
//! ```text
//! /sealing/current         the key that encrypts new writes
//! /sealing/old/NUMBER      a previous key that Secrets or their history may still need
//! ```
//!
//! Every transaction that writes a Secret is conditional on the revision of `/sealing/current`. Once the current key is
//! created or rotated, no server can write a Secret in plaintext or with the previous key. A single pass over all
//! Secrets (`reencrypt`) is therefore enough to move them to the new key. An old key is deleted when no readable
//! revision needs it.
//!
//! Releases before cluster version `ENCRYPTION_CLUSTER_VERSION` cannot read encrypted Secrets. Until the upgrade to
//! that version is finalized, there is no key and Secrets are stored in plaintext.

mod keyring;
mod reencrypt;
pub mod root;
#[cfg(test)]
pub(crate) mod tests;

pub use keyring::Keyring;
pub(crate) use keyring::find_root_key;

use trireme_state::ClusterVersion;

/// The first cluster version at which Secrets are encrypted at rest.
pub(crate) const ENCRYPTION_CLUSTER_VERSION: ClusterVersion = 2;
const CURRENT_KEY: &str = "/sealing/current";
const OLD_KEY_PREFIX: &str = "/sealing/old/";
/// Storage key range that contains all encryption keys.
const KEY_RANGE: [&str; 2] = ["/sealing/", "/sealing0"];
