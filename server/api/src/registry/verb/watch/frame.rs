//! A cache of encoded watch events, so that each event is parsed and serialized once for all watchers.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use trireme_model::Value;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_raft::WatchBatch;
use trireme_rules::kinds::KindRules;
use trireme_rules::protobuf;
use trireme_rules::table::write_partial;
use trireme_state::{Event, EventKind, Revision};

use crate::conversion;
use crate::egress::Egress;
use crate::registry::Registry;
use crate::storage::document::Document;
use crate::storage::network_view;
use crate::storage::store::{Stored, event_bytes};

/// Maximum number of watch events in the cache of encoded events. This is about one second of events in the busiest
/// cluster. A watcher that lags further behind encodes the events itself.
const MAX_EVENTS: usize = 2048;
/// Maximum total size of the cached objects, in stored bytes. The parsed and encoded forms of the objects take about
/// four times as much memory.
const MAX_BYTES: usize = 2 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventType {
    Added,
    Modified,
    Deleted,
}

impl EventType {
    pub fn name(self) -> &'static str {
        match self {
            EventType::Added => "ADDED",
            EventType::Modified => "MODIFIED",
            EventType::Deleted => "DELETED",
        }
    }
}

/// A watch event that all watchers of one API version share. It caches the parsed objects and their encodings, each
/// computed on first use.
pub(crate) struct SharedEvent {
    kind: Kind,
    event: Arc<Event>,
    current: OnceLock<Value>,
    previous: OnceLock<Value>,
    frames: [OnceLock<Bytes>; 3],
    partial_frames: [OnceLock<Bytes>; 3],
    protobuf_frames: [OnceLock<Bytes>; 3],
    partial_protobuf_frames: [OnceLock<Bytes>; 3],
    network_views: [OnceLock<Bytes>; 3],
}

impl SharedEvent {
    fn new(kind: &Kind, event: Arc<Event>) -> SharedEvent {
        SharedEvent {
            kind: kind.clone(),
            event,
            current: OnceLock::new(),
            previous: OnceLock::new(),
            frames: Default::default(),
            partial_frames: Default::default(),
            protobuf_frames: Default::default(),
            partial_protobuf_frames: Default::default(),
            network_views: Default::default(),
        }
    }

    pub fn event(&self) -> &Event {
        &self.event
    }

    /// Returns the object after the event.
    pub fn current(&self) -> Result<Option<&Value>, Status> {
        parsed(&self.current, &self.kind, Some(Stored::new(&self.event.kv)))
    }

    /// Returns the object before the event, with the event's resourceVersion.
    pub fn previous(&self) -> Result<Option<&Value>, Status> {
        parsed(&self.previous, &self.kind, self.last())
    }

    fn last(&self) -> Option<Stored> {
        let previous = self.event.previous.as_ref()?;
        Some(Stored {
            raw: previous.value.clone(),
            mod_revision: self.event.kv.mod_revision,
        })
    }

    /// Returns the object to send with an event of this type.
    pub fn document(&self, event_type: EventType) -> Result<Document, Status> {
        let converted = match event_type {
            EventType::Deleted => &self.previous,
            EventType::Added | EventType::Modified => &self.current,
        };
        if conversion::is_needed(&self.kind)
            && let Some(value) = converted.get()
        {
            return Ok(Document::Value(value.clone()));
        }
        let stored = match event_type {
            EventType::Deleted => self.last().ok_or_else(|| {
                Status::expired(
                    "too old resource version: the object before this event has been compacted",
                )
            })?,
            EventType::Added | EventType::Modified => Stored::new(&self.event.kv),
        };
        Document::of(&self.kind, stored)
    }

    /// Returns the JSON line `{"type":…,"object":…}` for REST watchers of full objects.
    pub fn frame(&self, event_type: EventType) -> Result<Bytes, Status> {
        cached(&self.frames[event_type as usize], || {
            Ok(frame(event_type.name(), &self.document(event_type)?))
        })
    }

    /// Returns the JSON line for metadata-only watchers.
    pub fn partial_frame(&self, event_type: EventType) -> Result<Bytes, Status> {
        cached(&self.partial_frames[event_type as usize], || {
            let document = self.document(event_type)?;
            Ok(partial_frame(event_type.name(), &document))
        })
    }

    pub fn protobuf_frame(&self, event_type: EventType) -> Result<Bytes, Status> {
        cached(&self.protobuf_frames[event_type as usize], || {
            to_protobuf(&self.frame(event_type)?)
        })
    }

    pub fn partial_protobuf_frame(&self, event_type: EventType) -> Result<Bytes, Status> {
        cached(&self.partial_protobuf_frames[event_type as usize], || {
            to_protobuf(&self.partial_frame(event_type)?)
        })
    }

