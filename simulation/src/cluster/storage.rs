//! The model of every CSI driver. The real controllers bind its volumes, schedule their pods and decide attachments.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use rand::seq::IteratorRandom;
use serde_json::{Value, json};
use tokio::task::spawn_local;
use trireme_client::{Change, Client, Informer, PatchType};
use trireme_model::{kinds, meta, volumes};
use trireme_scenario::{Manifests, VolumeTopology, ZONE_LABEL, is_shared_claim};

use super::World;
use crate::scenarios::api::retry;

const ATTACH_TIME: Duration = Duration::from_secs(2);
const DRIVER: &str = "simulation.trireme.io";

/// The name in a node's status of each volume that must be attached, by the namespace and name of its claim.
#[derive(Default)]
pub struct Disks(RefCell<BTreeMap<(String, String), String>>);

impl Disks {
    /// Returns true if all disks of a pod are attached to the node.
    pub fn are_attached(&self, pod: &Pod, node: Option<&Node>) -> bool {
        let disks = self.0.borrow();
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let attached = node
            .and_then(|node| node.status.as_ref()?.volumes_attached.as_deref())
            .unwrap_or_default();
        pod.spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .filter_map(|volume| volumes::claim_of(pod.metadata.name.as_deref()?, volume))
            .filter_map(|claim| disks.get(&(namespace.clone(), claim.into())))
            .all(|disk| attached.iter().any(|volume| volume.name == *disk))
    }

    fn add(&self, volume: &Value) -> Option<()> {
        let claim = &volume["spec"]["claimRef"];
        let csi = &volume["spec"]["csi"];
        let name = volumes::status_name(csi["driver"].as_str()?, csi["volumeHandle"].as_str()?);
        self.0.borrow_mut().insert(
            (
                claim["namespace"].as_str()?.into(),
                claim["name"].as_str()?.into(),
            ),
            name,
        );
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
        "VolumeAttachment" if object["status"]["attached"] != true => {
            tokio::time::sleep(ATTACH_TIME).await;
            let patch = json!({"status": {"attached": true}});
            let name = meta::name(&object);
            let kind = kinds::VOLUME_ATTACHMENT;
            let attach = || client.patch(kind, "", name, "status", PatchType::Merge, &patch);
            retry(attach).await.ok().map(drop)
        }
        _ => world.disks.add(&object),
    }
}

/// Returns the volume for a claim that waits for an external provisioner.
fn provision(manifests: &Manifests, claim: &Value) -> Option<Value> {
    let spec = &claim["spec"];
    let provisioner = meta::annotation(claim, "volume.kubernetes.io/storage-provisioner")?;
    if provisioner == volumes::LOCAL_PATH || !spec["volumeName"].is_null() {
        return None;
    }

    let name = format!("pvc-{}", meta::uid(claim));
    let mut volume = json!({
        "capacity": spec["resources"]["requests"],
        "accessModes": spec["accessModes"],
        "volumeMode": spec["volumeMode"],
        "storageClassName": spec["storageClassName"],
        "claimRef": {"namespace": meta::namespace(claim), "name": meta::name(claim), "uid": meta::uid(claim)},
    });

    let assumed = if is_shared_claim(claim) {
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
            let class = manifests.object("StorageClass", spec["storageClassName"].as_str()?)?;
            let allowed = &class["allowedTopologies"][0]["matchLabelExpressions"][0];
            let key = allowed["key"].as_str().unwrap_or_default();
            let is_allowed = |node: &&Value| {
                allowed["values"]
                    .as_array()
                    .is_none_or(|values| values.contains(&node["metadata"]["labels"][key]))
            };
            manifests
                .nodes()
                .filter(is_allowed)
                .choose(&mut rand::rng())?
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
