//! Adapts claims and StorageClasses, so that the simulated CSI driver can provide their volumes.

use k8s_openapi::api::core::v1::{PersistentVolumeClaimSpec, PersistentVolumeSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::Deserialize;
use serde_json::{Value, json};
use trireme_model::kinds::is_default_class;
use trireme_model::{meta, volumes};

use super::workload::{pod_field, pod_spec_pointer};
use super::{Decoded, Manifests, is_empty};
use crate::Rule;
use crate::error::InputError;
use crate::json::{items_mut, remove};

/// The class of the claims whose own class is not in the input.
const ASSUMED_CLASS: &str = "simulated";
/// The same for shared claims. If it waited for a consumer, all pods would start on that consumer's node.
const ASSUMED_SHARED_CLASS: &str = "simulated-shared";
/// Trireme's built-in class.
const LOCAL_CLASS: &str = "local-path";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The nodes from which the volumes of a provisioner can be used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VolumeTopology {
    /// The node on which the volume was created.
    Node,
    /// The nodes of the volume's zone.
    Zone,
    /// All nodes.
    Cluster,
    /// All nodes at once, without attaching the volume.
    SharedFilesystem,
}

impl VolumeTopology {
    /// Returns the topology of a well-known provisioner.
    pub fn of(provisioner: &str) -> Option<VolumeTopology> {
        let has_part = |parts: &[&str]| parts.iter().any(|part| provisioner.contains(part));
        if has_part(&["nfs", "efs", "file", "cephfs", "smb", "gluster"]) {
            Some(VolumeTopology::SharedFilesystem)
        } else if has_part(&["local", "hostpath", "lvm", "zfs.csi"]) {
            Some(VolumeTopology::Node)
        } else if has_part(&[
            "rbd", "longhorn", "iscsi", "linstor", "portworx", "vsphere", "openebs",
        ]) {
            Some(VolumeTopology::Cluster)
        } else if has_part(&[
            "ebs", "gce-pd", "pd.csi", "disk", "cinder", "hetzner", "dobs",
        ]) {
            Some(VolumeTopology::Zone)
        } else {
            None
        }
    }
}

/// Returns true if a claim's volume can be attached to several nodes at once.
pub fn is_shared_claim(claim: &PersistentVolumeClaimSpec) -> bool {
    access_modes(claim).any(|mode| mode.ends_with("Many"))
}

fn access_modes(claim: &PersistentVolumeClaimSpec) -> impl Iterator<Item = &String> {
    claim.access_modes.iter().flatten()
}

fn class_name(volume: Decoded<'_, PersistentVolumeSpec>) -> &str {
    volume
        .spec
        .storage_class_name
        .as_deref()
        .unwrap_or_default()
}

/// Returns a claim without metadata that any number of pods can use.
pub(crate) fn stand_in_claim() -> Value {
    let spec = json!({"storageClassName": ASSUMED_SHARED_CLASS, "accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1"}}});
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec})
}

/// Calls `visit` for a claim, or for each claim template of another object, with the path of its spec.
fn visit_claims(object: &mut Value, mut visit: impl FnMut(&str, &mut Value)) {
    if meta::kind(object) == "PersistentVolumeClaim" {
        return visit("spec", object);
    }
    for (index, claim) in items_mut(object, "/spec/volumeClaimTemplates")
        .iter_mut()
        .enumerate()
    {
        visit(&format!("spec.volumeClaimTemplates[{index}].spec"), claim);
    }

    let field = pod_field(object, "volumes");
    let pointer = format!("{}/volumes", pod_spec_pointer(object));
    for (index, volume) in items_mut(object, &pointer).iter_mut().enumerate() {
        if let Some(claim) = volume.pointer_mut("/ephemeral/volumeClaimTemplate") {
            visit(
                &format!("{field}[{index}].ephemeral.volumeClaimTemplate.spec"),
                claim,
            );
        }
    }
}

