//! Encryption at rest: a hook that encrypts values before they enter the Raft log, the store and snapshots, and
//! decrypts them on read.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use trireme_state::{Event, KeyValue, OperationResult, Reply, Txn};

use crate::types::error::ProposeError;

/// Encrypts the values that are written through a replica, and decrypts the values that are read from it. An
/// implementation must be able to decrypt values that were encrypted on any server.
pub trait Encryption: Send + Sync + 'static {
    /// Returns true if the transaction writes a value that must be encrypted.
    fn applies_to(&self, txn: &Txn) -> bool;

    /// Returns the transaction with its values encrypted, in the form in which it is stored in the Raft log. An
    /// implementation may add preconditions to the transaction, for example that the encryption key has not changed. If
    /// such a precondition fails, encrypting and proposing the transaction again succeeds.
    fn encrypt(&self, txn: Txn) -> BoxFuture<'_, Result<Txn, ProposeError>>;

    /// Returns the plaintext of a value, or `None` if the value is not encrypted or cannot be decrypted.
    fn decrypt(&self, key: &[u8], value: &[u8]) -> Option<Bytes>;
}

/// Decrypts the values of a read result in place.
pub fn decrypt_all<'a>(encryption: &dyn Encryption, found: impl Iterator<Item = &'a mut KeyValue>) {
    for kv in found {
        if let Some(value) = encryption.decrypt(&kv.key, &kv.value) {
            kv.value = value;
        }
    }
}

/// Decrypts the values in a transaction's reply in place.
pub fn decrypt_reply(encryption: &dyn Encryption, reply: &mut Reply) {
    let Reply::Txn(reply) = reply else { return };
    let found = reply.results.iter_mut().filter_map(|result| match result {
        OperationResult::Put { previous } | OperationResult::Delete { previous } => {
            previous.as_mut()
        }
        OperationResult::Get { found } => found.as_mut(),
    });
    decrypt_all(encryption, found);
}

/// Returns a watch event with its values decrypted. An event without encrypted values is shared rather than copied.
pub fn decrypt_event(encryption: &dyn Encryption, event: &Arc<Event>) -> Arc<Event> {
    let decrypt = |kv: &KeyValue| encryption.decrypt(&kv.key, &kv.value);
    let value = decrypt(&event.kv);
    let before = event.previous.as_ref().and_then(decrypt);
    if value.is_none() && before.is_none() {
        return event.clone();
    }
    let mut decrypted = Event::clone(event);
    if let Some(value) = value {
        decrypted.kv.value = value;
    }
    if let (Some(previous), Some(before)) = (&mut decrypted.previous, before) {
        previous.value = before;
    }
    Arc::new(decrypted)
}

#[cfg(test)]
mod tests {
    use trireme_state::EventKind;

    use super::*;

    /// Fake encryption that marks encrypted values with the prefix `#`.
    struct PrefixEncryption;

    impl Encryption for PrefixEncryption {
        fn applies_to(&self, _: &Txn) -> bool {
            true
        }

        fn encrypt(&self, txn: Txn) -> BoxFuture<'_, Result<Txn, ProposeError>> {
            Box::pin(async { Ok(txn) })
        }

        fn decrypt(&self, _: &[u8], value: &[u8]) -> Option<Bytes> {
            value.strip_prefix(b"#").map(Bytes::copy_from_slice)
        }
    }

    fn kv(value: &'static str) -> KeyValue {
        KeyValue {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(value.as_bytes()),
            create_revision: 1,
            mod_revision: 2,
            version: 2,
        }
    }

    fn event(value: &'static str, before: &'static str) -> Arc<Event> {
        Arc::new(Event {
            kind: EventKind::Put,
            kv: kv(value),
            previous: Some(kv(before)),
        })
    }

    #[test]
    fn events_are_decrypted_and_plaintext_events_are_shared() {
        for (value, before) in [("#new", "#old"), ("#new", "old"), ("new", "#old")] {
            let decrypted = decrypt_event(&PrefixEncryption, &event(value, before));
            assert_eq!(decrypted, event("new", "old"));
        }
        let plain = event("new", "old");
        assert!(Arc::ptr_eq(
            &decrypt_event(&PrefixEncryption, &plain),
            &plain
        ));
    }

    #[test]
    fn previous_value_in_a_reply_is_decrypted() {
        let reply = |value| {
            let previous = Some(kv(value));
            let mut reply = trireme_state::TxnReply::default();
            reply.results.push(OperationResult::Delete { previous });
            Reply::Txn(reply)
        };
        let mut encrypted = reply("#old");
        decrypt_reply(&PrefixEncryption, &mut encrypted);
        assert_eq!(encrypted, reply("old"));
    }
}
