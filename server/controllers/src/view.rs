//! [`View`]: the cluster state that the controllers and the scheduler read, like an informer cache. It holds typed
//! objects behind `Arc` and indexes over them, and is updated one change at a time. A view never reads the clock: its
//! owner calls [`View::set_now`].

mod apps;
mod certificate;
mod compact_json;
mod crd;
mod dra;
mod endpoints;
mod event;
mod get;
mod group;
mod index;
mod node_health;
mod node_heartbeat;
mod object;
mod pod_metrics;
mod resource_slice;
mod resources;
mod store;
mod template;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use trireme_backoff::exponential;
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_reconcile::ObjectKey;

use crate::pod::{Pod, node_of};

pub use apps::{Deployment, DeploymentSpec, ReplicaSet, ReplicaSetSpec};
pub use certificate::CsrSummary;
pub use crd::CrdSummary;
pub use endpoints::{CompactEndpoints, CompactSlice};
pub use event::EventSummary;
pub use group::PodGroup;
pub(crate) use group::group_of;
pub(crate) use index::{SERVICE_NAME_LABEL, cluster_ips, controller_of};
pub(crate) use node_heartbeat::NODE_LEASE_NAMESPACE;
pub use node_heartbeat::Observation;
pub(crate) use object::Objects;
pub use object::{
    LocalPathConfig, Object, PartialObject, ROOT_CA_CONFIG_MAP, SchedulerConfig, SecretSummary,
};
pub(crate) use pod_metrics::ScalingHistory;
pub use pod_metrics::{MetricQuery, MetricResponse, PodUsage};
pub(crate) use resource_slice::Pool;
pub use resource_slice::Slice;
pub use resources::Resources;
pub(crate) use store::{Store, in_namespace};
pub use template::CompactTemplate;
pub(crate) use template::TemplateRef;
pub use trireme_reconcile::Change;
pub use usage::{HostPort, NodeUsage, PodDemand};

use index::Indexes;
use node_health::NodeHealth;
use node_heartbeat::Heartbeats;
use pod_metrics::PodMetrics;
use usage::Usage;

/// An object before and after a change, for [`crate::Controller::enqueue`].
#[derive(Clone, Debug)]
pub struct Transition {
    pub key: ObjectKey,
    pub before: Option<Object>,
    pub after: Option<Object>,
}

#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    #[error("failed to decode {kind} {key}: {source}")]
    Malformed {
        kind: String,
        key: String,
        source: serde_json::Error,
    },
    #[error("{kind} object has no name or UID")]
    Nameless { kind: String },
}

/// Initial scheduling backoff for a pod whose binding to a node failed. The backoff doubles with each failure, up to
/// `MAX_BINDING_BACKOFF`. The initial and maximum values are kube-scheduler's defaults.
const INITIAL_BINDING_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BINDING_BACKOFF: Duration = Duration::from_secs(10);

/// How many pods on each side of a pod's key are searched for parts to share. Replicas change their status in any order,
/// so the adjacent pod often has another one. A greater distance would cost more time for pods that share nothing.
const MAX_SHARING_DISTANCE: usize = 10;

/// An indexed, in-memory snapshot of the cluster, with its own current time.
#[derive(Clone, Debug)]
pub struct View {
    now: Timestamp,
    /// The resource kinds that the API server currently serves. This cache holds no objects of other kinds.
    kinds: Arc<Kinds>,
    pub(crate) objects: Objects,
    pub(crate) index: Indexes,
    pub(crate) usage: Usage,
    pub(crate) heartbeats: Heartbeats,
    /// Computed on demand. Every change of the time, a Node, a Lease or a heartbeat clears it.
    node_health: OnceLock<NodeHealth>,
    /// The nodes whose Node object does not exist although pods are still bound to them. The value is the time at which
    /// this cache first observed the node to be missing.
    absent_nodes: BTreeMap<String, Timestamp>,
    /// The assumed pods, each with its UID and node. A pod is "assumed" if this scheduler has bound the pod but the
    /// watch has not delivered the binding yet.
    assumed: BTreeMap<ObjectKey, (String, String)>,
    /// Pods whose binding failed, with the number of consecutive failures and the end of their backoff.
    failed_bindings: BTreeMap<ObjectKey, (u32, Timestamp)>,
    /// The error from each controller's last failed write, by reconciliation key and controller name. An entry is kept
    /// until a write by that controller for that key succeeds, or until the workload that reports it is deleted.
    failures: BTreeMap<ObjectKey, BTreeMap<&'static str, String>>,
    metrics: Option<PodMetrics>,
    /// The scaling history of each HPA.
    scaling_histories: BTreeMap<ObjectKey, ScalingHistory>,
}

