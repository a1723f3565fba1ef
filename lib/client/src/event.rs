//! Event recorder with deduplication and rate limiting, like client-go's `EventCorrelator`.
//!
//! A repeated event increments the count of the existing Event object. For each object, a burst of events is allowed,
//! and after that one event every five minutes. Events are best-effort: recording never blocks, and events are dropped
//! if the queue is full. A writer also limits its total rate, so that a mass rollout cannot fill the store with events.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;
use trireme_model::{kinds, meta};

use crate::{Client, Error, PatchType};

/// Capacity of the event queue. It bounds memory use while the API is unavailable.
const QUEUE_CAPACITY: usize = 1024;
/// Capacity of the queue that only warnings may use, so that a flood of normal events does not hide them.
const RESERVED_FOR_WARNINGS: usize = QUEUE_CAPACITY / 8;
/// A writer sustains one event per interval, which is twice the request rate of kube-scheduler.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Number of events that a writer that was idle writes without delay.
const WRITE_BURST: u32 = 200;
/// Number of events that a throttled writer creates concurrently, so that they share one fsync.
const BATCH_SIZE: u32 = 16;
/// Maximum number of entries in each of the event writer's two caches: the written events, and the rate limit state per
/// object. client-go uses the same limit.
const MAX_CACHE_ENTRIES: usize = 4096;
/// Burst size of the per-object rate limit, as in client-go. After the burst, one event is allowed every
/// `REFILL_INTERVAL_SECONDS`.
const BURST: u32 = 25;
const REFILL_INTERVAL_SECONDS: i64 = 300;
/// An Event is named after the object that it is about, followed by a timestamp. The object's name is truncated to this
/// many characters, so that the Event's name stays within the limit of 253.
const MAX_NAME_LENGTH: usize = 230;

/// An event about one object.
#[derive(Clone, Debug)]
pub struct Event {
    /// The object that the event is about, in the format of a core/v1 Event's `involvedObject`. It must have `name` and
    /// `uid`, and also `namespace` if the object is namespaced.
    pub regarding: Value,
    pub warning: bool,
    /// Machine-readable reason, in UpperCamelCase.
    pub reason: String,
    /// Human-readable description.
    pub message: String,
    /// The reporting component, such as `kubelet`.
    pub component: &'static str,
}

/// Queues events for an [`EventWriter`].
#[derive(Clone)]
pub struct EventRecorder {
    queue: mpsc::Sender<(Event, Timestamp)>,
}

/// Creates the Event objects of an [`EventWriter`].
pub trait EventSink: Send + Sync {
    fn create_event(&self, event: Value) -> BoxFuture<'_, Result<(), Error>>;
}

impl EventSink for Client {
    fn create_event(&self, event: Value) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            self.create(kinds::EVENT, meta::namespace(&event), &event)
                .await?;
            Ok(())
        })
    }
}

/// Writes queued events to the API.
pub struct EventWriter {
    client: Client,
    sink: Box<dyn EventSink>,
    host: String,
    queue: mpsc::Receiver<(Event, Timestamp)>,
    written: BoundedCache<WrittenEvent>,
    budgets: BoundedCache<TokenBucket>,
}

/// An Event object that exists. Its name follows from the event and `created_at`.
struct WrittenEvent {
    created_at: Timestamp,
    count: u64,
}

struct TokenBucket {
    tokens: u32,
    since: Timestamp,
}

/// A map of bounded size that evicts its oldest entries. It stores 64-bit hashes of its keys, because the keys of a
/// full cache would take several megabytes. A collision would only count one event as a repetition of another.
struct BoundedCache<T> {
    /// A single allocation, with entries that own no memory. Thousands of small, long-lived allocations would each keep
    /// a page of a node agent's heap resident.
    entries: HashMap<u64, T>,
    order: VecDeque<u64>,
}

/// Creates an `EventRecorder`, which queues Kubernetes Events, and the `EventWriter` that sends them to the API server.
/// `host` is reported as the source of the events.
pub fn events(client: Client, host: &str) -> (EventRecorder, EventWriter) {
    let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
    let writer = EventWriter {
        sink: Box::new(client.clone()),
        client,
        host: host.to_owned(),
        queue,
        written: BoundedCache::new(),
        budgets: BoundedCache::new(),
    };
    (EventRecorder { queue: sender }, writer)
}

impl EventRecorder {
    /// Queues an event with the current time.
    pub fn record(&self, event: Event) {
        self.record_at(event, Timestamp::now());
    }

