//! Commands and waits for tests that fill a store and free its space.

use std::time::{Duration, Instant};

use bytes::Bytes;
use trireme_state::{Command, Operation, Txn};

pub fn delete(key: impl Into<Bytes>) -> Command {
    Command::Txn(Txn {
        success: vec![Operation::Delete { key: key.into() }],
        ..Txn::default()
    })
}

/// Returns a value that does not compress.
pub fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let provider = trireme_identity::crypto_provider();
    provider.secure_random.fill(&mut bytes).unwrap();
    bytes
}

/// Waits until a condition holds, and panics on timeout.
pub async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + super::TIMEOUT;
    while !condition().await {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
