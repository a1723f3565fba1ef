//! Model of CSI volume attachment, for both the CSI driver and the node.
//!
//! A node reports the volumes that it needs in `status.volumesInUse`. It mounts a volume only when that volume is also
//! listed in `status.volumesAttached`.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::json::{items, text};
use trireme_model::volumes::status_name;
use trireme_model::{kinds, meta};

use super::{Id, World, is_terminated};

impl World {
    /// Returns the names of a pod's attachable volumes, in the form in which they appear in a Node's status.
    pub(super) fn attachable_volumes_of(&self, pod: &Value) -> Vec<String> {
        let volumes = items(&pod["spec"]["volumes"]).iter();
        let names = volumes.filter_map(|volume| {
            let claim = text(&volume["persistentVolumeClaim"], "claimName");
            let claim = self.get(kinds::PERSISTENT_VOLUME_CLAIM, meta::namespace(pod), claim)?;
            let volume = text(&claim["spec"], "volumeName");
            let csi = &self.get(kinds::PERSISTENT_VOLUME, "", volume)?["spec"]["csi"];
            let driver = text(csi, "driver");
            let csi_driver = self.get(kinds::CSI_DRIVER, "", driver);
            let attaches =
                csi_driver.is_none_or(|object| object["spec"]["attachRequired"] != false);
            (attaches && !driver.is_empty()).then(|| status_name(driver, text(csi, "volumeHandle")))
        });
        names.collect()
    }

    /// Returns true if the pod's node may mount all of the pod's volumes.
    pub fn can_mount_volumes(&self, pod: &Value) -> bool {
        let node = self.get(kinds::NODE, "", text(&pod["spec"], "nodeName"));
        let status = node.map_or(&Value::Null, |node| &node["status"]);
        let in_use = items(&status["volumesInUse"]);
        let attached = items(&status["volumesAttached"]);
        self.attachable_volumes_of(pod).iter().all(|disk| {
            in_use.iter().any(|used| used == disk)
                && attached.iter().any(|volume| volume["name"] == **disk)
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
        let mut attachments = self.entries(kinds::VOLUME_ATTACHMENT).peekable();
        // Nodes report their volumes only while a VolumeAttachment exists.
        attachments.peek()?;
        let unattached = attachments.find(|(_, object)| object["status"]["attached"] != true);
        if let Some((id, object)) = unattached {
            let mut object = object.clone();
            object["status"] = json!({"attached": true});
            return Some((id.clone(), object));
        }

        for name in self.alive.clone() {
            let id = (kinds::NODE.clone(), ObjectKey::cluster(name.clone()));
            let Some(node) = self.objects.get(&id) else {
                continue;
            };
            let pods = self.all(kinds::POD).into_iter();
            let mut used: Vec<String> = pods
                .filter(|pod| pod["spec"]["nodeName"] == *name && !is_terminated(pod))
                .flat_map(|pod| self.attachable_volumes_of(pod))
                .collect();
            // Include running pods that have been force-deleted from the API.
            let running = self.running().filter(|pod| pod.node == name);
            used.extend(running.flat_map(|pod| pod.disks.iter().cloned()));
            used.sort();
            used.dedup();
            if items(&node["status"]["volumesInUse"]) != used {
                let mut node = node.clone();
                node["status"]["volumesInUse"] = json!(used);
                return Some((id, node));
            }
        }
        None
    }
}
