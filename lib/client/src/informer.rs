//! Following a kind through server failures: list once, then watch, resuming where a watch broke.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::Rng;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use trireme_model::kinds::Kind;
use trireme_model::meta;

use crate::client::{Client, ListOptions};
use crate::error::Error;
use crate::watch::{WatchEvent, WatchOptions};

/// Changes that wait for the consumer. When it is full the watch is not read on, and a server that
/// cuts it off for that is resumed from; so a slow consumer costs time, not memory.
const CHANNEL_CAPACITY: usize = 1024;

/// Pauses between attempts to list or watch again; a watch that delivered something starts over.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// What to follow.
#[derive(Clone, Debug, Default)]
pub struct InformerOptions {
    /// `None`: every namespace.
    pub namespace: Option<String>,
    pub label_selector: String,
    pub field_selector: String,
}

/// One step of a kind's history, in the order in which the consumer must take them.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// The object was added or changed; this is what it is now, without the managers of its fields. Who writes it back
    /// so leaves the stored ones alone.
    Upsert(Value),
    /// The object is gone. When it went between two lists only its `apiVersion`, `kind` and
    /// `metadata` (`name`, `namespace`, `uid`) are known.
    Delete(Value),
    /// Every change up to this version has been delivered. The first one means that the list is
    /// complete; later ones come from bookmarks and new lists. Changes come in the order of their versions,
    /// also those that a later list found: what is delivered has everything up to its version before it.
    Progress { resource_version: String },
}

/// Where an informer stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Position {
    synced: bool,
    resource_version: String,
}

/// Follows one kind in a task of its own, which ends when this is dropped or the consumer's end of
/// the channel is.
pub struct Informer {
    kind: Kind,
    position: watch::Receiver<Position>,
    task: JoinHandle<()>,
}

impl Informer {
    /// Starts to follow; changes come out of the returned channel.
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

    /// Whether a whole list has gone into the channel.
    pub fn synced(&self) -> bool {
        self.position.borrow().synced
    }

    /// Waits for [`Informer::synced`]. The channel must be read meanwhile.
    pub async fn wait_synced(&self) {
        let mut position = self.position.clone();
        // An error means that the task ended: nothing will ever be synced, and the caller sees
        // the channel's end.
        let _ = position.wait_for(|position| position.synced).await;
    }

    /// Everything up to this version has gone into the channel; empty before the first list.
    pub fn resource_version(&self) -> String {
        self.position.borrow().resource_version.clone()
    }

    /// Waits until the task has ended by itself, as it does when the channel's receiver is dropped.
    pub async fn finished(mut self) {
        // It cannot panic on input, and only `stop` and `drop` cancel it.
        let _ = (&mut self.task).await;
    }

    /// Ends the task and waits for that.
    pub async fn stop(mut self) {
        self.task.abort();
        // Cancelled, as asked.
        let _ = (&mut self.task).await;
    }
}

impl Drop for Informer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Uid and version of an object that the consumer has.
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
    /// By namespace and name; needed to find out after a new list what is gone.
    known: BTreeMap<(String, String), ObjectVersion>,
}

/// Why following stopped for now.
enum StopReason {
    /// The consumer is gone.
    Closed,
    /// The revision is gone: list again.
    Expired,
    /// The watch broke: resume it.
    Broken(Error),
    /// The watch ended in order: resume it.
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

/// A pause of `back_off`, up to half of it less, so that many clients do not return at once.
async fn sleep_with_backoff(backoff: &mut Duration) {
    let jittered = backoff.mul_f64(rand::rng().random_range(0.5..1.0));
    *backoff = (*backoff * 2).min(MAX_BACKOFF);
    tokio::time::sleep(jittered).await;
}

impl Reflector {
    async fn run(mut self) {
        let mut backoff = INITIAL_BACKOFF;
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
                backoff = INITIAL_BACKOFF;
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
        let mut previous = std::mem::take(&mut self.known);
        let mut items = list.items;
        // Whoever waits for the version of a change of its own takes a greater one for that.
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
                // Deleted and made anew: the consumer must see that it is another object.
                self.changes.send(self.tombstone(&key, before)).await?;
            }
            let same = before.is_some_and(|before| {
                before.uid == now.uid && before.resource_version == now.resource_version
            });
            self.known.insert(key, now);
            if !same {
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

    /// Watches from where the informer stands until something ends it.
    async fn watch(&mut self, delivered: &mut bool) -> StopReason {
        let options = WatchOptions {
            namespace: self.options.namespace.clone(),
            label_selector: self.options.label_selector.clone(),
            field_selector: self.options.field_selector.clone(),
            resource_version: self.position.borrow().resource_version.clone(),
            bookmarks: true,
        };
        let opening = self.client.watch(&self.kind, &options);
        let opened = tokio::select! {
            opened = opening => opened,
            () = self.changes.closed() => return StopReason::Closed,
        };
        let mut watch = match opened {
            Ok(watch) => watch,
            Err(error) if error.is_gone() => return StopReason::Expired,
            Err(error) => return StopReason::Broken(error),
        };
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
