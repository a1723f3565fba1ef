//! Methods that read objects from [`View`], the controllers' cache of cluster state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, ReplicationController, Service,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, StorageClass, VolumeAttachment};
use trireme_model::kinds::{self, Kind};
use trireme_model::scheduler::{self, Schedulers};
use trireme_reconcile::ObjectKey;

use super::store::in_namespace;
use super::{CompactSlice, Deployment, NodeUsage, Object, ReplicaSet, SecretSummary, View};
use crate::pod::Pod;

impl View {
    pub fn get(&self, kind: &Kind, key: &ObjectKey) -> Option<Object> {
        self.objects.get(kind, key)
    }

    /// Returns the keys of all objects of a kind, optionally limited to one namespace.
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

    pub fn pod_count(&self) -> usize {
        self.objects.pods.len()
    }

    /// Returns the pods bound to a node, whether or not the node exists.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_node
            .get(node)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Returns the total requests of the pods on a node.
    pub fn usage_of(&self, node: &str) -> Option<&NodeUsage> {
        self.usage.nodes.get(node)
    }

    /// Returns the scheduler profiles that pods can select.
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

    /// Returns the Secrets in a namespace.
    pub fn secrets<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<SecretSummary>)> {
        self.objects.secrets.in_namespace(namespace)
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

    /// Returns a CSI driver's CSIDriver object, which is optional.
    pub fn csi_driver(&self, name: &str) -> Option<&Arc<CSIDriver>> {
        self.objects.csi_drivers.get(&ObjectKey::cluster(name))
    }

    /// Returns the CSINode object, which lists a node's CSI drivers.
    pub fn csi_node(&self, name: &str) -> Option<&Arc<CSINode>> {
        self.objects.csi_nodes.get(&ObjectKey::cluster(name))
    }

    /// Returns the VolumeAttachments of a PV, including pending ones.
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

    /// Returns the pods that mount a PVC, whether or not they are scheduled.
    pub fn pods_mounting<'a>(&'a self, claim: &ObjectKey) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_claim
            .get(claim)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Returns the PVs that are reserved for a PVC of this name.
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

    /// Returns the pods whose controller has this UID.
    pub fn pods_of<'a>(&'a self, controller_uid: &str) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_controller
            .get(controller_uid)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Returns the pods in a namespace that have no controller.
    pub fn orphan_pods<'a>(&'a self, namespace: &str) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .orphan_pods
            .get(namespace)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }

    /// Returns the pods in a namespace that have all these labels. If `labels` is empty, returns all pods in the
    /// namespace.
    pub fn pods_labelled<'a>(
        &'a self,
        namespace: &'a str,
        labels: &'a BTreeMap<String, String>,
    ) -> Vec<&'a Arc<Pod>> {
        // Use the label index to find the requested label that the fewest pods have, and check only those pods for the
        // other labels.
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
                    let pod_labels = pod.labels();
                    labels.iter().all(|(name, value)| {
                        pod_labels.and_then(|pod_labels| pod_labels.get(name)) == Some(value)
                    })
                })
                .collect(),
        }
    }

    /// Returns the ReplicaSets whose controller has this UID.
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

    /// Returns the ControllerRevisions in a namespace that have an owner with this UID or have no controller.
    pub(crate) fn claimable_revisions(
        &self,
        namespace: &str,
        owner_uid: &str,
    ) -> Vec<&Arc<ControllerRevision>> {
        let dependents = self.index.dependents.get(owner_uid).into_iter().flatten();
        let owned = dependents
            .filter(|(kind, key)| kind == kinds::CONTROLLER_REVISION && key.namespace == namespace)
            .map(|(_, key)| key);
        let orphans = self.index.orphan_revisions.get(namespace);
        let keys: BTreeSet<&ObjectKey> = owned.chain(orphans.into_iter().flatten()).collect();
        keys.into_iter()
            .filter_map(|key| self.objects.controller_revisions.get(key))
            .collect()
    }

    /// Returns the EndpointSlices whose `kubernetes.io/service-name` label refers to the Service.
    pub fn slices_of<'a>(
        &'a self,
        service: &ObjectKey,
    ) -> impl Iterator<Item = &'a Arc<CompactSlice>> {
        self.index
            .slices_by_service
            .get(service)
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.endpoint_slices.get(key))
    }

    /// Returns the object with this UID.
    pub fn by_uid(&self, uid: &str) -> Option<Object> {
        let (kind, key) = self.index.by_uid.get(uid)?;
        self.get(kind, key)
    }

    /// Returns the objects that have an owner reference to this UID.
    pub fn dependents_of<'a>(&'a self, owner_uid: &str) -> impl Iterator<Item = Object> + 'a {
        self.index
            .dependents
            .get(owner_uid)
            .into_iter()
            .flatten()
            .filter_map(|(kind, key)| self.get(kind, key))
    }
}
