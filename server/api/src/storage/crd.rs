//! CustomResourceDefinitions: each server watches the CRDs on its local replica and serves their kinds as soon as they
//! are established.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trireme_model::Value;
use trireme_model::components::Component;
use trireme_model::kinds::custom::ParsedCrd;
use trireme_model::kinds::{CUSTOM_RESOURCE_DEFINITION, Kinds};
use trireme_model::status::Status;
use trireme_state::{Event, EventKind, KeyValue, Revision};

use crate::storage::store::{Freshness, Store, WatchCache, spawn_watch_cache};

/// Maximum time that a request waits for a CRD change to take effect on this server. The set of served resource kinds
/// lags behind the stored CRDs by at most one watch event, but parsing a large CRD on a busy machine can take seconds.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct CrdCache {
    store: Store,
    /// The kinds currently served. A request uses one snapshot throughout.
    kinds: watch::Sender<Arc<Kinds>>,
    /// The revision up to which the served kinds reflect all CRDs.
    synced_revision: watch::Receiver<Revision>,
    _watcher: AbortOnDropHandle<()>,
}

impl CrdCache {
    /// Loads the CRDs from the local replica and starts watching them.
    pub fn start(store: Store, disabled: Vec<Component>) -> CrdCache {
        let kinds = watch::Sender::new(match disabled.is_empty() {
            true => Kinds::built_in(),
            false => Arc::new(Kinds::without(&disabled, []).0),
        });
        let (sender, synced_revision) = watch::channel(0);
        let table = CrdWatcher {
            crds: BTreeMap::new(),
            disabled,
            kinds: kinds.clone(),
            synced_revision: sender,
        };
        let prefix = CUSTOM_RESOURCE_DEFINITION.prefix(None);
        CrdCache {
            _watcher: spawn_watch_cache(store.clone(), prefix, table),
            store,
            kinds,
            synced_revision,
        }
    }

    /// Returns the kinds that are currently served.
    pub fn kinds(&self) -> Arc<Kinds> {
        self.kinds.borrow().clone()
    }

    /// Subscribes to changes of the served kinds.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Kinds>> {
        self.kinds.subscribe()
    }

    /// Replaces the served kinds until the next CRD change.
    pub fn set_kinds(&self, kinds: Arc<Kinds>) {
        self.kinds.send_replace(kinds);
    }

    /// Waits until the served kinds reflect the CRD write at `revision`.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut synced_revision = self.synced_revision.clone();
        let synced = synced_revision.wait_for(|synced_revision| *synced_revision >= revision);
        if tokio::time::timeout(SYNC_TIMEOUT, synced).await.is_err() {
            tracing::warn!(
                revision,
                "timed out waiting for the API server to apply a CRD change to its served resources"
            );
        }
    }

    /// Waits until this server serves the custom resource `plural` in `group`, in case its CRD was just created through
    /// another server. Returns without waiting further if no such CRD exists.
    pub async fn wait_for_crd(&self, group: &str, plural: &str) -> Result<(), Status> {
        self.store.ensure_fresh(Freshness::Linearizable).await?;
        let key = CUSTOM_RESOURCE_DEFINITION.key("", &format!("{plural}.{group}"));
        if let Some(crd) = self.store.read(&key)? {
            self.wait_for_revision(crd.mod_revision).await;
        }
        Ok(())
    }
}

/// The parsed CRDs, from which the served kinds are built.
struct CrdWatcher {
    disabled: Vec<Component>,
    crds: BTreeMap<Bytes, (Revision, Option<ParsedCrd>)>,
    kinds: watch::Sender<Arc<Kinds>>,
    synced_revision: watch::Sender<Revision>,
}

impl CrdWatcher {
    /// Adds or updates a CRD. Returns false if it is unchanged.
    fn put(&mut self, kv: &KeyValue) -> bool {
        if let Some((revision, _)) = self.crds.get(&kv.key)
            && *revision == kv.mod_revision
        {
            return false;
        }
        let crd = match serde_json::from_slice::<Value>(&kv.value) {
            Ok(object) => ParsedCrd::read(&object).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let crd = crd
            .inspect_err(|error| {
                tracing::warn!(
                    error,
                    "failed to parse a stored CRD; its resources are not served"
                )
            })
            .ok();
        let entry = (kv.mod_revision, crd);
        self.crds.insert(kv.key.clone(), entry);
        true
    }

    /// Rebuilds and publishes the set of served resource kinds if `changed` is true. Then reports that the set reflects
    /// all CRDs up to `revision`.
    fn publish(&mut self, changed: bool, revision: Revision) {
        if changed {
            let crds = self.crds.values();
            let (kinds, rejected) =
                Kinds::without(&self.disabled, crds.filter_map(|(_, it)| it.as_ref()));
            for error in rejected {
                // A CRD is ignored if, for example, its kind is already built in, as Istio's kinds are.
                tracing::debug!(%error, "ignoring a CRD because its kind cannot be added to the served API resources");
            }
            self.kinds.send_replace(Arc::new(kinds));
        }
        self.synced_revision.send_replace(revision);
    }
}

impl WatchCache for CrdWatcher {
    const DESCRIPTION: &'static str = "CRDs";
    /// Even a change to a small CRD rebuilds the served kinds from all CRDs.
    const OFFLOAD_BYTES: usize = 1;

    fn reload(&mut self, store: &Store) -> Result<Revision, Status> {
        let (kvs, revision) = store.read_prefix(&CUSTOM_RESOURCE_DEFINITION.prefix(None))?;
        let removed: Vec<Bytes> = self
            .crds
            .keys()
            .filter(|key| !kvs.iter().any(|kv| kv.key == **key))
            .cloned()
            .collect();
        let mut changed = !removed.is_empty();
        for key in removed {
            self.crds.remove(&key);
        }
        for kv in &kvs {
            changed |= self.put(kv);
        }
        self.publish(changed, revision);
        Ok(revision)
    }

    fn apply_events(
        &mut self,
        _: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), Status> {
        let mut changed = false;
        for event in events {
            changed |= match event.kind {
                EventKind::Put => self.put(&event.kv),
                EventKind::Delete => self.crds.remove(&event.kv.key).is_some(),
            };
        }
        self.publish(changed, revision);
        Ok(())
    }
}
