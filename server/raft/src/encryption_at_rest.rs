//! Values that lie in the log, in the store and in snapshots in another form than they are written and read in, as those
//! that are encrypted.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use trireme_state::{Event, KeyValue, OperationResult, Reply, Txn};

use crate::error::ProposeError;

/// Stands between a replica and those who write and read through it. What it opens it has sealed, here or on another server.
pub trait Sealing: Send + Sync + 'static {
    /// Whether a transaction puts anything that is to be sealed.
    fn concerns(&self, txn: &Txn) -> bool;

    /// The transaction as it is to lie in the log. It may rest on more than before: one that is refused for that succeeds when
    /// it is proposed again.
    fn seal(&self, txn: Txn) -> BoxFuture<'_, Result<Txn, ProposeError>>;

    /// A value as it was written; `None` where it is kept like that, and where it cannot be opened.
    fn open(&self, key: &[u8], value: &[u8]) -> Option<Bytes>;
}

/// Opens what was found, in its place.
pub fn open_all<'a>(sealing: &dyn Sealing, found: impl Iterator<Item = &'a mut KeyValue>) {
    for kv in found {
        if let Some(value) = sealing.open(&kv.key, &kv.value) {
            kv.value = value;
        }
    }
}

/// The same for what a transaction has met.
pub fn open_reply(sealing: &dyn Sealing, reply: &mut Reply) {
    let Reply::Txn(reply) = reply else { return };
    let found = reply.results.iter_mut().filter_map(|result| match result {
        OperationResult::Put { previous } | OperationResult::Delete { previous } => {
            previous.as_mut()
        }
        OperationResult::Get { found } => found.as_mut(),
    });
    open_all(sealing, found);
}

/// An event as its watchers see it: the same one where nothing in it is sealed.
pub fn open_event(sealing: &dyn Sealing, event: &Arc<Event>) -> Arc<Event> {
    let open = |kv: &KeyValue| sealing.open(&kv.key, &kv.value);
    let value = open(&event.kv);
    let before = event.previous.as_ref().and_then(open);
    if value.is_none() && before.is_none() {
        return event.clone();
    }
    let mut opened = Event::clone(event);
    if let Some(value) = value {
        opened.kv.value = value;
    }
    if let (Some(previous), Some(before)) = (&mut opened.previous, before) {
        previous.value = before;
    }
    Arc::new(opened)
}

#[cfg(test)]
mod tests {
    use trireme_state::EventKind;

    use super::*;

    /// Seals by a mark in front.
    struct Marked;

    impl Sealing for Marked {
        fn concerns(&self, _: &Txn) -> bool {
            true
        }

        fn seal(&self, txn: Txn) -> BoxFuture<'_, Result<Txn, ProposeError>> {
            Box::pin(async { Ok(txn) })
        }

        fn open(&self, _: &[u8], value: &[u8]) -> Option<Bytes> {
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
    fn watchers_see_both_values_and_share_what_was_not_sealed() {
        for (value, before) in [("#new", "#old"), ("#new", "old"), ("new", "#old")] {
            let opened = open_event(&Marked, &event(value, before));
            assert_eq!(opened, event("new", "old"));
        }
        let plain = event("new", "old");
        assert!(Arc::ptr_eq(&open_event(&Marked, &plain), &plain));
    }

    #[test]
    fn a_reply_tells_what_there_was() {
        let reply = |value| {
            let previous = Some(kv(value));
            let mut reply = trireme_state::TxnReply::default();
            reply.results.push(OperationResult::Delete { previous });
            Reply::Txn(reply)
        };
        let mut sealed = reply("#old");
        open_reply(&Marked, &mut sealed);
        assert_eq!(sealed, reply("old"));
    }
}