impl Default for View {
    fn default() -> Self {
        Self::new(Timestamp::UNIX_EPOCH)
    }
}

impl View {
    /// Creates an empty view of a cluster that serves the built-in kinds.
    pub fn new(now: Timestamp) -> Self {
        Self {
            now,
            kinds: Kinds::built_in(),
            objects: Objects::default(),
            index: Indexes::default(),
            usage: Usage::default(),
            heartbeats: Heartbeats::default(),
            node_health: OnceLock::new(),
            absent_nodes: BTreeMap::new(),
            assumed: BTreeMap::new(),
            failed_bindings: BTreeMap::new(),
            failures: BTreeMap::new(),
            metrics: None,
            scaling_histories: BTreeMap::new(),
        }
    }

    /// Returns the resource kinds that the API server serves. To fill this cache, its owner must list and watch each
    /// kind in [`Kinds::watchable`].
    pub fn kinds(&self) -> &Arc<Kinds> {
        &self.kinds
    }

    /// Replaces the served kinds, and drops the objects of kinds that were removed.
    pub fn set_kinds(&mut self, kinds: Arc<Kinds>) {
        let watched: BTreeSet<Kind> = kinds.watchable().into_iter().collect();
        let removed: Vec<Kind> = self
            .objects
            .others
            .keys()
            .filter(|kind| !watched.contains(kind))
            .cloned()
            .collect();
        self.kinds = kinds;
        for kind in removed {
            for key in self.objects.keys(&kind, None) {
                self.remove(&kind, &key);
            }
            self.objects.others.remove(&kind);
        }
    }

    /// Returns the time that controllers and the scheduler use as "now". This time advances only through `set_now`, and
    /// is not read from the system clock.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Sets the time that controllers and the scheduler use as "now". That time never moves backwards, so an earlier
    /// value is ignored.
    pub fn set_now(&mut self, now: Timestamp) {
        if now > self.now {
            self.now = now;
            self.node_health.take();
        }
    }

    /// Applies one change, and returns the object as it was before and after the change. Both are `None` if the change
    /// deletes an object that is not in the view. A malformed object leaves the view unchanged.
    pub fn update(&mut self, kind: &Kind, change: Change) -> Result<Transition, ViewError> {
        match change {
            Change::Upsert(value) => {
                let object = Object::from_value(kind, value)?;
                Ok(self.upsert(object))
            }
            Change::Delete(key) => {
                let before = self.remove(kind, &key);
                if let Some(before) = &before {
                    self.heartbeats.remove(before, &key);
                    self.invalidate_node_health(before);
                    self.track_absent_node(before);
                }
                if kind == kinds::POD {
                    self.assumed.remove(&key);
                    self.failed_bindings.remove(&key);
                }
                if kind == kinds::HORIZONTAL_POD_AUTOSCALER {
                    self.scaling_histories.remove(&key);
                }
                if self.failures.contains_key(&key) && !self.reports_failures(&key) {
                    self.failures.remove(&key);
                }
                Ok(Transition {
                    key,
                    before,
                    after: None,
                })
            }
        }
    }

    /// Adds or replaces an already decoded object in the cache, and returns it as it was before and after.
    /// [`View::update`] does the same for an object in JSON form.
    pub fn upsert(&mut self, object: Object) -> Transition {
        let mut key = ObjectKey::of(object.metadata());
        let object = match object {
            Object::Pod(mut pod) => {
                // New index entries share the key with the existing ones.
                if let Some((existing, _)) = self.objects.pods.get_key_value(&key) {
                    key = existing.clone();
                }
                self.share_with_replicas(&key, &mut pod);
                Object::Pod(self.with_assumption(&key, pod))
            }
            mut object => {
                self.share_template(&mut object);
                object
            }
        };
        let before = self.get(object.kind(), &key);
        self.index.update(&key, before.as_ref(), Some(&object));
        if let Some(before) = &before {
            self.usage.remove(&key, before);
        }
        self.usage.add(&key, &object);
        self.heartbeats.observe(&key, &object, self.now);
        self.invalidate_node_health(&object);
        self.objects.insert(key.clone(), object.clone());
        self.track_absent_node(&object);
        self.record_scale_event(&key, &object);
        Transition {
            key,
            before,
            after: Some(object),
        }
    }

    /// Replaces the parts of a newly decoded pod with equal ones of its previous version or of nearby pods. A workload's
    /// pods have adjacent keys.
    fn share_with_replicas(&self, key: &ObjectKey, pod: &mut Arc<Pod>) {
        let Some(pod) = Arc::get_mut(pod) else {
            return;
        };
        let pods = &self.objects.pods;
        let following = pods.range(key..).take(MAX_SHARING_DISTANCE);
        let preceding = pods.range(..key).rev().take(MAX_SHARING_DISTANCE);
        pod.share_with(following.chain(preceding).map(|(_, other)| &**other));
    }

