//! Publishes the network feed from the local replica.
//!
//! The first change after a quiet period is published at once. Later changes are collected for an interval that grows with
//! the number of streams, because each batch costs one write for each of them. An object that changes several times within
//! an interval is decoded once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_all;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use trireme_api::WakeQueue;
use trireme_model::kinds::{Kind, NETWORK_POLICY, POD};
use trireme_model::meta::Skip;
use trireme_network_feed::{PUBLISHED_KINDS, Publisher};
use trireme_raft::{Replica, Watch};
use trireme_state::{EventKind, KeyValue, Revision};

use crate::runtime::threads;
use crate::storage::stored::{self, InformerError};

/// A write to a socket takes tens of microseconds, so a batch then takes a small part of its interval.
const INTERVAL_PER_STREAM: Duration = Duration::from_millis(2);
/// An endpoint must reach all nodes within 2 s. On a busy server, the writes of the pod and of its EndpointSlice can take
/// a second of that.
const TARGET_INTERVAL: Duration = Duration::from_millis(700);
/// Beyond 2,800 streams, the interval grows again. With 5,000, the writes would otherwise take a third of the server's CPU time.
const MIN_INTERVAL_PER_STREAM: Duration = Duration::from_micros(250);
/// Number of streams that are woken before the runtime serves other clients. Their writes take a few milliseconds.
const STREAMS_PER_TURN: u32 = 64;

/// The large parts of objects that the feed does not use.
const UNUSED_FIELDS: Skip<'static> = Skip(&[
    Skip::MANAGED_FIELDS,
    (
        "spec",
        Skip(&[
            ("affinity", Skip::FIELD),
            ("containers", UNUSED_CONTAINER_FIELDS),
            ("initContainers", UNUSED_CONTAINER_FIELDS),
            ("tolerations", Skip::FIELD),
            ("volumes", Skip::FIELD),
        ]),
    ),
    (
        "status",
        Skip(&[
            ("containerStatuses", Skip::FIELD),
            ("images", Skip::FIELD),
            ("initContainerStatuses", Skip::FIELD),
        ]),
    ),
]);
const UNUSED_CONTAINER_FIELDS: Skip<'static> = Skip(&[
    ("env", Skip::FIELD),
    ("livenessProbe", Skip::FIELD),
    ("readinessProbe", Skip::FIELD),
    ("resources", Skip::FIELD),
    ("securityContext", Skip::FIELD),
    ("volumeMounts", Skip::FIELD),
]);

/// A running publisher. It stops if a watch of the replica ends, for example after a snapshot has been installed.
pub(super) struct Source {
    replica: Arc<Replica>,
    publisher: Arc<RwLock<Option<Publisher>>>,
    batches: watch::Receiver<()>,
    revision: watch::Receiver<Revision>,
    policy_revision: watch::Receiver<Revision>,
    catch_up: Arc<Notify>,
    waiting: Arc<WakeQueue>,
    _task: AbortOnDropHandle<()>,
}

fn stopped() -> Status {
    Status::unavailable("the server is reloading the network feed")
}

