//! Model of CSI volume attachment, for both the CSI driver and the node.
//!
//! A node reports the volumes that it needs in `status.volumesInUse`. It mounts a volume only when that volume is also
//! listed in `status.volumesAttached`.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::volumes::status_name;
use trireme_model::{kinds, meta};

use super::api::is_terminated;
use super::{Id, World, at};

fn items<'a>(value: &'a Value, path: &str) -> impl Iterator<Item = &'a Value> {
    let list = value.pointer(path).and_then(Value::as_array);
    list.into_iter().flatten()
}

impl World {
    /// Returns the names of a pod's attachable volumes, in the form in which they appear in a Node's status.
    pub fn attachable_volumes_of(&self, pod: &Value) -> Vec<String> {
        let text = |value: Value| value.as_str().unwrap_or_default().to_owned();
        items(pod, "/spec/volumes")
            .filter_map(|volume| {
                let claim = text(at(volume, "/persistentVolumeClaim/claimName"));
                let claim = self.get(kinds::PERSISTENT_VOLUME_CLAIM, meta::namespace(pod), &claim);
                let volume = text(at(claim?, "/spec/volumeName"));
                let volume = self.get(kinds::PERSISTENT_VOLUME, "", &volume)?;
                let driver = text(at(volume, "/spec/csi/driver"));
                let csi_driver = self.get(kinds::CSI_DRIVER, "", &driver);
                let attaches = csi_driver
                    .is_none_or(|csi_driver| csi_driver["spec"]["attachRequired"] != false);
                let handle = text(at(volume, "/spec/csi/volumeHandle"));
                (attaches && !driver.is_empty()).then(|| status_name(&driver, &handle))
            })
            .collect()
    }

    /// Returns true if the pod's node may mount all of the pod's volumes.
    pub fn can_mount_volumes(&self, pod: &Value) -> bool {
        let disks = self.attachable_volumes_of(pod);
        let node = at(pod, "/spec/nodeName");
        let node = self.get(kinds::NODE, "", node.as_str().unwrap_or_default());
        disks.iter().all(|disk| {
            node.is_some_and(|node| {
                items(node, "/status/volumesInUse").any(|used| used == disk)
                    && items(node, "/status/volumesAttached").any(|volume| volume["name"] == **disk)
            })
        })
    }

    /// Lets one CSI driver attach a volume, or lets one node update its `volumesInUse`. Returns false if there was
    /// nothing to do.
    pub(super) fn step_attachments(&mut self) -> bool {
        self.next_attachment_update()
            .map(|(id, object)| self.store(id, object))
            .is_some()
    }

    /// Returns the next status update of the external attacher, or of a node's `volumesInUse`.
    pub fn next_attachment_update(&self) -> Option<(Id, Value)> {
        let mut stored_kinds = self.objects.keys().map(|(kind, _)| kind);
        if !stored_kinds.any(|kind| kind == kinds::VOLUME_ATTACHMENT) {
            return None;
        }
        let unattached = self.objects.iter().find(|((kind, _), object)| {
            kind == kinds::VOLUME_ATTACHMENT && object["status"]["attached"] != true
        });
        if let Some((id, object)) = unattached {
            let id = id.clone();
            let mut object = object.clone();
            object["status"] = json!({"attached": true});
            return Some((id, object));
        }

        for name in self.alive.clone() {
            let id = (kinds::NODE.clone(), ObjectKey::cluster(name.clone()));
            let Some(node) = self.objects.get(&id) else {
                continue;
            };
            let pods = self.all(kinds::POD).into_iter();
            let mut used: Vec<String> = pods
                .filter(|pod| at(pod, "/spec/nodeName") == *name && !is_terminated(pod))
                .flat_map(|pod| self.attachable_volumes_of(pod))
                .collect();
            // Include running pods that have been force-deleted from the API.
            let running = self.running().filter(|pod| pod.node == name);
            used.extend(running.flat_map(|pod| pod.disks.iter().cloned()));
            used.sort();
            used.dedup();
            if !items(node, "/status/volumesInUse").eq(used.iter()) {
                let mut node = node.clone();
                node["status"]["volumesInUse"] = json!(used);
                return Some((id, node));
            }
        }
        None
    }
}