    /// Replaces the pod spec in the template of a newly decoded Deployment or ReplicaSet with an equal one of its
    /// ReplicaSets or of its Deployment.
    fn share_template(&self, object: &mut Object) {
        if let Object::Deployment(deployment) = object
            && let Some(Deployment {
                metadata,
                spec: Some(spec),
                ..
            }) = Arc::get_mut(deployment)
        {
            let sets = self.replica_sets_of(metadata.uid.as_deref().unwrap_or_default());
            spec.template
                .share_spec(sets.filter_map(|set| set.template()));
        } else if let Object::ReplicaSet(set) = object
            && let Some(ReplicaSet {
                metadata,
                spec: Some(spec),
                ..
            }) = Arc::get_mut(set)
            && let Some(template) = &mut spec.template
            && let Some(owner) = controller_of(metadata)
            && let Some(Object::Deployment(owner)) = self.by_uid(&owner.uid)
        {
            template.share_spec(owner.template());
        }
    }

    /// Updates `absent_nodes` after a change to a node or to a pod bound to it.
    fn track_absent_node(&mut self, object: &Object) {
        let name = match object {
            Object::Node(node) => node.metadata.name.as_deref(),
            Object::Pod(pod) => node_of(pod),
            _ => None,
        };
        let Some(name) = name else { return };
        if self.node(name).is_some() || self.pods_on(name).next().is_none() {
            self.absent_nodes.remove(name);
        } else if !self.absent_nodes.contains_key(name) {
            self.absent_nodes.insert(name.to_owned(), self.now);
        }
    }

    /// If pods are bound to a node whose Node object does not exist, returns the time at which this cache first
    /// observed that.
    pub(crate) fn absent_since(&self, node: &str) -> Option<Timestamp> {
        self.absent_nodes.get(node).copied()
    }

    /// Treats the pod as bound to `node` before the watch delivers the binding. Call this when sending a
    /// [`crate::Action::Bind`], so that the next scheduling pass does not allocate the same resources again.
    pub fn assume(&mut self, pod: &ObjectKey, uid: &str, node: &str) {
        let Some(existing) = self.objects.pods.get(pod).cloned() else {
            return;
        };
        if existing.metadata.uid.as_deref() != Some(uid) {
            return;
        }
        self.assumed
            .insert(pod.clone(), (uid.to_owned(), node.to_owned()));
        self.upsert(Object::Pod(existing));
    }

    /// Reverts [`View::assume`] after the binding failed. The pod becomes pending again, with a backoff so that a pod
    /// that cannot be bound does not keep the scheduler busy.
    pub fn forget_assumed(&mut self, pod: &ObjectKey) {
        if self.assumed.remove(pod).is_none() {
            return;
        }
        let (count, _) = self
            .failed_bindings
            .get(pod)
            .copied()
            .unwrap_or((0, self.now));
        let backoff = exponential(INITIAL_BINDING_BACKOFF, MAX_BINDING_BACKOFF, count);
        let until = self.now + backoff;
        self.failed_bindings
            .insert(pod.clone(), (count.saturating_add(1), until));
        if let Some(existing) = self.objects.pods.get(pod).cloned() {
            let mut existing = Arc::unwrap_or_clone(existing);
            existing.node_name = None;
            self.upsert(Object::Pod(Arc::new(existing)));
        }
    }

    /// Records the API error from a write by `controller` for `key`, or clears the recorded error if `error` is `None`.
    /// Conditions such as `ReplicaFailure` report the recorded error.
    pub fn record_failure(
        &mut self,
        controller: &'static str,
        key: &ObjectKey,
        error: Option<String>,
    ) {
        if let Some(error) = error
            && self.reports_failures(key)
        {
            let errors = self.failures.entry(key.clone()).or_default();
            errors.insert(controller, error);
        } else if let Some(errors) = self.failures.get_mut(key) {
            errors.remove(controller);
            if errors.is_empty() {
                self.failures.remove(key);
            }
        }
    }

    /// Returns true if `key` names a workload that reports failed writes in its status. No other errors are kept,
    /// because nothing would read or remove them.
    fn reports_failures(&self, key: &ObjectKey) -> bool {
        [kinds::REPLICA_SET, kinds::REPLICATION_CONTROLLER]
            .into_iter()
            .any(|kind| self.objects.get(kind, key).is_some())
    }

    /// If the pod is in backoff after a failed binding, returns the time at which the backoff ends.
    pub(crate) fn backs_off_until(&self, pod: &ObjectKey) -> Option<Timestamp> {
        let (_, until) = self.failed_bindings.get(pod)?;
        (*until > self.now).then_some(*until)
    }