impl Source {
    pub fn start(replica: Arc<Replica>, shutdown: CancellationToken) -> Arc<Source> {
        let task = PublishTask {
            replica: replica.clone(),
            publisher: Arc::default(),
            watches: Vec::new(),
            batches: watch::Sender::default(),
            revision: watch::Sender::default(),
            policy_revision: watch::Sender::default(),
            catch_up: Arc::default(),
        };
        let waiting = Arc::new(WakeQueue::default());
        let rounds = wake_streams(task.batches.clone(), waiting.clone());
        Arc::new(Source {
            replica,
            publisher: task.publisher.clone(),
            batches: task.batches.subscribe(),
            revision: task.revision.subscribe(),
            policy_revision: task.policy_revision.subscribe(),
            catch_up: task.catch_up.clone(),
            waiting: waiting.clone(),
            _task: AbortOnDropHandle::new(tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = shutdown.cancelled() => {}
                    Err(error) = task.run() => tracing::debug!(%error, "the network feed has lost its watches"),
                    () = rounds => {}
                }
                // The senders of `batches` have been dropped, so the streams now end.
                waiting.wake_all();
            })),
        })
    }

    pub fn is_running(&self) -> bool {
        self.batches.has_changed().is_ok()
    }

    /// Returns a receiver that changes with each batch, and closes when the source stops.
    pub fn batches(&self) -> watch::Receiver<()> {
        self.batches.clone()
    }

    /// Waits until there is a batch that the stream with this receiver has not seen, and until it is that stream's turn.
    pub async fn next_batch(&self, batches: &mut watch::Receiver<()>) -> Result<(), Status> {
        while !batches.has_changed().map_err(|_| stopped())? {
            let has_news = || batches.has_changed().unwrap_or(true);
            self.waiting.wait_unless(has_news).await;
        }
        batches.mark_unchanged();
        Ok(())
    }

    pub async fn publisher(&self) -> Result<RwLockReadGuard<'_, Publisher>, Status> {
        RwLockReadGuard::try_map(self.publisher.read().await, Option::as_ref).map_err(|_| stopped())
    }

    /// Waits until every write that any server has acknowledged is published.
    pub async fn wait_for_all(&self) -> Result<(), Status> {
        self.wait_for(self.revision.clone()).await
    }

    /// Like [`wait_for_all`](Self::wait_for_all), but waits for the next batch only if it has a NetworkPolicy.
    pub async fn wait_for_policies(&self) -> Result<(), Status> {
        self.wait_for(self.policy_revision.clone()).await
    }

    async fn wait_for(&self, mut published: watch::Receiver<Revision>) -> Result<(), Status> {
        let required = self.replica.read_barrier().await;
        let required = required.map_err(|error| Status::unavailable(error.to_string()))?;
        self.catch_up.notify_one();
        let reached = published.wait_for(|revision| *revision >= required).await;
        reached.map(drop).map_err(|_| stopped())
    }
}

/// Wakes the streams after each batch. Never returns.
fn wake_streams(batches: watch::Sender<()>, waiting: Arc<WakeQueue>) -> impl Future<Output = ()> {
    let mut published = batches.subscribe();
    async move {
        while published.changed().await.is_ok() {
            let streams = stream_count(&batches);
            waiting.run_round(streams, STREAMS_PER_TURN).await;
        }
    }
}

/// Returns slightly more than the number of streams, each of which has one receiver.
fn stream_count(batches: &watch::Sender<()>) -> u32 {
    u32::try_from(batches.receiver_count()).unwrap_or(u32::MAX)
}

/// The objects of one kind that have changed, by storage key. A deleted object is `None`.
type Changes = BTreeMap<Bytes, Option<KeyValue>>;

struct KindWatch {
    kind: &'static Kind,
    watch: Watch,
    unpublished: Changes,
}

