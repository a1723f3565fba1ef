//! Reads and watches objects directly in the local replica, for the server's own informers.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use trireme_controllers::ObjectKey;
use trireme_model::kinds::Kind;
use trireme_model::meta::{self, Skip};
use trireme_raft::{ReadError, Replica, Watch, WatchBatch, WatchError};
use trireme_state::{Event, EventKind, KeyValue, RangeError, RangeReply, RangeRequest, Revision};

/// Storage key prefix of all objects.
const REGISTRY: &str = "/registry/";
/// An informer pauses this long after events that required no work. A stream of unrelated writes then wakes its thread
/// once per pause instead of once per write.
pub const UNAFFECTED_PAUSE: Duration = Duration::from_millis(10);
/// In a busy cluster, an informer lets events accumulate for this long, so that it can skip more superseded ones.
pub const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// Delay before a failed read of the local replica is repeated.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Bounds the memory of a list that is read page by page.
pub const PAGE_BYTES: usize = 256 << 10;

/// The reason that an informer has stopped, and must list its objects again.
#[derive(Debug, thiserror::Error)]
pub enum InformerError {
    #[error(transparent)]
    ReadBarrier(#[from] ReadError),
    #[error(transparent)]
    Range(#[from] RangeError),
    #[error(transparent)]
    Watch(#[from] WatchError),
    #[error("the local Raft replica has stopped")]
    ReplicaStopped,
    #[error("the server is stopping")]
    ServerStopping,
}

/// Returns the batch that a watch has yielded, or the reason that the watch has ended.
pub fn require_batch(
    item: Option<Result<WatchBatch, WatchError>>,
) -> Result<WatchBatch, InformerError> {
    match item {
        Some(batch) => Ok(batch?),
        None => Err(InformerError::ReplicaStopped),
    }
}

/// Removes each write that a later one replaces, so that the object is decoded once. Deletions stay, and so does the last
/// write before each.
pub fn remove_superseded(events: &mut Vec<Arc<Event>>) {
    let mut written_later = HashSet::new();
    events.reverse();
    events.retain(|event| match event.kind {
        EventKind::Put => written_later.insert(event.kv.key.clone()),
        EventKind::Delete => {
            written_later.remove(&event.kv.key);
            true
        }
    });
    events.reverse();
}

/// Returns the key range for a prefix that ends with a slash. `0` is the byte after `/`.
pub fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    let end = format!("{}0", prefix.trim_end_matches('/'));
    (prefix.to_owned().into(), end.into())
}

/// Watches all objects for changes after a revision.
pub fn watch(replica: &Replica, after: Revision) -> Result<Watch, RangeError> {
    let (start, end) = prefix_range(REGISTRY);
    replica.watch(start, end, after)
}

/// Lists the objects of a kind at a revision.
pub fn all(
    replica: &Replica,
    kind: &Kind,
    revision: Revision,
) -> Result<Vec<KeyValue>, RangeError> {
    with_prefix(replica, &kind.prefix(None), revision)
}

/// Lists a key range page by page, at one revision or else at the latest for each page. An error ends the list.
pub fn pages(
    replica: &Replica,
    (start, end): (Bytes, Bytes),
    revision: Option<Revision>,
) -> impl Iterator<Item = Result<Vec<KeyValue>, RangeError>> {
    let mut next_start = Some(start);
    std::iter::from_fn(move || {
        let page = replica.range(&RangeRequest {
            start: next_start.take()?,
            end: end.clone(),
            revision,
            limit_bytes: PAGE_BYTES,
            skip_count: true,
            ..RangeRequest::default()
        });
        Some(page.map(|page| {
            next_start = next_page_start(&page);
            page.kvs
        }))
    })
}

/// Returns the start of the page that follows this one, if there is one.
pub fn next_page_start(page: &RangeReply) -> Option<Bytes> {
    let last = page.kvs.last().filter(|_| page.more)?;
    Some([&last.key[..], &[0]].concat().into())
}

/// Reads one object from the local replica, which puts no load on other servers.
pub fn get(replica: &Replica, kind: &Kind, namespace: &str, name: &str) -> Option<Value> {
    let request = RangeRequest {
        start: kind.key(namespace, name).into(),
        ..RangeRequest::default()
    };
    object(replica.range(&request).ok()?.kvs.first()?)
}

pub fn with_prefix(
    replica: &Replica,
    prefix: &str,
    revision: Revision,
) -> Result<Vec<KeyValue>, RangeError> {
    let (start, end) = prefix_range(prefix);
    let reply = replica.range(&RangeRequest {
        start,
        end,
        revision: Some(revision),
        ..RangeRequest::default()
    })?;
    Ok(reply.kvs)
}

pub fn key(kind: &Kind, kv: &KeyValue) -> Option<ObjectKey> {
    let (namespace, name) = kind.parse_key(std::str::from_utf8(&kv.key).ok()?)?;
    Some(ObjectKey::new(namespace, name))
}

/// Decodes a stored object, with its `resourceVersion` set and without `managedFields`.
pub fn object(kv: &KeyValue) -> Option<Value> {
    object_without(kv, Skip(&[Skip::MANAGED_FIELDS]))
}

/// Decodes a stored object, with its `resourceVersion` set and without the skipped fields.
pub fn object_without(kv: &KeyValue, skip: Skip<'_>) -> Option<Value> {
    let mut value: Value = meta::read_without(&kv.value, skip)
        .inspect_err(|error| {
            let key = String::from_utf8_lossy(&kv.key);
            tracing::error!(%key, %error, "failed to parse a stored object as JSON");
        })
        .ok()?;
    meta::set_resource_version(&mut value, &kv.mod_revision.to_string());
    Some(value)
}

/// Yields the existing keys under a prefix, and then every key that is written there. It ignores deletions, and may yield
/// a key twice.
pub struct PutFeed {
    replica: Arc<Replica>,
    start: Bytes,
    end: Bytes,
    watch: Option<Watch>,
    /// The start of the next page, while the feed lists.
    cursor: Option<Bytes>,
}

impl PutFeed {
    pub fn new(replica: Arc<Replica>, prefix: &str) -> PutFeed {
        let (start, end) = prefix_range(prefix);
        PutFeed {
            replica,
            start,
            end,
            watch: None,
            cursor: None,
        }
    }

    /// Returns the next keys, of which there may be none. After an error, it lists again.
    pub async fn next(&mut self) -> Vec<KeyValue> {
        match self.try_next().await {
            Ok(written) => written,
            Err(error) => {
                tracing::debug!(%error, "failed to follow the local replica; listing again");
                self.watch = None;
                tokio::time::sleep(RETRY_INTERVAL).await;
                Vec::new()
            }
        }
    }

    async fn try_next(&mut self) -> Result<Vec<KeyValue>, InformerError> {
        let Some(watch) = &mut self.watch else {
            let revision = self.replica.revision();
            let watch = self
                .replica
                .watch(self.start.clone(), self.end.clone(), revision)?;
            self.watch = Some(watch);
            self.cursor = Some(self.start.clone());
            return Ok(Vec::new());
        };
        let Some(start) = self.cursor.take() else {
            let events = require_batch(watch.next().await)?.events;
            let puts = events.iter().filter(|event| event.kind == EventKind::Put);
            return Ok(puts.map(|event| event.kv.clone()).collect());
        };

        tokio::task::yield_now().await;
        let page = self.replica.range(&RangeRequest {
            start,
            end: self.end.clone(),
            limit_bytes: PAGE_BYTES,
            skip_count: true,
            ..RangeRequest::default()
        })?;
        self.cursor = next_page_start(&page);
        Ok(page.kvs)
    }
}
