//! The model of every CSI driver. The real controllers bind its volumes, schedule their pods and decide attachments.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, Pod, TopologySelectorLabelRequirement,
};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};
use rand::seq::IteratorRandom;
use serde_json::{Value, json};
use tokio::task::spawn_local;
use trireme_client::{Change, Client, Informer, PatchType};
use trireme_model::{kinds, meta, volumes};
use trireme_scenario::{Manifests, VolumeTopology, ZONE_LABEL, is_shared_claim};

use super::World;
use crate::scenarios::api::{decode, retry};
use crate::scenarios::pods;

const ATTACH_TIME: Duration = Duration::from_secs(2);
const DRIVER: &str = "simulation.trireme.io";

/// The name in a node's status of each volume that must be attached, by the namespace and name of its claim.
#[derive(Default)]
pub struct Disks(RefCell<BTreeMap<(String, String), String>>);

impl Disks {
    /// Returns true if all disks of a pod are attached to the node.
    pub fn are_attached(&self, pod: &Pod, node: Option<&Node>) -> bool {
        let disks = self.0.borrow();
        let namespace = pods::namespace(pod);
        let attached = node
            .and_then(|node| node.status.as_ref()?.volumes_attached.as_deref())
            .unwrap_or_default();
        pod.spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .filter_map(|volume| volumes::claim_of(pods::name(pod), volume))
            .filter_map(|claim| disks.get(&(namespace.into(), claim.into())))
            .all(|disk| attached.iter().any(|volume| volume.name == *disk))
    }

    fn add(&self, volume: PersistentVolume) -> Option<()> {
        let spec = volume.spec?;
        let claim = spec.claim_ref?;
        let csi = spec.csi?;
        let key = (claim.namespace?, claim.name?);
        let name = volumes::status_name(&csi.driver, &csi.volume_handle);
        self.0.borrow_mut().insert(key, name);
        Some(())
    }
}

/// Starts the external provisioner and the external attacher.
pub fn start(world: &Rc<World>, client: &Client) {
    for kind in [
        kinds::PERSISTENT_VOLUME_CLAIM,
        kinds::PERSISTENT_VOLUME,
        kinds::VOLUME_ATTACHMENT,
    ] {
        let world = world.clone();
        let client = client.clone();
        spawn_local(async move {
            let (_informer, mut changes) =
                Informer::start(client.clone(), kind, Default::default());
            while let Some(change) = changes.recv().await {
                if let Change::Upsert(object) = change {
                    spawn_local(reconcile(world.clone(), client.clone(), object));
                }
            }
        });
    }
}

/// Returns `None` if there is nothing to do, or if another task has done it.
async fn reconcile(world: Rc<World>, client: Client, object: Value) -> Option<()> {
    match meta::kind(&object) {
        "PersistentVolumeClaim" => {
            let volume = provision(&world.job.manifests, &object)?;
            let create = || client.create(kinds::PERSISTENT_VOLUME, "", &volume);
            retry(create).await.ok().map(drop)
        }
        "VolumeAttachment" => {
            let status = decode::<VolumeAttachment>(&object)?.status;
            if status.is_some_and(|status| status.attached) {
                return None;
            }
            tokio::time::sleep(ATTACH_TIME).await;
            let patch = json!({"status": {"attached": true}});
            let name = meta::name(&object);
            let kind = kinds::VOLUME_ATTACHMENT;
            let attach = || client.patch(kind, "", name, "status", PatchType::Merge, &patch);
            retry(attach).await.ok().map(drop)
        }
        _ => world.disks.add(decode(&object)?),
    }
}

/// Returns the volume for a claim that waits for an external provisioner.
fn provision(manifests: &Manifests, claim: &Value) -> Option<Value> {
    let spec = decode::<PersistentVolumeClaim>(claim)?.spec?;
    let provisioner = meta::annotation(claim, "volume.kubernetes.io/storage-provisioner")?;
    if provisioner == volumes::LOCAL_PATH || spec.volume_name.is_some() {
        return None;
    }

    let name = format!("pvc-{}", meta::uid(claim));
    let mut volume = json!({
        "capacity": spec.resources.as_ref()?.requests,
        "accessModes": spec.access_modes,
        "volumeMode": spec.volume_mode,
        "storageClassName": spec.storage_class_name,
        "claimRef": {"namespace": meta::namespace(claim), "name": meta::name(claim), "uid": meta::uid(claim)},
    });

    let assumed = if is_shared_claim(&spec) {
        VolumeTopology::SharedFilesystem
    } else {
        VolumeTopology::Zone
    };
    let topology = VolumeTopology::of(provisioner).unwrap_or(assumed);
    match topology {
        VolumeTopology::Zone | VolumeTopology::Cluster => {
            volume["csi"] = json!({"driver": DRIVER, "volumeHandle": name})
        }
        VolumeTopology::Node | VolumeTopology::SharedFilesystem => {
            volume["hostPath"] = json!({"path": "/volume"})
        }
    }

    let node = match meta::annotation(claim, volumes::SELECTED_NODE) {
        Some(name) => manifests.object("Node", name)?,
        None => {
            let class = manifests.object("StorageClass", &spec.storage_class_name?)?;
            let requirement = decode(class).and_then(first_topology_requirement);
            let is_allowed = |node: &&Value| {
                requirement.as_ref().is_none_or(|requirement| {
                    let label = meta::label(node, &requirement.key);
                    requirement.values.iter().any(|value| label == Some(value))
                })
            };
            let allowed_nodes = manifests.nodes().filter(is_allowed);
            allowed_nodes.choose(&mut rand::rng())?
        }
    };
    let key = match topology {
        VolumeTopology::Node => Some("kubernetes.io/hostname"),
        VolumeTopology::Zone => Some(ZONE_LABEL),
        VolumeTopology::Cluster | VolumeTopology::SharedFilesystem => None,
    };
    if let Some(value) = key.and_then(|key| meta::label(node, key)) {
        let term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
        volume["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
    }
    Some(
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume}),
    )
}

fn first_topology_requirement(class: StorageClass) -> Option<TopologySelectorLabelRequirement> {
    let term = class.allowed_topologies?.into_iter().next()?;
    term.match_label_expressions?.into_iter().next()
}
