//! Indexes over the objects in the controllers' cache. Every call to `add` is paired with a later `remove` of the same
//! object, so an index entry never outlives its object.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trireme_model::kinds::Kind;
use trireme_reconcile::ObjectKey;

use super::Object;
use super::dra::DeviceIndexes;
use super::group::group_of;
use super::store::{insert_entry, remove_entry};
use crate::pod::{Pod, is_finished, node_of};
use crate::references;

/// Label with the name of the Service to which an EndpointSlice belongs.
pub(crate) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Objects by namespace, label name and label value.
type LabelIndex = BTreeMap<String, BTreeMap<String, BTreeMap<String, BTreeSet<ObjectKey>>>>;
type Label<'a> = (&'a String, &'a String);

#[derive(Clone, Debug, Default)]
pub(crate) struct Indexes {
    pub pods_by_node: BTreeMap<String, BTreeSet<ObjectKey>>,
    pub pods_by_controller: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// Pods without a controller, by namespace.
    pub orphan_pods: BTreeMap<String, BTreeSet<ObjectKey>>,
    pods_by_label: LabelIndex,
    /// Services by the first label of their selector.
    services_by_selector: LabelIndex,
    pub services_by_ip: BTreeMap<IpAddr, BTreeSet<ObjectKey>>,
    /// Unscheduled pods that are neither finished nor terminating.
    pub pending_pods: BTreeSet<ObjectKey>,
    /// Bound pods that have pod affinity or anti-affinity.
    pub pods_with_affinity: BTreeSet<ObjectKey>,
    /// Succeeded and failed pods, oldest first.
    pub finished_pods: BTreeSet<(Option<Timestamp>, ObjectKey)>,
    /// Events by their last occurrence, oldest first.
    pub events_by_age: BTreeSet<(Timestamp, ObjectKey)>,
    pub replica_sets_by_controller: BTreeMap<String, BTreeSet<ObjectKey>>,
    /// ControllerRevisions without a controller, by namespace.
    pub orphan_revisions: BTreeMap<String, BTreeSet<ObjectKey>>,
    pub slices_by_service: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// Pods by their PodGroup.
    pub pods_by_group: BTreeMap<(&'static Kind, ObjectKey), BTreeSet<ObjectKey>>,
    /// Pods by the PVCs that they mount.
    pub pods_by_claim: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// PVs by the PVC in their `claimRef`.
    pub volumes_by_claim: BTreeMap<ObjectKey, BTreeSet<ObjectKey>>,
    /// VolumeAttachments by PV name.
    pub attachments_by_volume: BTreeMap<String, BTreeSet<ObjectKey>>,
    pub devices: DeviceIndexes,
    pub by_uid: BTreeMap<String, (Kind, ObjectKey)>,
    pub dependents: BTreeMap<String, BTreeSet<(Kind, ObjectKey)>>,
}

pub(crate) fn controller_of(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata
        .owner_references
        .as_ref()?
        .iter()
        .find(|owner| owner.controller == Some(true))
}

/// Returns the cluster IPs of a Service.
pub(crate) fn cluster_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let all = service.spec.iter().flat_map(|spec| {
        let secondary = spec.cluster_ips.iter().flatten().skip(1);
        spec.cluster_ip.iter().chain(secondary)
    });
    all.filter_map(|address| address.parse().ok())
}

fn created(pod: &Pod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|at| at.0)
}

fn service_of(metadata: &ObjectMeta) -> Option<ObjectKey> {
    let name = metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    Some(ObjectKey::new(metadata.namespace.clone()?, name.clone()))
}

fn first_selector_label(service: &Service) -> Option<Label<'_>> {
    service.spec.as_ref()?.selector.as_ref()?.first_key_value()
}

fn insert_labels<'a>(
    index: &mut LabelIndex,
    key: &ObjectKey,
    labels: impl IntoIterator<Item = Label<'a>>,
) {
    for (name, value) in labels {
        let names = index.entry(key.namespace.clone()).or_default();
        insert_entry(
            names.entry(name.clone()).or_default(),
            value.clone(),
            key.clone(),
        );
    }
}