    pub(crate) fn failure(&self, controller: &'static str, key: &ObjectKey) -> Option<&str> {
        self.failures.get(key)?.get(controller).map(String::as_str)
    }

    /// Sets `spec.nodeName` on an updated pod if the scheduler has bound the pod but the watch has not delivered the
    /// binding yet. Before it delivers the binding, the watch may deliver an earlier update in which the pod is still
    /// unbound.
    fn with_assumption(&mut self, key: &ObjectKey, pod: Arc<Pod>) -> Arc<Pod> {
        let Some((uid, node)) = self.assumed.get(key) else {
            return pod;
        };
        if node_of(&pod).is_some() || pod.metadata.uid.as_deref() != Some(uid) {
            self.assumed.remove(key);
            self.failed_bindings.remove(key);
            return pod;
        }
        let mut pod = Arc::unwrap_or_clone(pod);
        pod.node_name = Some(node.clone());
        Arc::new(pod)
    }

    fn remove(&mut self, kind: &Kind, key: &ObjectKey) -> Option<Object> {
        let object = self.get(kind, key)?;
        self.index.update(key, Some(&object), None);
        self.usage.remove(key, &object);
        self.objects.remove(key, &object);
        Some(object)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_share_a_spec_until_one_differs() {
        use trireme_model::typed::Written;

        let mut view = View::new(Timestamp::UNIX_EPOCH);
        let mut upsert = |name: &str, image: &str| {
            let pod = json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"namespace": "default", "name": name, "uid": name},
                "spec": {"nodeName": name, "containers": [{"name": "app", "image": image}]},
            });
            let transition = view
                .update(kinds::POD, Change::Upsert(pod.clone()))
                .unwrap();
            let cached = transition.after.unwrap().pod().unwrap().clone();
            assert_eq!(cached.write().unwrap(), pod);
            cached.spec.clone().unwrap()
        };

        let shared = upsert("web-b", "web:1");
        assert!(Arc::ptr_eq(&shared, &upsert("web-a", "web:1")));
        assert!(Arc::ptr_eq(&shared, &upsert("web-c", "web:1")));
        assert!(!Arc::ptr_eq(&shared, &upsert("web-b", "web:2")));
        assert!(Arc::ptr_eq(&shared, &upsert("web-a", "web:1")));
    }

    #[test]
    fn replicas_share_metadata_and_status_and_lose_no_field() {
        use trireme_model::typed::Written;

        let mut view = View::new(Timestamp::UNIX_EPOCH);
        let mut upsert = |replica: u8, track: &str, phase: &str| {
            let name = format!("web-{replica}");
            let pod = json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {
                    "namespace": "default", "name": name, "uid": name,
                    "labels": {"track": track}, "annotations": {"track": track},
                },
                "status": {"phase": phase, "podIP": format!("10.0.0.{replica}")},
            });
            let transition = view.update(kinds::POD, Change::Upsert(pod.clone()));
            let cached = transition.unwrap().after.unwrap().pod().unwrap().clone();
            assert_eq!(cached.write().unwrap(), pod);
            cached
        };

        let first = upsert(1, "stable", "Running");
        upsert(2, "canary", "Pending");
        let third = upsert(3, "stable", "Running");
        for (one, other) in [
            (&first.labels, &third.labels),
            (&first.annotations, &third.annotations),
        ] {
            assert!(Arc::ptr_eq(one.as_ref().unwrap(), other.as_ref().unwrap()));
        }
        let status = first.shared_status().unwrap();
        assert!(std::ptr::eq(status, third.shared_status().unwrap()));
    }

    #[test]
    fn a_failure_is_kept_only_while_its_workload_exists() {
        let mut view = View::new(Timestamp::UNIX_EPOCH);
        let key = ObjectKey::new("default", "web");
        let replica_set = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": {"namespace": "default", "name": "web", "uid": "1"},
            "spec": {"selector": {}},
        });
        view.update(kinds::REPLICA_SET, Change::Upsert(replica_set))
            .unwrap();
        view.record_failure("test", &key, Some("forbidden".to_owned()));
        view.update(kinds::SERVICE, Change::Delete(key.clone()))
            .unwrap();
        assert_eq!(view.failure("test", &key), Some("forbidden"));

        view.update(kinds::REPLICA_SET, Change::Delete(key.clone()))
            .unwrap();
        assert!(view.failures.is_empty());

        // A write that was in flight can fail after the deletion.
        view.record_failure("test", &key, Some("forbidden".to_owned()));
        assert!(view.failures.is_empty());
    }
}
