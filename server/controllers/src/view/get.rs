//! Reading a view.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, StorageClass, VolumeAttachment};
use trireme_model::kinds::Kind;
use trireme_model::scheduler::{self, Schedulers};

use super::{NodeUsage, Object, SecretSummary, View};
use crate::key::ObjectKey;

/// The part of a map that lies in one namespace.
pub(crate) fn in_namespace<'a, T>(
    map: &'a BTreeMap<ObjectKey, T>,
    namespace: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a T)> {
    let start = ObjectKey::new(namespace, "");
    map.range((Bound::Included(start), Bound::Unbounded))
        .take_while(move |(key, _)| key.namespace == namespace)
}

impl View {
    pub fn get(&self, kind: &Kind, key: &ObjectKey) -> Option<Object> {
        self.objects.get(kind, key)
    }

    /// Keys of all objects of a kind, those of one namespace where one is named.
    pub fn keys(&self, kind: &Kind, namespace: Option<&str>) -> Vec<ObjectKey> {
        self.objects.keys(kind, namespace)
    }

    pub fn namespace(&self, name: &str) -> Option<&Arc<Namespace>> {
        self.objects.namespaces.get(&ObjectKey::cluster(name))
    }

    pub fn node(&self, name: &str) -> Option<&Arc<Node>> {
        self.objects.nodes.get(&ObjectKey::cluster(name))
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.objects.nodes.values()
    }