fn remove_labels<'a>(
    index: &mut LabelIndex,
    key: &ObjectKey,
    labels: impl IntoIterator<Item = Label<'a>>,
) {
    let Some(names) = index.get_mut(&key.namespace) else {
        return;
    };
    for (name, value) in labels {
        if let Some(values) = names.get_mut(name) {
            remove_entry(values, value, key);
            if values.is_empty() {
                names.remove(name);
            }
        }
    }
    if names.is_empty() {
        index.remove(&key.namespace);
    }
}

impl Indexes {
    pub fn pods_with_label(
        &self,
        namespace: &str,
        name: &str,
        value: &str,
    ) -> Option<&BTreeSet<ObjectKey>> {
        self.pods_by_label.get(namespace)?.get(name)?.get(value)
    }

    /// Returns the Services whose selector may match the pod's labels.
    pub fn services_selecting<'a>(&'a self, pod: &'a Pod) -> impl Iterator<Item = &'a ObjectKey> {
        let names = pod
            .metadata
            .namespace
            .as_ref()
            .and_then(|namespace| self.services_by_selector.get(namespace));
        let labels = pod.labels().into_iter().flatten();
        labels
            .filter_map(move |(name, value)| names?.get(name)?.get(value))
            .flatten()
    }

    /// Updates the indexes for the creation, update or deletion of an object.
    pub fn update(&mut self, key: &ObjectKey, before: Option<&Object>, after: Option<&Object>) {
        let [old, new] = [before, after].map(|object| {
            object.map(|object| {
                let metadata = object.metadata();
                (&metadata.uid, &metadata.owner_references, object.labels())
            })
        });
        // Most updates change only the status.
        let has_new_metadata = old != new;
        if let Some(before) = before {
            if has_new_metadata {
                self.remove_metadata(key, before);
            }
            self.remove(key, before);
        }
        if let Some(after) = after {
            if has_new_metadata {
                self.add_metadata(key, after);
            }
            self.add(key, after);
        }
    }

    fn add_metadata(&mut self, key: &ObjectKey, object: &Object) {
        let metadata = object.metadata();
        let kind = object.kind();
        if let Some(uid) = &metadata.uid {
            self.by_uid.insert(uid.clone(), (kind.clone(), key.clone()));
        }
        for owner in metadata.owner_references.iter().flatten() {
            insert_entry(
                &mut self.dependents,
                owner.uid.clone(),
                (kind.clone(), key.clone()),
            );
        }
        if object.pod().is_some() {
            match controller_of(metadata) {
                Some(owner) => {
                    insert_entry(&mut self.pods_by_controller, owner.uid.clone(), key.clone())
                }
                None => insert_entry(&mut self.orphan_pods, key.namespace.clone(), key.clone()),
            }
            insert_labels(
                &mut self.pods_by_label,
                key,
                object.labels().into_iter().flatten(),
            );
        }
    }

    fn add(&mut self, key: &ObjectKey, object: &Object) {
        self.devices.update(key, object, true);
        let metadata = object.metadata();
        match object {
            Object::Service(service) => {
                insert_labels(
                    &mut self.services_by_selector,
                    key,
                    first_selector_label(service),
                );
                for address in cluster_ips(service) {
                    insert_entry(&mut self.services_by_ip, address, key.clone());
                }
            }
            Object::Pod(pod) => self.add_pod(key, pod),
            Object::ControllerRevision(_) if controller_of(metadata).is_none() => {
                insert_entry(
                    &mut self.orphan_revisions,
                    key.namespace.clone(),
                    key.clone(),
                );
            }
            Object::Event(event) => {
                let seen = event.last_seen.unwrap_or(Timestamp::UNIX_EPOCH);
                self.events_by_age.insert((seen, key.clone()));
            }
            Object::ReplicaSet(_) => {
                if let Some(owner) = controller_of(metadata) {
                    insert_entry(
                        &mut self.replica_sets_by_controller,
                        owner.uid.clone(),
                        key.clone(),
                    );
                }
            }
            Object::EndpointSlice(_) => {
                if let Some(service) = service_of(metadata) {
                    insert_entry(&mut self.slices_by_service, service, key.clone());
                }
            }
            Object::PersistentVolume(volume) => {
                if let Some(claim) = references::claim_of_volume(volume) {
                    insert_entry(&mut self.volumes_by_claim, claim, key.clone());
                }
            }
            Object::VolumeAttachment(attachment) => {
                let volume = references::attached_volume(attachment).to_owned();
                insert_entry(&mut self.attachments_by_volume, volume, key.clone());
            }
            _ => {}
        }
    }