impl KindWatch {
    /// Reads the events up to the replica's current revision.
    async fn drain(&mut self) -> Result<(), InformerError> {
        while let Poll::Ready(batch) = self.watch.try_next() {
            for event in stored::require_batch(batch)?.events {
                let object = (event.kind == EventKind::Put).then(|| event.kv.clone());
                self.unpublished.insert(event.kv.key.clone(), object);
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }
}

struct PublishTask {
    replica: Arc<Replica>,
    publisher: Arc<RwLock<Option<Publisher>>>,
    watches: Vec<KindWatch>,
    batches: watch::Sender<()>,
    /// All changes up to this revision are published.
    revision: watch::Sender<Revision>,
    /// All changes of NetworkPolicies up to this revision are published.
    policy_revision: watch::Sender<Revision>,
    /// Asks the task to advance the two revisions, even if no object has changed.
    catch_up: Arc<Notify>,
}

impl PublishTask {
    async fn run(mut self) -> Result<!, InformerError> {
        // A server that has just joined has no objects yet.
        self.replica.read_barrier().await?;
        self.publish().await?;

        let mut due = Instant::now();
        loop {
            let revision = self.replica.revision();
            for watch in &mut self.watches {
                watch.drain().await?;
            }
            if self.unpublished_kinds().next().is_some()
                && Instant::now() >= due
                && self.publish().await?
            {
                due = Instant::now() + self.interval();
            }
            self.report(revision);

            let has_unpublished = self.unpublished_kinds().next().is_some();
            let changes = self
                .watches
                .iter()
                .map(|watch| Box::pin(watch.watch.changed()));
            tokio::select! {
                () = self.catch_up.notified() => {}
                () = tokio::time::sleep_until(due), if has_unpublished => {}
                _ = select_all(changes), if !has_unpublished => {}
            }
        }
    }

    fn interval(&self) -> Duration {
        let streams = stream_count(&self.batches);
        let interval = TARGET_INTERVAL.min(INTERVAL_PER_STREAM * streams);
        interval.max(MIN_INTERVAL_PER_STREAM * streams)
    }

    fn unpublished_kinds(&self) -> impl Iterator<Item = &'static Kind> {
        let changed = self
            .watches
            .iter()
            .filter(|watch| !watch.unpublished.is_empty());
        changed.map(|watch| watch.kind)
    }

    /// Reports what is published of the events up to `revision`, which have all been read.
    fn report(&self, revision: Revision) {
        let advance = |published: &mut Revision| std::mem::replace(published, revision) != revision;
        if self.unpublished_kinds().next().is_none() {
            self.revision.send_if_modified(advance);
        }
        if self.unpublished_kinds().all(|kind| kind != NETWORK_POLICY) {
            self.policy_revision.send_if_modified(advance);
        }
    }

    /// Publishes a batch. Returns false if the changes amount to no difference.
    async fn publish(&mut self) -> Result<bool, InformerError> {
        let mut slot = self.publisher.clone().write_owned().await;
        let replica = self.replica.clone();
        let mut watches = std::mem::take(&mut self.watches);
        let publishing = threads::blocking(move || {
            // After an error, the slot stays empty, so that no stream reads half of a batch.
            let mut publisher = slot.take().unwrap_or_default();
            apply_changes(&replica, &mut watches, &mut publisher)?;
            let is_different = slot.insert(publisher).publish();
            Ok::<_, InformerError>((watches, is_different))
        });

        let (watches, is_different) = publishing.await.ok_or(InformerError::ServerStopping)??;
        self.watches = watches;
        if is_different {
            self.batches.send_replace(());
        }
        Ok(is_different)
    }
}

/// Applies the unpublished changes. Starts and stops watches so that they cover the kinds that the publisher needs.
fn apply_changes(
    replica: &Replica,
    watches: &mut Vec<KindWatch>,
    publisher: &mut Publisher,
) -> Result<(), InformerError> {
    if watches.is_empty() {
        for kind in PUBLISHED_KINDS {
            watches.push(list_and_watch(replica, kind, publisher)?);
        }
    }
    for watch in watches.iter_mut() {
        for (key, object) in std::mem::take(&mut watch.unpublished) {
            update(publisher, watch.kind, &key, object.as_ref());
        }
    }

    if !publisher.needs_pods() {
        watches.retain(|watch| watch.kind != POD);
    } else if watches.iter().all(|watch| watch.kind != POD) {
        watches.push(list_and_watch(replica, POD, publisher)?);
    }
    Ok(())
}

fn list_and_watch(
    replica: &Replica,
    kind: &'static Kind,
    publisher: &mut Publisher,
) -> Result<KindWatch, InformerError> {
    let revision = replica.revision();
    let (start, end) = stored::prefix_range(&kind.prefix(None));
    let watch = replica.watch(start.clone(), end.clone(), revision)?;
    for page in stored::pages(replica, (start, end), Some(revision)) {
        for object in &page? {
            update(publisher, kind, &object.key, Some(object));
        }
    }
    Ok(KindWatch {
        kind,
        watch,
        unpublished: Changes::new(),
    })
}

fn update(publisher: &mut Publisher, kind: &Kind, key: &[u8], object: Option<&KeyValue>) {
    let Some((namespace, name)) = str::from_utf8(key).ok().and_then(|key| kind.parse_key(key))
    else {
        return;
    };
    let object = match object.filter(|object| kind != POD || may_have_ip(object)) {
        None => None,
        Some(object) => match stored::object_without(object, UNUSED_FIELDS) {
            None => return,
            decoded => decoded,
        },
    };
    if let Err(error) = publisher.update(kind, (namespace.to_owned(), name.to_owned()), object) {
        tracing::warn!(kind = kind.kind(), namespace, name, %error, "the network feed ignores an invalid object");
    }
}

/// A pod without an IP is no peer, so it need not be decoded.
fn may_have_ip(pod: &KeyValue) -> bool {
    str::from_utf8(&pod.value).is_ok_and(|json| json.contains("\"podIP"))
}
