//! A digest of the whole state, for comparing replicas.

use sha2::{Digest, Sha256};

use crate::view::{StateError, View};

/// Returns a SHA-256 hash of the whole store. It is equal on any two replicas that have applied the same log up to the
/// same index, regardless of their storage engines and snapshots.
pub fn digest(view: &dyn View) -> Result<[u8; 32], StateError> {
    let mut hash = Sha256::new();
    for pair in view.scan(&[], &[0xFF]) {
        let (key, value) = pair?;
        for part in [&key, &value] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
    }
    Ok(hash.finalize().into())
}
