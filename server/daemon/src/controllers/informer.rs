//! The informer for the controllers. It lists all objects in this server's replica, and then delivers their changes.
//!
//! A single watch covers all kinds, of which there may be a thousand, so events of different kinds arrive in revision
//! order. A cache that has applied everything from this informer is therefore a consistent snapshot of the cluster at
//! one revision.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;
use trireme_controllers::{Change, Object, ObjectKey, View};
use trireme_model::kinds::{Kind, Kinds, Origin};
use trireme_raft::{Replica, Watch};
use trireme_state::{Event, EventKind, KeyValue, Revision};

use crate::storage::stored::{self, InformerError};

/// Maximum number of watch events that are applied to the controllers' cache before the controllers reconcile. Batching
/// lets the controllers handle a burst of changes in one reconciliation.
const MAX_BATCH_EVENTS: usize = 4096;
/// Delay before relisting after the watch has ended.
const RELIST_DELAY: Duration = Duration::from_millis(100);

pub enum InformerUpdate {
    /// The full list of the objects of a kind. It replaces the previously delivered objects of that kind.
    Listed(Kind, Vec<KeyValue>),
    Events(Vec<(Kind, Arc<Event>)>),
}

pub struct Informer {
    replica: Arc<Replica>,
    /// The watched kinds, by the prefix of their storage keys.
    kinds: BTreeMap<String, Kind>,
    /// Kinds that have not been listed yet.
    unlisted: BTreeSet<Kind>,
    watch: Option<Watch>,
    /// Earliest time at which the watch may be restarted.
    restart_at: Instant,
    /// The revision up to which the watch has been read.
    revision: Revision,
    /// The revision that the watch must reach before the informer is synced. `None` until a linearizable read has
    /// returned it.
    required_revision: Option<Revision>,
    /// True if the last update was too small for all available events.
    is_behind: bool,
    /// Events are not read before this time.
    paused_until: Instant,
}

impl Informer {
    pub fn new(replica: Arc<Replica>) -> Informer {
        Informer {
            replica,
            kinds: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            watch: None,
            restart_at: Instant::now(),
            revision: 0,
            required_revision: Some(0),
            is_behind: false,
            paused_until: Instant::now(),
        }
    }

    /// Makes the informer unsynced until it has delivered every write that the cluster has committed so far.
    pub fn catch_up(&mut self) {
        self.required_revision = None;
        self.paused_until = Instant::now();
    }

    /// Lets events accumulate for this long before the next update, unless the informer is behind.
    pub fn pause(&mut self, duration: Duration) {
        if !self.is_behind {
            self.paused_until = Instant::now() + duration;
        }
    }

    /// Sets the resource kinds to watch. Kinds that were not watched before are listed first. A kind whose API version
    /// or `scale` subresource changed counts as new.
    pub fn set_kinds(&mut self, served: &Kinds) {
        let watched = served.watchable().into_iter();
        let now = watched.map(|kind| (kind.prefix(None), kind)).collect();
        let old = std::mem::replace(&mut self.kinds, now);
        let unlisted = self.kinds.iter().filter(|(prefix, kind)| {
            let is_unchanged = old
                .get(*prefix)
                .is_some_and(|old| old == *kind && scale_paths(old) == scale_paths(kind));
            !is_unchanged || self.unlisted.contains(kind)
        });
        self.unlisted = unlisted.map(|(_, kind)| kind.clone()).collect();
    }

    /// Returns the revision up to which all kinds have been delivered, or `None` while listing or catching up.
    pub fn synced_revision(&self) -> Option<Revision> {
        let is_listed = self.watch.is_some() && self.unlisted.is_empty();
        (is_listed && self.revision >= self.required_revision?).then_some(self.revision)
    }

    /// Returns the next update. Cancel-safe.
    pub async fn next(&mut self) -> InformerUpdate {
        loop {
            match self.try_next().await {
                Ok(update) => return update,
                Err(error) => {
                    tracing::debug!(
                        error = error.to_string(),
                        "relisting the objects that the controllers watch"
                    )
                }
            }
            self.watch = None;
            self.restart_at = Instant::now() + RELIST_DELAY;
        }
    }