impl Manifests {
    pub(crate) fn class_of(
        &self,
        claim: &PersistentVolumeClaimSpec,
    ) -> Option<Decoded<'_, StorageClass>> {
        self.get(claim.storage_class_name.as_ref()?)
    }

    /// Returns true if a claim gets a network disk.
    pub(crate) fn is_network_disk(&self, claim: &PersistentVolumeClaimSpec) -> bool {
        self.class_of(claim).is_some_and(|class| {
            let provisioner = &class.spec.provisioner;
            provisioner != NO_PROVISIONER
                && matches!(
                    VolumeTopology::of(provisioner),
                    None | Some(VolumeTopology::Zone | VolumeTopology::Cluster)
                )
        })
    }

    /// Gives every claim a class that exists, unless a PersistentVolume of the input is meant for it.
    pub(super) fn adapt_storage(&mut self) -> Result<(), InputError> {
        let objects: Vec<Value> = self
            .in_creation_order()
            .map(|source| source.object.clone())
            .collect();
        for original in objects {
            let mut object = original.clone();
            visit_claims(&mut object, |path, claim| {
                self.adapt_claim(&original, path, &mut claim["spec"])
            });
            self.replace(object)?;
        }

        for (name, mode) in [
            (ASSUMED_CLASS, "WaitForFirstConsumer"),
            (ASSUMED_SHARED_CLASS, "Immediate"),
        ] {
            self.add_stand_in(json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": name},
                "provisioner": "simulation.trireme.io",
                "volumeBindingMode": mode,
            }))?;
        }
        Ok(())
    }

    /// Rewrites the spec of a claim, which is at `path` in `owner`.
    fn adapt_claim(&mut self, owner: &Value, path: &str, spec: &mut Value) {
        let claim = PersistentVolumeClaimSpec::deserialize(&*spec).unwrap_or_default();
        let requested = claim.storage_class_name.as_deref();
        let class_field = format!("{path}.storageClassName");
        for field in ["dataSource", "dataSourceRef", "volumeAttributesClassName"] {
            remove(spec, field);
        }
        if is_empty(&claim.access_modes) {
            spec["accessModes"] = json!(["ReadWriteOnce"]);
        }
        if let Some(volume) = claim.volume_name.as_ref().and_then(|name| self.get(name)) {
            let class = class_name(volume).to_owned();
            if requested.unwrap_or_default() != class {
                // A claim without a class gets the cluster's default. Tutorials use `manual` for no class at all.
                let may_be_default = match self.object("StorageClass", &class) {
                    Some(known) => is_default_class(known),
                    None => class != "manual",
                };
                self.findings
                    .mistake(Rule::VolumeBinding, owner, &class_field)
                    .unless(requested.is_none() && may_be_default)
                    .because(format!(
                        "The claim binds its volume only if it has the same class, \"{class}\"."
                    ))
                    .suggest("Set it to that class.");
            }
            spec["storageClassName"] = class.into();
            return;
        }
        remove(spec, "volumeName");

        let default_class = self
            .of_kind("StorageClass")
            .find(|class| is_default_class(class))
            .map(meta::name);
        let class = requested.or(default_class).unwrap_or_default().to_owned();
        spec["storageClassName"] = class.as_str().into();
        if self.all().any(|volume| class_name(volume) == class) {
            return;
        }
        remove(spec, "selector");

        let provisioner = match self.get::<StorageClass>(&class) {
            Some(class) => &class.spec.provisioner,
            None if class == LOCAL_CLASS => volumes::LOCAL_PATH,
            None => "",
        };
        let topology = VolumeTopology::of(provisioner);
        if matches!(provisioner, "" | NO_PROVISIONER) {
            spec["storageClassName"] = match is_shared_claim(&claim) {
                true => ASSUMED_SHARED_CLASS.into(),
                false => ASSUMED_CLASS.into(),
            };
        }

        let is_shared_filesystem = access_modes(&claim).any(|mode| mode == "ReadWriteMany")
            && claim.volume_mode.as_deref() != Some("Block");
        match topology {
            None => {
                self.findings
                    .assumption(owner, &class_field)
                    .because("The type of storage is unknown. A volume is assumed to be a network disk in one zone, unless it is shared.")
                    .suggest("Add the StorageClass or the PersistentVolumes to the input.");
            }
            Some(VolumeTopology::Node | VolumeTopology::Zone) if is_shared_filesystem => {
                self.findings
                    .mistake(Rule::AccessMode, owner, &format!("{path}.accessModes"))
                    .because(format!(
                        "The StorageClass {class} cannot provide a ReadWriteMany filesystem."
                    ))
                    .suggest("Use ReadWriteOnce, or the class of a network filesystem.");
            }
            Some(_) => {}
        }
    }
}
