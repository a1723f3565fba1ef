//! Informer: lists a kind once, then watches it, resuming the watch after server failures. Similar to client-go's
//! reflector.
//!
//! The informer lists again if its resource version is no longer available, and after an outage of a cluster's only
//! server, which may return with an older copy of its store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use trireme_backoff::Backoff;
use trireme_model::kinds::Kind;
use trireme_model::meta;

use crate::client::{Client, ListOptions};
use crate::error::Error;
use crate::watch::{WatchEvent, WatchOptions};

/// Capacity of the change channel. While the channel is full, the informer stops reading the watch. If the server
/// closes the watch in the meantime, the informer resumes it later. A slow consumer therefore causes delay, but no
/// memory growth.
const CHANNEL_CAPACITY: usize = 1024;

/// Backoff between list or watch attempts. It resets after a watch has delivered an event.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Selects the objects that an informer watches.
#[derive(Clone, Debug, Default)]
pub struct InformerOptions {
    /// Namespace to watch; `None` for all namespaces.
    pub namespace: Option<String>,
    pub label_selector: String,
    pub field_selector: String,
}

/// A change to the watched objects. The consumer must process changes in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// The object was added or modified. The value is the object's current state without `managedFields`. The consumer
    /// can still use the value in an update, because the server keeps the stored `managedFields` if an update omits
    /// them.
    Upsert(Value),
    /// The object was deleted. If the deletion was detected by a relist, only its `apiVersion`, `kind` and `metadata`
    /// (`name`, `namespace`, `uid`) are set.
    Delete(Value),
    /// All changes up to this resource version have been delivered. The first `Progress` marks the end of the initial
    /// list. Later ones come from watch bookmarks and relists.
    ///
    /// All changes, including those found by a relist, are delivered in resource version order. A consumer that
    /// receives a change has therefore already received all earlier changes.
    Progress { resource_version: String },
}

/// How far an informer has got: whether its initial list is complete, and the resource version up to which it has
/// delivered changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Position {
    synced: bool,
    resource_version: String,
}

/// Watches one kind in a background task, which stops when this handle or the channel's receiver is dropped.
pub struct Informer {
    kind: Kind,
    position: watch::Receiver<Position>,
    task: JoinHandle<()>,
}