    /// Queues an event with the given timestamp.
    pub fn record_at(&self, event: Event, at: Timestamp) {
        let has_room = event.warning || self.queue.capacity() > RESERVED_FOR_WARNINGS;
        match self.queue.try_reserve() {
            Ok(slot) if has_room => slot.send((event, at)),
            _ => tracing::debug!(
                reason = event.reason,
                "dropped an event because the queue is full"
            ),
        }
    }
}

impl EventWriter {
    /// Creates new Events through `sink`. The client still updates the counts of repeated ones.
    pub fn with_sink(mut self, sink: impl EventSink + 'static) -> EventWriter {
        self.sink = Box::new(sink);
        self
    }

    /// Writes events until all recorders are dropped.
    pub async fn run(mut self) {
        // The time at which the events so far would have been written at the sustained rate.
        let mut due = Instant::now();
        while let Some(first) = self.queue.recv().await {
            let mut batch = vec![first];
            let ahead = due.saturating_duration_since(Instant::now());
            if ahead > WRITE_INTERVAL * WRITE_BURST {
                tokio::time::sleep(ahead - WRITE_INTERVAL * (WRITE_BURST - BATCH_SIZE / 2)).await;
                batch.extend((1..BATCH_SIZE).map_while(|_| self.queue.try_recv().ok()));
            }
            due = due.max(Instant::now()) + WRITE_INTERVAL * batch.len() as u32;
            self.write(batch).await;
        }
    }

    async fn write(&mut self, batch: Vec<(Event, Timestamp)>) {
        let mut new = BTreeMap::new();
        for (event, at) in batch {
            let identity = identity(&event);
            let time = meta::timestamp(at);
            if new.contains_key(&identity) {
                self.create(std::mem::take(&mut new)).await;
            }
            let uid = event.regarding["uid"].as_str().unwrap_or_default();
            if !self.increment_count(&event, &identity, &time).await && self.allow(uid, at) {
                let created_at = Timestamp::now();
                let object = self.object(&event, created_at, &time);
                new.insert(identity, (created_at, object));
            }
        }
        self.create(new).await;
    }

    /// Creates Events concurrently. `new` maps the identity of each to the time in its name and to its object.
    async fn create(&mut self, mut new: BTreeMap<String, (Timestamp, Value)>) {
        let creations: Vec<_> = new
            .values_mut()
            .map(|(_, object)| self.sink.create_event(object.take()))
            .collect();
        let results = join_all(creations).await;
        for ((identity, (created_at, _)), result) in new.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    let written = WrittenEvent {
                        created_at,
                        count: 1,
                    };
                    self.written.insert(&identity, written);
                }
                // Log at debug level only: creating an event is expected to fail in a terminating namespace.
                Err(error) => {
                    tracing::debug!(%error, event = identity, "failed to create an event")
                }
            }
        }
    }

    /// Increments the count of an identical earlier event. Returns false if there is none.
    async fn increment_count(&mut self, event: &Event, identity: &str, time: &str) -> bool {
        let Some(existing) = self.written.get_mut(identity) else {
            return false;
        };
        existing.count += 1;
        let patch = json!({"count": existing.count, "lastTimestamp": time});
        let namespace = namespace(event);
        let name = &name(event, existing.created_at);
        let patched = self
            .client
            .patch(kinds::EVENT, namespace, name, "", PatchType::Merge, &patch)
            .await;
        match patched {
            Ok(_) => true,
            // The earlier Event object has expired, so a new Event must be created.
            Err(error) if error.is_not_found() => {
                self.written.remove(identity);
                false
            }
            Err(error) => {
                tracing::debug!(%error, "failed to update the occurrence count of an Event");
                true
            }
        }
    }

    /// Rate-limits the events about one object, identified by its UID. Takes a token from that object's token bucket,
    /// and returns false if the bucket is empty.
    fn allow(&mut self, object: &str, now: Timestamp) -> bool {
        if self.budgets.get_mut(object).is_none() {
            let full = TokenBucket {
                tokens: BURST,
                since: now,
            };
            self.budgets.insert(object, full);
        }
        self.budgets
            .get_mut(object)
            .is_some_and(|budget| budget.try_take(now))
    }

    fn object(&self, event: &Event, created_at: Timestamp, time: &str) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": name(event, created_at), "namespace": namespace(event)},
            "involvedObject": event.regarding,
            "type": if event.warning { "Warning" } else { "Normal" },
            "reason": event.reason,
            "message": event.message,
            "count": 1,
            "firstTimestamp": time,
            "lastTimestamp": time,
            "source": {"component": event.component, "host": self.host},
            "reportingComponent": event.component,
            "reportingInstance": self.host,
        })
    }
}

