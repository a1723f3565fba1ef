//! Reads past watch events from the store, for watches that start at an old revision or have fallen behind.

use bytes::Bytes;

use crate::command::{Event, EventKind, KeyValue, RangeError, Revision};
use crate::layout::{
    Change, Meta, Record, changes_end, changes_key, decode_changes, history_key, live_key,
    parse_changes_key,
};
use crate::view::{StateError, View};

/// A page of events ends with the revision at which the values in its events reach this size. The limit bounds the
/// memory and the time that one read takes when a watch catches up on large objects.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// All events of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionEvents {
    pub revision: Revision,
    pub events: Vec<Event>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventPage {
    /// The revisions that have matching events, in ascending order.
    pub revisions: Vec<RevisionEvents>,
    /// The last revision that was scanned. The next page starts after it.
    pub through: Revision,
    /// The latest revision of the store. The page is the last page if `through` has reached this revision.
    pub newest: Revision,
}

/// Returns the events after revision `after` for the keys from `start` to `end`, or only for `start` if `end` is empty.
/// Scans at most `limit` revisions, and stops earlier if the events are large.
pub fn events(
    view: &dyn View,
    start: &[u8],
    end: &[u8],
    after: Revision,
    limit: usize,
) -> Result<EventPage, RangeError> {
    let meta = Meta::read(view)?;
    if after < meta.compacted {
        return Err(RangeError::Compacted {
            requested: after,
            oldest: meta.compacted,
        });
    }

    let mut page = EventPage {
        revisions: Vec::new(),
        through: after.min(meta.revision),
        newest: meta.revision,
    };
    if after >= meta.revision {
        return Ok(page);
    }

    let mut scanned = 0;
    let mut bytes = 0;
    for pair in view
        .scan(&changes_key(after + 1), &changes_end())
        .take(limit)
    {
        scanned += 1;
        let (store_key, value) = pair?;
        let revision = parse_changes_key(&store_key)?;
        let mut found = Vec::new();
        for change in decode_changes(&store_key, &value)? {
            if in_range(&change.key, start, end) {
                let event = event(view, revision, change)?;
                bytes += event.kv.value.len();
                bytes += event.previous.as_ref().map_or(0, |kv| kv.value.len());
                found.push(event);
            }
        }
        if !found.is_empty() {
            page.revisions.push(RevisionEvents {
                revision,
                events: found,
            });
        }
        page.through = revision;
        if bytes >= MAX_PAGE_BYTES {
            return Ok(page);
        }
    }

    if scanned < limit {
        // The scan ended before reaching `limit`, so there are no later changes and the page extends to the latest
        // revision. This also covers an empty store, which is at revision 1 but has no stored changes for it.
        page.through = meta.revision;
    }
    Ok(page)
}

/// Returns true if a key is in a range, with the semantics of [`RangeRequest`](crate::RangeRequest).
pub fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    if end.is_empty() {
        key == start
    } else {
        start <= key && key < end
    }
}

fn event(view: &dyn View, revision: Revision, change: Change) -> Result<Event, StateError> {
    let previous = match change.replaced {
        0 => None,
        replaced => version(view, &change.key, replaced)?,
    };
    let kv = match change.kind {
        EventKind::Delete => Record::deletion(revision).into_key_value(change.key),
        EventKind::Put => version(view, &change.key, revision)?.ok_or(StateError::Corrupt {
            what: "missing version",
            key: change.key,
        })?,
    };
    Ok(Event {
        kind: change.kind,
        kv,
        previous,
    })
}

/// Returns the version of a key that was written at exactly this revision.
fn version(
    view: &dyn View,
    key: &Bytes,
    revision: Revision,
) -> Result<Option<KeyValue>, StateError> {
    for store_key in [live_key(key), history_key(key, revision)] {
        if let Some(value) = view.get(&store_key)? {
            let record = Record::decode(&store_key, value)?;
            if record.mod_revision == revision {
                return Ok(Some(record.into_key_value(key.clone())));
            }
        }
    }
    Ok(None)
}