impl Informer {
    /// Starts the informer and returns it with the channel of changes.
    pub fn start(
        client: Client,
        kind: &Kind,
        options: InformerOptions,
    ) -> (Informer, mpsc::Receiver<Change>) {
        let (changes, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let (position, position_receiver) = watch::channel(Position::default());
        let reflector = Reflector {
            client,
            kind: kind.clone(),
            options,
            changes,
            position,
            known: BTreeMap::new(),
            failed_connections: 0,
        };
        let informer = Informer {
            kind: kind.clone(),
            position: position_receiver,
            task: tokio::spawn(reflector.run()),
        };
        (informer, receiver)
    }

    pub fn kind(&self) -> &Kind {
        &self.kind
    }

    /// Returns true once a complete list has been sent to the channel.
    pub fn synced(&self) -> bool {
        self.position.borrow().synced
    }

    /// Waits until the informer has delivered its initial list ([`Informer::synced`]). The caller must keep reading the
    /// change channel meanwhile, or the informer blocks when the channel is full.
    pub async fn wait_synced(&self) {
        let mut position = self.position.clone();
        // An error means that the informer's background task exited before it synced. Ignore the error, because the
        // caller also sees the change channel close.
        let _ = position.wait_for(|position| position.synced).await;
    }

    /// Returns the resource version up to which all changes have been sent to the channel; empty before the first list.
    pub fn resource_version(&self) -> String {
        self.position.borrow().resource_version.clone()
    }

    /// Waits until the task exits by itself, which happens when the channel's receiver is dropped.
    pub async fn finished(mut self) {
        // Ignore the `JoinError`. The informer's task does not panic, and it cannot have been cancelled, because only
        // `stop` and `drop` cancel it.
        let _ = (&mut self.task).await;
    }

    /// Stops the task and waits for it to exit.
    pub async fn stop(mut self) {
        self.task.abort();
        // Wait for the aborted task to exit. Ignore the `JoinError`, which only reports the cancellation.
        let _ = (&mut self.task).await;
    }
}

impl Drop for Informer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// UID and resource version of an object that was delivered to the consumer.
struct ObjectVersion {
    uid: String,
    resource_version: String,
}

struct Reflector {
    client: Client,
    kind: Kind,
    options: InformerOptions,
    changes: mpsc::Sender<Change>,
    position: watch::Sender<Position>,
    /// The objects that the informer has delivered to its consumer, by namespace and name. After a relist, an entry
    /// that is missing from the new list identifies a deleted object.
    known: BTreeMap<(String, String), ObjectVersion>,
    /// The client's count of failed connections at the time of the last list or watch request that succeeded.
    failed_connections: u64,
}

/// The reason why a list or watch stopped.
enum StopReason {
    /// The consumer dropped its receiver.
    Closed,
    /// The server does not have the resource version that the watch needs (410 Gone), or may have been restored, so the
    /// informer must list again.
    Expired,
    /// The watch failed and must be resumed.
    Broken(Error),
    /// The server closed the watch normally, and it must be resumed.
    Ended,
}

impl From<mpsc::error::SendError<Change>> for StopReason {
    fn from(_: mpsc::error::SendError<Change>) -> StopReason {
        StopReason::Closed
    }
}

fn key(object: &Value) -> (String, String) {
    (
        meta::namespace(object).to_string(),
        meta::name(object).to_string(),
    )
}

/// Sleeps for a random 50 to 100 % of the next delay. The jitter keeps clients from reconnecting simultaneously.
async fn sleep_with_backoff(backoff: &mut Backoff) {
    let jittered = backoff
        .next_delay()
        .mul_f64(rand::rng().random_range(0.5..1.0));
    tokio::time::sleep(jittered).await;
}

impl Reflector {
    async fn run(mut self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut listed = false;
        loop {
            if !listed {
                match self.list().await {
                    Ok(()) => listed = true,
                    Err(StopReason::Closed) => return,
                    Err(StopReason::Broken(error)) => {
                        tracing::warn!(kind = self.kind.kind(), %error, "failed to list objects");
                        sleep_with_backoff(&mut backoff).await;
                        continue;
                    }
                    Err(StopReason::Expired | StopReason::Ended) => {
                        sleep_with_backoff(&mut backoff).await;
                        continue;
                    }
                }
            }

            let mut delivered = false;
            match self.watch(&mut delivered).await {
                StopReason::Closed => return,
                StopReason::Expired => listed = false,
                StopReason::Ended => {
                    tracing::debug!(kind = self.kind.kind(), "watch ended, resuming")
                }
                StopReason::Broken(error) => {
                    tracing::debug!(kind = self.kind.kind(), %error, "watch failed, resuming");
                }
            }

            if delivered {
                backoff.reset();
            }
            sleep_with_backoff(&mut backoff).await;
        }
    }

    async fn list(&mut self) -> Result<(), StopReason> {
        let options = ListOptions {
            namespace: self.options.namespace.clone(),
            label_selector: self.options.label_selector.clone(),
            field_selector: self.options.field_selector.clone(),
            resource_version: String::new(),
        };
        let list = self
            .client
            .list(&self.kind, &options)
            .await
            .map_err(|error| {
                if error.is_gone() {
                    StopReason::Expired
                } else {
                    StopReason::Broken(error)
                }
            })?;

        self.failed_connections = self.client.servers.failed_connections();

        let mut previous = std::mem::take(&mut self.known);
        let mut items = list.items;
        // Deliver the listed objects in resource version order. A consumer that waits to see its own write relies on
        // this order. Once it receives an object with a greater resource version, it assumes that the write has been
        // delivered.
        items.sort_by_key(|object| meta::resource_version(object).parse::<u64>().unwrap_or(0));

        let listed: BTreeSet<_> = items.iter().map(key).collect();
        let was_deleted = |(key, _): &(&(String, String), &ObjectVersion)| !listed.contains(*key);
        for (key, before) in previous.iter().filter(was_deleted) {
            self.changes.send(self.tombstone(key, before)).await?;
        }

        for mut object in items {
            meta::metadata_mut(&mut object).remove("managedFields");
            let key = key(&object);
            let now = ObjectVersion {
                uid: meta::uid(&object).to_string(),
                resource_version: meta::resource_version(&object).to_string(),
            };
            let before = previous.remove(&key);
            if let Some(before) = &before
                && before.uid != now.uid
            {
                // The UID changed, so the object was deleted and recreated since the informer last saw it. Deliver a
                // deletion of the old object before the new object.
                self.changes.send(self.tombstone(&key, before)).await?;
            }
            let unchanged = before.is_some_and(|before| {
                before.uid == now.uid && before.resource_version == now.resource_version
            });
            self.known.insert(key, now);
            if !unchanged {
                self.changes.send(Change::Upsert(object)).await?;
            }
        }
        self.progress(list.resource_version, true).await
    }