    fn remove_metadata(&mut self, key: &ObjectKey, object: &Object) {
        let metadata = object.metadata();
        let kind = object.kind();
        if let Some(uid) = &metadata.uid {
            self.by_uid.remove(uid);
        }
        for owner in metadata.owner_references.iter().flatten() {
            remove_entry(
                &mut self.dependents,
                &owner.uid,
                &(kind.clone(), key.clone()),
            );
        }
        if object.pod().is_some() {
            match controller_of(metadata) {
                Some(owner) => remove_entry(&mut self.pods_by_controller, &owner.uid, key),
                None => remove_entry(&mut self.orphan_pods, &key.namespace, key),
            }
            remove_labels(
                &mut self.pods_by_label,
                key,
                object.labels().into_iter().flatten(),
            );
        }
    }

    fn remove(&mut self, key: &ObjectKey, object: &Object) {
        self.devices.update(key, object, false);
        let metadata = object.metadata();
        match object {
            Object::Service(service) => {
                remove_labels(
                    &mut self.services_by_selector,
                    key,
                    first_selector_label(service),
                );
                for address in cluster_ips(service) {
                    remove_entry(&mut self.services_by_ip, &address, key);
                }
            }
            Object::Pod(pod) => self.remove_pod(key, pod),
            Object::ControllerRevision(_) => {
                remove_entry(&mut self.orphan_revisions, &key.namespace, key);
            }
            Object::Event(event) => {
                let seen = event.last_seen.unwrap_or(Timestamp::UNIX_EPOCH);
                self.events_by_age.remove(&(seen, key.clone()));
            }
            Object::ReplicaSet(_) => {
                if let Some(owner) = controller_of(metadata) {
                    remove_entry(&mut self.replica_sets_by_controller, &owner.uid, key);
                }
            }
            Object::EndpointSlice(_) => {
                if let Some(service) = service_of(metadata) {
                    remove_entry(&mut self.slices_by_service, &service, key);
                }
            }
            Object::PersistentVolume(volume) => {
                if let Some(claim) = references::claim_of_volume(volume) {
                    remove_entry(&mut self.volumes_by_claim, &claim, key);
                }
            }
            Object::VolumeAttachment(attachment) => {
                let volume = references::attached_volume(attachment).to_owned();
                remove_entry(&mut self.attachments_by_volume, &volume, key);
            }
            _ => {}
        }
    }

    fn add_pod(&mut self, key: &ObjectKey, pod: &Pod) {
        for (claim, _) in references::claims_of(pod) {
            insert_entry(&mut self.pods_by_claim, claim, key.clone());
        }
        if let Some(group) = group_of(pod) {
            insert_entry(&mut self.pods_by_group, group, key.clone());
        }
        if is_finished(pod) {
            self.finished_pods.insert((created(pod), key.clone()));
        }

        match node_of(pod) {
            Some(node) => {
                insert_entry(&mut self.pods_by_node, node.to_owned(), key.clone());
                if is_finished(pod) {
                    return;
                }
                let affinity = pod.spec.as_deref().and_then(|spec| spec.affinity.as_ref());
                let has_pod_affinity = affinity.is_some_and(|affinity| {
                    affinity.pod_affinity.is_some() || affinity.pod_anti_affinity.is_some()
                });
                if has_pod_affinity {
                    self.pods_with_affinity.insert(key.clone());
                }
            }
            None => {
                if !is_finished(pod) && pod.metadata.deletion_timestamp.is_none() {
                    self.pending_pods.insert(key.clone());
                }
            }
        }
    }

    fn remove_pod(&mut self, key: &ObjectKey, pod: &Pod) {
        for (claim, _) in references::claims_of(pod) {
            remove_entry(&mut self.pods_by_claim, &claim, key);
        }
        if let Some(group) = group_of(pod) {
            remove_entry(&mut self.pods_by_group, &group, key);
        }
        if let Some(node) = node_of(pod) {
            remove_entry(&mut self.pods_by_node, &node.to_owned(), key);
        }
        self.finished_pods.remove(&(created(pod), key.clone()));
        self.pending_pods.remove(key);
        self.pods_with_affinity.remove(key);
    }
}