/// As in Kubernetes, events about cluster-scoped objects are in `default`.
fn namespace(event: &Event) -> &str {
    match event.regarding["namespace"].as_str() {
        None | Some("") => "default",
        Some(namespace) => namespace,
    }
}

/// As in Kubernetes, an Event's name is the name of the object that it is about, followed by a timestamp. The object's
/// events are therefore listed in chronological order.
fn name(event: &Event, created_at: Timestamp) -> String {
    let object_name = event.regarding["name"].as_str().unwrap_or_default();
    let prefix: String = object_name.chars().take(MAX_NAME_LENGTH).collect();
    format!("{prefix}.{:x}", created_at.as_nanosecond())
}

/// Returns the deduplication key of an event: everything except its time and the object's resource version.
fn identity(event: &Event) -> String {
    let mut regarding = event.regarding.clone();
    regarding["resourceVersion"] = Value::Null;
    format!(
        "{regarding}|{}|{}|{}|{}",
        event.warning, event.component, event.reason, event.message
    )
}

impl TokenBucket {
    fn try_take(&mut self, now: Timestamp) -> bool {
        let earned = now.duration_since(self.since).as_secs() / REFILL_INTERVAL_SECONDS;
        if earned > 0 {
            let earned = u32::try_from(earned).unwrap_or(BURST);
            self.tokens = self.tokens.saturating_add(earned).min(BURST);
            self.since = now;
        }
        let allowed = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        allowed
    }
}

fn hash_key(key: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    hasher.finish()
}

impl<T> BoundedCache<T> {
    fn new() -> BoundedCache<T> {
        BoundedCache {
            entries: HashMap::new(),
            order: VecDeque::new(),
        }
    }

    fn get_mut(&mut self, key: &str) -> Option<&mut T> {
        self.entries.get_mut(&hash_key(key))
    }

    fn insert(&mut self, key: &str, entry: T) {
        let hash = hash_key(key);
        if self.entries.insert(hash, entry).is_none() {
            self.order.push_back(hash);
        }
        while self.order.len() > MAX_CACHE_ENTRIES {
            if let Some(oldest) = self.order.pop_front() {
                self.entries.remove(&oldest);
            }
        }
    }

    fn remove(&mut self, key: &str) {
        let hash = hash_key(key);
        if self.entries.remove(&hash).is_some() {
            self.order.retain(|entry| *entry != hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BURST, BoundedCache, Event, MAX_CACHE_ENTRIES, TokenBucket, identity};
    use jiff::{SignedDuration, Timestamp};
    use serde_json::json;

    fn event(revision: &str, message: &str) -> Event {
        Event {
            regarding: json!({"kind": "Pod", "name": "a", "uid": "1", "resourceVersion": revision}),
            warning: false,
            reason: "Pulled".to_owned(),
            message: message.to_owned(),
            component: "kubelet",
        }
    }

    #[test]
    fn resource_version_does_not_affect_deduplication() {
        assert_eq!(identity(&event("5", "x")), identity(&event("6", "x")));
        assert_ne!(identity(&event("5", "x")), identity(&event("5", "y")));
    }

    #[test]
    fn rate_limit_allows_burst_then_one_per_five_minutes() {
        let start = Timestamp::UNIX_EPOCH;
        let mut budget = TokenBucket {
            tokens: BURST,
            since: start,
        };
        for _ in 0..BURST {
            assert!(budget.try_take(start));
        }
        assert!(!budget.try_take(start + SignedDuration::from_secs(299)));
        assert!(budget.try_take(start + SignedDuration::from_secs(300)));
        assert!(!budget.try_take(start + SignedDuration::from_secs(301)));
    }

    #[test]
    fn cache_evicts_oldest_entry() {
        let mut cache = BoundedCache::new();
        for index in 0..=MAX_CACHE_ENTRIES {
            cache.insert(&index.to_string(), index);
        }
        assert!(cache.get_mut("0").is_none());
        assert_eq!(cache.get_mut("1"), Some(&mut 1));
        cache.remove("1");
        assert_eq!(cache.order.len(), cache.entries.len());
    }
}