    fn tombstone(&self, (namespace, name): &(String, String), known: &ObjectVersion) -> Change {
        let mut metadata = json!({"name": name, "uid": known.uid});
        if !namespace.is_empty() {
            metadata["namespace"] = namespace.as_str().into();
        }
        Change::Delete(json!({
            "apiVersion": self.kind.api_version(),
            "kind": self.kind.kind(),
            "metadata": metadata,
        }))
    }

    async fn progress(&mut self, resource_version: String, notify: bool) -> Result<(), StopReason> {
        if notify {
            let resource_version = resource_version.clone();
            self.changes
                .send(Change::Progress { resource_version })
                .await?;
        }
        self.position.send_replace(Position {
            synced: true,
            resource_version,
        });
        Ok(())
    }

    /// Watches from the last delivered resource version and forwards the changes, until the watch stops. Sets
    /// `delivered` if the watch delivered an event.
    async fn watch(&mut self, delivered: &mut bool) -> StopReason {
        let options = WatchOptions {
            namespace: self.options.namespace.clone(),
            label_selector: self.options.label_selector.clone(),
            field_selector: self.options.field_selector.clone(),
            resource_version: self.position.borrow().resource_version.clone(),
            bookmarks: true,
        };
        let client = self.client.without_managed_fields();
        let opening = client.watch(&self.kind, &options);
        let opened = tokio::select! {
            opened = opening => opened,
            () = self.changes.closed() => return StopReason::Closed,
        };
        let mut watch = match opened {
            Ok(watch) => watch,
            Err(error) if error.is_gone() => return StopReason::Expired,
            Err(error) => return StopReason::Broken(error),
        };
        if self.may_have_been_restored() {
            return StopReason::Expired;
        }

        loop {
            let next = tokio::select! {
                next = watch.next_with(meta::read_unmanaged) => next,
                () = self.changes.closed() => return StopReason::Closed,
            };
            let event = match next {
                None => return StopReason::Ended,
                Some(Err(error)) if error.is_gone() => return StopReason::Expired,
                Some(Err(error)) => return StopReason::Broken(error),
                Some(Ok(event)) => event,
            };
            *delivered = true;
            if let Err(stop) = self.deliver(event).await {
                return stop;
            }
        }
    }

    /// Returns true if the cluster's only server was unreachable since the last call or list. If it was restored from
    /// an older copy in that time, it reuses resource versions for other writes, and a resumed watch would skip them.
    fn may_have_been_restored(&mut self) -> bool {
        let servers = &self.client.servers;
        let before = std::mem::replace(&mut self.failed_connections, servers.failed_connections());
        before != self.failed_connections && servers.is_single_server()
    }

    async fn deliver(&mut self, event: WatchEvent) -> Result<(), StopReason> {
        let (object, bookmark) = match &event {
            WatchEvent::Bookmark(object) => (object, true),
            WatchEvent::Added(object)
            | WatchEvent::Modified(object)
            | WatchEvent::Deleted(object) => (object, false),
        };
        let resource_version = meta::resource_version(object).to_string();
        match event {
            WatchEvent::Bookmark(_) => {}
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                let known = ObjectVersion {
                    uid: meta::uid(&object).to_string(),
                    resource_version: resource_version.clone(),
                };
                self.known.insert(key(&object), known);
                self.changes.send(Change::Upsert(object)).await?;
            }
            WatchEvent::Deleted(object) => {
                self.known.remove(&key(&object));
                self.changes.send(Change::Delete(object)).await?;
            }
        }
        self.progress(resource_version, bookmark).await
    }
}
