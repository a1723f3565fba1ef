//! Writes a new version of a key.

use bytes::Bytes;

use crate::layout::{Change, Record, history_key, live_key};
use crate::{Event, EventKind, KeyValue, Overlay, Revision};

/// Puts a value, or deletes the key if there is none. `previous` is the current version, which moves to the history. A
/// revision may write each key only once.
pub(crate) fn write(
    store: &mut Overlay<'_>,
    key: Bytes,
    value: Option<Bytes>,
    previous: Option<KeyValue>,
    revision: Revision,
) -> (Change, Event) {
    if let Some(KeyValue {
        value,
        create_revision,
        mod_revision,
        version,
        ..
    }) = previous.clone()
    {
        store.put(
            history_key(&key, mod_revision),
            Record {
                create_revision,
                mod_revision,
                version,
                value,
            }
            .encode(),
        );
    }

    let (kind, record) = match value {
        Some(value) => {
            let (create_revision, version) = previous
                .as_ref()
                .map_or((revision, 1), |kv| (kv.create_revision, kv.version + 1));
            let record = Record {
                create_revision,
                mod_revision: revision,
                version,
                value,
            };
            store.put(live_key(&key), record.encode());
            (EventKind::Put, record)
        }
        None => {
            let record = Record::deletion(revision);
            store.delete(live_key(&key));
            store.put(history_key(&key, revision), record.encode());
            (EventKind::Delete, record)
        }
    };

    let change = Change {
        kind,
        key: key.clone(),
        replaced: previous.as_ref().map_or(0, |kv| kv.mod_revision),
    };
    (
        change,
        Event {
            kind,
            kv: record.into_key_value(key),
            previous,
        },
    )
}