    /// Returns the JSON of the [network view](network_view) of the event's object.
    pub fn network_view(&self, event_type: EventType) -> Result<Bytes, Status> {
        cached(&self.network_views[event_type as usize], || {
            let view = network_view::of(&self.kind, &self.document(event_type)?.into_value()?);
            Ok(view.to_string().into())
        })
    }

    /// Returns the JSON of the event's object, without the surrounding `{"type":…,"object":…}` of the watch event.
    pub fn object(&self, event_type: EventType) -> Result<Bytes, Status> {
        let frame = self.frame(event_type)?;
        Ok(frame.slice(head(event_type.name()).len()..frame.len() - TAIL.len()))
    }
}

fn cached(
    slot: &OnceLock<Bytes>,
    encode: impl FnOnce() -> Result<Bytes, Status>,
) -> Result<Bytes, Status> {
    if let Some(bytes) = slot.get() {
        return Ok(bytes.clone());
    }
    let bytes = encode()?;
    Ok(slot.get_or_init(|| bytes).clone())
}

/// All events of a watched range up to `revision` that have not been delivered yet. There may be none.
#[derive(Default)]
pub(super) struct Batch {
    pub revision: Revision,
    pub events: Vec<Arc<SharedEvent>>,
    /// Stored size of the events' objects.
    pub bytes: usize,
}

impl Batch {
    pub fn share(registry: &Registry, kind: &Kind, stored: &WatchBatch) -> Batch {
        let current = registry.current_kind(kind);
        let kind = current.as_ref().unwrap_or(kind);
        let share = |event| registry.frames.share(kind, event);
        Batch {
            revision: stored.revision,
            events: stored.events.iter().map(share).collect(),
            bytes: event_bytes(&stored.events),
        }
    }

    pub fn extend(&mut self, later: &Batch) {
        self.revision = later.revision;
        self.events.extend_from_slice(&later.events);
        self.bytes += later.bytes;
    }
}

/// Converts the custom resources in these events to the watched version. This happens once for all watchers, and in one
/// batch if a webhook is involved.
pub(crate) async fn convert(
    egress: &Egress,
    kind: &Kind,
    events: &[Arc<SharedEvent>],
) -> Result<(), Status> {
    if events.is_empty() || !conversion::is_needed(kind) {
        return Ok(());
    }
    let mut slots = Vec::new();
    let mut stored = Vec::new();
    for shared in events {
        let current = match shared.event.kind {
            EventKind::Put => Some(Stored::new(&shared.event.kv)),
            EventKind::Delete => None,
        };
        for (slot, object) in [
            (&shared.current, current),
            (&shared.previous, shared.last()),
        ] {
            if slot.get().is_none()
                && let Some(object) = object
            {
                slots.push(slot);
                stored.push(object);
            }
        }
    }
    // Boxed so that the future of every watch does not have room for a webhook call.
    let values = Box::pin(conversion::values(egress, kind, &stored)).await?;
    for (slot, value) in slots.into_iter().zip(values) {
        // If another watcher has already cached the converted object for this event, keep that copy.
        slot.get_or_init(|| value);
    }
    Ok(())
}

/// Encodes one watch event as a JSON line.
pub(crate) fn frame(event_type: &str, document: &Document) -> Bytes {
    line(event_type, |out| document.write_json(out))
}

/// Encodes one watch event as a JSON line with only the object's metadata.
pub(crate) fn partial_frame(event_type: &str, document: &Document) -> Bytes {
    line(event_type, |out| {
        write_partial(out, |out| document.write_metadata(out));
    })
}

pub(crate) fn line(event_type: &str, object: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut out = head(event_type).into_bytes();
    object(&mut out);
    out.extend_from_slice(TAIL);
    out.into()
}

/// Re-encodes the JSON line of a watch event as a protobuf frame.
pub(crate) fn to_protobuf(line: &[u8]) -> Result<Bytes, Status> {
    let failed =
        |error: &dyn Display| Status::internal(format!("failed to encode a watch event: {error}"));
    let event = serde_json::from_slice(line).map_err(|error| failed(&error))?;
    let frame = protobuf::encode_event(&event).map_err(|error| failed(&error))?;
    Ok(frame.into())
}

/// Returns the part of a JSON line that precedes the object.
fn head(event_type: &str) -> String {
    format!("{{\"type\":\"{event_type}\",\"object\":")
}

const TAIL: &[u8] = b"}\n";

fn parsed<'a>(
    slot: &'a OnceLock<Value>,
    kind: &Kind,
    stored: Option<Stored>,
) -> Result<Option<&'a Value>, Status> {
    if slot.get().is_none() {
        let Some(stored) = stored else {
            return Ok(None);
        };
        let mut value = stored.value()?;
        kind.to_served(&mut value);
        return Ok(Some(slot.get_or_init(|| value)));
    }
    Ok(slot.get())
}