    async fn try_next(&mut self) -> Result<InformerUpdate, InformerError> {
        let watch = match &mut self.watch {
            Some(watch) => watch,
            None => {
                tokio::time::sleep_until(self.restart_at).await;
                // Wait for a linearizable read before listing. A newly elected leader may not yet have applied
                // everything that its predecessor committed.
                self.revision = self.replica.read_barrier().await?;
                self.required_revision = Some(self.revision);
                self.unlisted = self.kinds.values().cloned().collect();
                let watch = stored::watch(&self.replica, self.revision)?;
                self.watch.insert(watch)
            }
        };
        if let Some(kind) = self.unlisted.pop_first() {
            let all = stored::all(&self.replica, &kind, self.revision)?;
            return Ok(InformerUpdate::Listed(kind, all));
        }

        if self.required_revision.is_none() {
            self.required_revision = Some(self.replica.read_barrier().await?);
            // The watch may already have reached that revision, in which case no event would wake the caller.
            return Ok(InformerUpdate::Events(Vec::new()));
        }

        if self.paused_until > Instant::now() {
            tokio::time::sleep_until(self.paused_until).await;
        }
        let mut events = Vec::new();
        let mut next = Poll::Ready(watch.next().await);
        while let Poll::Ready(batch) = next {
            let batch = stored::require_batch(batch)?;
            self.revision = self.revision.max(batch.revision);
            events.extend(batch.events);
            self.is_behind = events.len() >= MAX_BATCH_EVENTS;
            next = match self.is_behind {
                true => Poll::Pending,
                false => watch.try_next(),
            };
        }

        stored::remove_superseded(&mut events);
        let known = |event: Arc<Event>| Some((kind_of(&self.kinds, &event.kv.key)?, event));
        let events = events.into_iter().filter_map(known);
        Ok(InformerUpdate::Events(events.collect()))
    }
}

/// Returns the changes that apply an update to `view`. Each object is decoded only when the iterator reaches it.
pub fn changes(
    view: &View,
    update: InformerUpdate,
) -> Box<dyn Iterator<Item = (Kind, Change)> + Send> {
    let decode = |kind: &Kind, kv: &KeyValue| {
        stored::object_without(kv, Object::unused_fields(kind, &kv.value)).map(Change::Upsert)
    };
    match update {
        InformerUpdate::Listed(kind, all) => {
            let (deleted, changed) = diff(view, &kind, &all);
            let changed: Vec<KeyValue> = changed.into_iter().cloned().collect();
            let decoded_kind = kind.clone();
            let changed = changed
                .into_iter()
                .filter_map(move |kv| decode(&decoded_kind, &kv));
            let all = deleted.into_iter().map(Change::Delete).chain(changed);
            Box::new(all.map(move |change| (kind.clone(), change)))
        }
        InformerUpdate::Events(events) => {
            Box::new(events.into_iter().filter_map(move |(kind, event)| {
                let change = match event.kind {
                    EventKind::Put => decode(&kind, &event.kv)?,
                    EventKind::Delete => Change::Delete(stored::key(&kind, &event.kv)?),
                };
                Some((kind, change))
            }))
        }
    }
}

/// Compares the controllers' cache (`view`) with a fresh list of all objects of a kind. Returns the keys of the deleted
/// objects, and the new or changed objects. An object that was deleted and recreated under the same name appears in
/// both results.
fn diff<'a>(
    view: &View,
    kind: &Kind,
    all: &'a [KeyValue],
) -> (BTreeSet<ObjectKey>, Vec<&'a KeyValue>) {
    let mut deleted: BTreeSet<ObjectKey> = view.keys(kind, None).into_iter().collect();
    let mut changed = Vec::new();
    for kv in all {
        let Some(key) = stored::key(kind, kv) else {
            continue;
        };
        let known = view.get(kind, &key);
        let is_scale_outdated = known
            .as_ref()
            .is_some_and(|object| scale_paths(object.kind()) != scale_paths(kind));
        let known: Option<Revision> =
            known.and_then(|object| object.metadata().resource_version.as_ref()?.parse().ok());
        if known >= Some(kv.create_revision) {
            deleted.remove(&key);
        }
        if known != Some(kv.mod_revision) || is_scale_outdated {
            changed.push(kv);
        }
    }
    (deleted, changed)
}

/// Returns the paths from which the view reads the replica count and the selector of a custom resource.
fn scale_paths(kind: &Kind) -> Option<(&str, Option<&str>)> {
    let Origin::Custom(custom) = kind.origin() else {
        return None;
    };
    let paths = custom.scale_paths()?;
    Some((&paths.spec_replicas, paths.selector.as_deref()))
}