    pub fn pod(&self, key: &ObjectKey) -> Option<&Arc<Pod>> {
        self.objects.pods.get(key)
    }

    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.objects.pods.values()
    }

    /// Pods bound to a node, whether or not the node exists.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_node
            .get(node)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// What the pods on a node ask for, all together.
    pub fn usage_of(&self, node: &str) -> Option<&NodeUsage> {
        self.usage.nodes.get(node)
    }

    /// The schedulers that pods can ask for.
    pub fn schedulers(&self) -> &Schedulers {
        let key = ObjectKey::new(scheduler::CONFIG_NAMESPACE, scheduler::CONFIG_MAP);
        match self.objects.scheduler_configs.get(&key) {
            Some(config) => &config.schedulers,
            None => Schedulers::defaults(),
        }
    }

    pub fn secret(&self, key: &ObjectKey) -> Option<&Arc<SecretSummary>> {
        self.objects.secrets.get(key)
    }

    /// Those of one namespace.
    pub fn secrets<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<SecretSummary>)> {
        in_namespace(&self.objects.secrets, namespace)
    }

    pub fn service(&self, key: &ObjectKey) -> Option<&Arc<Service>> {
        self.objects.services.get(key)
    }

    pub fn replica_set(&self, key: &ObjectKey) -> Option<&Arc<ReplicaSet>> {
        self.objects.replica_sets.get(key)
    }

    pub fn replication_controller(&self, key: &ObjectKey) -> Option<&Arc<ReplicationController>> {
        self.objects.replication_controllers.get(key)
    }

    pub fn deployment(&self, key: &ObjectKey) -> Option<&Arc<Deployment>> {
        self.objects.deployments.get(key)
    }

    pub fn daemon_set(&self, key: &ObjectKey) -> Option<&Arc<DaemonSet>> {
        self.objects.daemon_sets.get(key)
    }

    pub fn stateful_set(&self, key: &ObjectKey) -> Option<&Arc<StatefulSet>> {
        self.objects.stateful_sets.get(key)
    }

    pub fn job(&self, key: &ObjectKey) -> Option<&Arc<Job>> {
        self.objects.jobs.get(key)
    }

    pub fn cron_job(&self, key: &ObjectKey) -> Option<&Arc<CronJob>> {
        self.objects.cron_jobs.get(key)
    }

    pub fn claim(&self, key: &ObjectKey) -> Option<&Arc<PersistentVolumeClaim>> {
        self.objects.persistent_volume_claims.get(key)
    }

    pub fn volume(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        let key = ObjectKey::cluster(name);
        self.objects.persistent_volumes.get(&key)
    }

    pub fn storage_class(&self, name: &str) -> Option<&Arc<StorageClass>> {
        self.objects.storage_classes.get(&ObjectKey::cluster(name))
    }

    /// What a storage driver says of itself; it need not say anything.
    pub fn csi_driver(&self, name: &str) -> Option<&Arc<CSIDriver>> {
        self.objects.csi_drivers.get(&ObjectKey::cluster(name))
    }

    /// The storage drivers of a node.
    pub fn csi_node(&self, name: &str) -> Option<&Arc<CSINode>> {
        self.objects.csi_nodes.get(&ObjectKey::cluster(name))
    }

    /// Where a volume is attached, or is to be.
    pub fn attachments_of<'a>(
        &'a self,
        volume: &str,
    ) -> impl Iterator<Item = &'a Arc<VolumeAttachment>> {
        self.index
            .attachments_by_volume
            .get(volume)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.volume_attachments.get(key))
    }

    /// Pods that mount a claim, whether or not they have a node.
    pub fn pods_mounting<'a>(&'a self, claim: &ObjectKey) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_claim
            .get(claim)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Volumes that are reserved for a claim of this name.
    pub fn volumes_for<'a>(
        &'a self,
        claim: &ObjectKey,
    ) -> impl Iterator<Item = &'a Arc<PersistentVolume>> {
        self.index
            .volumes_by_claim
            .get(claim)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.persistent_volumes.get(key))
    }

    /// Pods whose controller has this uid.
    pub fn pods_of<'a>(&'a self, controller_uid: &str) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_controller
            .get(controller_uid)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Pods of a namespace that no controller owns.
    pub fn orphan_pods<'a>(&'a self, namespace: &str) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .orphan_pods
            .get(namespace)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Pods of a namespace that carry all of these labels; with none, all of the namespace.
    pub fn pods_labelled<'a>(
        &'a self,
        namespace: &'a str,
        labels: &'a BTreeMap<String, String>,
    ) -> Vec<&'a Arc<Pod>> {
        // The label that the fewest pods carry bounds the walk.
        let rarest = labels
            .iter()
            .map(|(name, value)| self.index.pods_with_label(namespace, name, value))
            .min_by_key(|keys| keys.map_or(0, |keys| keys.len()));
        match rarest {
            None => in_namespace(&self.objects.pods, namespace)
                .map(|(_, pod)| pod)
                .collect(),
            Some(None) => Vec::new(),
            Some(Some(keys)) => keys
                .iter()
                .filter_map(|key| self.objects.pods.get(key))
                .filter(|pod| {
                    let own = pod.metadata.labels.as_ref();
                    labels
                        .iter()
                        .all(|(name, value)| own.and_then(|own| own.get(name)) == Some(value))
                })
                .collect(),
        }
    }

    /// ReplicaSets whose controller has this uid.
    pub fn replica_sets_of<'a>(
        &'a self,
        controller_uid: &str,
    ) -> impl Iterator<Item = &'a Arc<ReplicaSet>> {
        self.index
            .replica_sets_by_controller
            .get(controller_uid)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.replica_sets.get(key))
    }

    /// Slices that carry the service's name in `kubernetes.io/service-name`.
    pub fn slices_of<'a>(
        &'a self,
        service: &ObjectKey,
    ) -> impl Iterator<Item = &'a Arc<EndpointSlice>> {
        self.index
            .slices_by_service
            .get(service)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.endpoint_slices.get(key))
    }

    /// The object with this uid.
    pub fn by_uid(&self, uid: &str) -> Option<Object> {
        let (kind, key) = self.index.by_uid.get(uid)?;
        self.get(kind, key)
    }

    /// Objects that name this uid among their owners.
    pub fn dependents_of<'a>(&'a self, owner_uid: &str) -> impl Iterator<Item = Object> + 'a {
        self.index
            .dependents
            .get(owner_uid)
            .into_iter()
            .flatten()
            .filter_map(|(kind, key)| self.get(kind, key))
    }
}