/// The key of a cached watch event: its revision, its storage key and the watched kind. The kind distinguishes API
/// versions of the same stored object.
type EventKey = (Revision, Bytes, Kind);

#[derive(Default)]
struct CachedEvents {
    /// The cached events, ordered by revision.
    events: BTreeMap<EventKey, Arc<SharedEvent>>,
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct FrameCache {
    cached: Mutex<CachedEvents>,
}

fn size(event: &Event) -> usize {
    event.kv.value.len()
        + event
            .previous
            .as_ref()
            .map_or(0, |previous| previous.value.len())
}

impl FrameCache {
    pub fn share(&self, kind: &Kind, event: &Arc<Event>) -> Arc<SharedEvent> {
        let key = (event.kv.mod_revision, event.kv.key.clone(), kind.clone());
        let fresh = || Arc::new(SharedEvent::new(kind, event.clone()));
        let Ok(mut cached) = self.cached.lock() else {
            return fresh();
        };
        if let Some(shared) = cached.events.get(&key) {
            return shared.clone();
        }
        let oldest = cached
            .events
            .first_key_value()
            .map_or(0, |((revision, ..), _)| *revision);
        if cached.is_full() && event.kv.mod_revision < oldest {
            // Do not cache this old event. It belongs to a lagging watcher, and must not evict events that other
            // watchers are about to read.
            return fresh();
        }
        let shared = fresh();
        cached.bytes += size(event);
        cached.events.insert(key, shared.clone());
        while cached.is_over_limit() {
            match cached.events.pop_first() {
                Some((_, dropped)) => cached.bytes -= size(&dropped.event),
                None => break,
            }
        }
        shared
    }
}

impl CachedEvents {
    fn is_full(&self) -> bool {
        self.events.len() >= MAX_EVENTS || self.bytes >= MAX_BYTES
    }

    fn is_over_limit(&self) -> bool {
        self.events.len() > MAX_EVENTS || self.bytes > MAX_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_model::kinds;
    use trireme_state::KeyValue;

    fn event(
        revision: Revision,
        value: &'static str,
        previous: Option<&'static str>,
    ) -> Arc<Event> {
        let kv = |value: &'static str, mod_revision| KeyValue {
            key: "/registry/pods/a/b".into(),
            value: value.into(),
            create_revision: 1,
            mod_revision,
            version: 1,
        };
        Arc::new(Event {
            kind: if value.is_empty() {
                EventKind::Delete
            } else {
                EventKind::Put
            },
            kv: kv(value, revision),
            previous: previous.map(|previous| kv(previous, revision - 1)),
        })
    }

    #[test]
    fn a_deletion_carries_the_last_object_at_the_deletions_version() {
        let cache = FrameCache::default();
        let event = event(9, "", Some(r#"{"metadata":{"name":"b"},"kind":"Pod"}"#));
        let shared = cache.share(kinds::POD, &event);
        let line = shared.frame(EventType::Deleted).unwrap();
        assert_eq!(
            line,
            "{\"type\":\"DELETED\",\"object\":{\"metadata\":{\"resourceVersion\":\"9\",\"name\":\"b\"},\"kind\":\"Pod\"}}\n"
        );
        assert_eq!(
            shared.object(EventType::Deleted).unwrap(),
            "{\"metadata\":{\"resourceVersion\":\"9\",\"name\":\"b\"},\"kind\":\"Pod\"}"
        );
        assert_eq!(
            shared.partial_frame(EventType::Deleted).unwrap(),
            "{\"type\":\"DELETED\",\"object\":{\"kind\":\"PartialObjectMetadata\",\"apiVersion\":\"meta.k8s.io/v1\",\"metadata\":{\"resourceVersion\":\"9\",\"name\":\"b\"}}}\n"
        );
    }

    #[test]
    fn events_are_shared_and_old_ones_evicted() {
        let cache = FrameCache::default();
        let first = event(1, r#"{"metadata":{"name":"b"}}"#, None);
        assert!(Arc::ptr_eq(
            &cache.share(kinds::POD, &first),
            &cache.share(kinds::POD, &first)
        ));
        for revision in 2..=(MAX_EVENTS as u64 + 10) {
            cache.share(
                kinds::POD,
                &event(revision, r#"{"metadata":{"name":"b"}}"#, None),
            );
        }
        assert_eq!(cache.cached.lock().unwrap().events.len(), MAX_EVENTS);
        let bytes: usize = cache
            .cached
            .lock()
            .unwrap()
            .events
            .values()
            .map(|shared| size(shared.event()))
            .sum();
        assert_eq!(cache.cached.lock().unwrap().bytes, bytes);
        // An event that is older than everything in the full cache is still returned to a lagging watcher, but is not
        // cached.
        assert!(!Arc::ptr_eq(
            &cache.share(kinds::POD, &first),
            &cache.share(kinds::POD, &first)
        ));
    }
}