fn kind_of(kinds: &BTreeMap<String, Kind>, key: &[u8]) -> Option<Kind> {
    let key = std::str::from_utf8(key).ok()?;
    let mut before = kinds.range::<str, _>((Bound::Unbounded, Bound::Included(key)));
    let (prefix, kind) = before.next_back()?;
    key.starts_with(prefix).then(|| kind.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds::{CONFIG_MAP, LEASE};
    use trireme_state::{Command, Operation, Txn};

    use super::*;
    use crate::security::secrets::tests::replica;

    async fn write(replica: &Replica, operation: Operation) {
        let txn = Txn {
            success: vec![operation],
            ..Txn::default()
        };
        replica.propose(Command::Txn(txn)).await.unwrap();
    }

    async fn put(replica: &Replica, kind: &Kind, name: &str) {
        let object = json!({"metadata": {"name": name, "namespace": "a", "uid": name}});
        let key = kind.key("a", name).into();
        let value = object.to_string().into();
        write(replica, Operation::Put { key, value }).await;
    }

    async fn delete(replica: &Replica, name: &str) {
        let key = CONFIG_MAP.key("a", name).into();
        write(replica, Operation::Delete { key }).await;
    }

    /// Reads until all kinds are listed, and returns the ConfigMaps.
    async fn read(informer: &mut Informer) -> Vec<KeyValue> {
        let mut maps = None;
        while maps.is_none() || informer.synced_revision().is_none() {
            match informer.next().await {
                InformerUpdate::Listed(kind, all) if kind == *CONFIG_MAP => maps = Some(all),
                InformerUpdate::Listed(..) => {}
                InformerUpdate::Events(_) => {
                    panic!("received events before the lists were complete")
                }
            }
        }
        maps.unwrap()
    }

    #[tokio::test]
    async fn delivers_all_kinds_in_order_and_relists_after_gap() {
        let folder = tempfile::tempdir().unwrap();
        let replica = replica(folder.path()).await;
        for name in ["same", "changed", "deleted", "replaced"] {
            put(&replica, CONFIG_MAP, name).await;
        }
        let mut informer = Informer::new(replica.clone());
        informer.set_kinds(&Kinds::built_in());
        let mut view = View::new(jiff::Timestamp::UNIX_EPOCH);
        for kv in read(&mut informer).await {
            let change = Change::Upsert(stored::object(&kv).unwrap());
            view.update(CONFIG_MAP, change).unwrap();
        }

        // The second write of the Lease supersedes the first, but the deleted ConfigMap's writes are both delivered.
        put(&replica, LEASE, "changed").await;
        put(&replica, CONFIG_MAP, "changed").await;
        delete(&replica, "changed").await;
        put(&replica, LEASE, "changed").await;
        put(&replica, CONFIG_MAP, "changed").await;
        let InformerUpdate::Events(events) = informer.next().await else {
            panic!("expected events");
        };
        let delivered = [CONFIG_MAP, CONFIG_MAP, LEASE, CONFIG_MAP];
        assert!(events.iter().map(|(kind, _)| kind).eq(delivered));
        assert_eq!(informer.synced_revision(), Some(replica.revision()));

        // Drop the informer's watch, as happens when the watch falls behind a compaction. The informer must then list
        // all objects again.
        informer.watch = None;
        assert_eq!(informer.synced_revision(), None);
        delete(&replica, "deleted").await;
        delete(&replica, "replaced").await;
        for name in ["replaced", "new"] {
            put(&replica, CONFIG_MAP, name).await;
        }
        let all = read(&mut informer).await;
        let (deleted, changed) = diff(&view, CONFIG_MAP, &all);
        let deleted = deleted.into_iter().map(|key| key.name.clone());
        assert_eq!(Vec::from_iter(deleted), ["changed", "deleted", "replaced"]);
        let changed = changed
            .iter()
            .map(|kv| stored::key(CONFIG_MAP, kv).unwrap().name.clone());
        assert_eq!(Vec::from_iter(changed), ["changed", "new", "replaced"]);
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn is_not_synced_until_it_has_caught_up() {
        let folder = tempfile::tempdir().unwrap();
        let replica = replica(folder.path()).await;
        let mut informer = Informer::new(replica.clone());
        informer.set_kinds(&Kinds::built_in());
        read(&mut informer).await;
        for names in [&["one", "two"][..], &[]] {
            informer.pause(Duration::from_secs(3600));
            for name in names {
                put(&replica, CONFIG_MAP, name).await;
            }
            informer.catch_up();
            let view = View::new(jiff::Timestamp::UNIX_EPOCH);
            let mut delivered = 0;
            while informer.synced_revision().is_none() {
                delivered += changes(&view, informer.next().await).count();
            }
            assert_eq!(delivered, names.len());
            assert_eq!(informer.synced_revision(), Some(replica.revision()));
        }
        replica.shutdown().await;
    }

    #[test]
    fn storage_key_identifies_its_kind() {
        let watched = Kinds::built_in().watchable();
        let all = watched.iter().map(|kind| (kind.prefix(None), kind.clone()));
        let kinds: BTreeMap<String, Kind> = all.collect();
        for kind in &watched {
            assert!(kind.stored() == *kind, "{}", kind.group_resource());
            let namespace = if kind.is_namespaced() { "zz" } else { "" };
            let key = kind.key(namespace, "zz");
            assert_eq!(kind_of(&kinds, key.as_bytes()).as_ref(), Some(kind));
            // No kind's key prefix may start with another kind's prefix, or keys would be attributed to the wrong kind.
            let within = |prefix: &&String| prefix.starts_with(&kind.prefix(None));
            assert_eq!(kinds.keys().filter(within).count(), 1, "{key}");
        }
        assert_eq!(kind_of(&kinds, b"/registry/example.com/tabs/a"), None);
    }
}
