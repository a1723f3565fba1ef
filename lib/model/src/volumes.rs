//! The names, annotations and finalizers of persistent volumes that both servers and nodes use.
//!
//! If a PersistentVolumeClaim's StorageClass has the provisioner [`LOCAL_PATH`], the claim is backed by a directory on
//! the node that runs the claim's first pod. The controller creates the PersistentVolume with the [`LOCAL_PATH`]
//! finalizer, and the node creates the directory on first mount.
//!
//! When the volume is deleted, that node deletes the directory and then removes the finalizer. If the Node object has
//! been deleted, the controller removes the finalizer instead. The finalizer is removed last, so that an unfinished
//! cleanup is still recorded after a crash of the controller or the node.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::Volume;
use sha2::{Digest, Sha256};

/// Name of the local-path provisioner. The same string is used as the finalizer on the PersistentVolumes that it
/// creates.
pub const LOCAL_PATH: &str = "trireme.dev/local-path";
/// Label on a local-path PersistentVolume. Its value is the name of the node that holds the volume's directory.
pub const NODE_LABEL: &str = "trireme.dev/node";
/// The node annotation that holds the root directory for local volumes. A node without this annotation cannot provision
/// local volumes.
pub const DIRECTORY: &str = "trireme.dev/volumes";
/// Annotation on a PersistentVolume. Its value is the name of the provisioner that created the volume.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation on a PersistentVolumeClaim. Its value is the name of the node that was selected for the first pod that
/// uses the claim.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Finalizer that protects a claim while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Finalizer that protects a volume while it is bound to a claim.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// Finalizer that protects a VolumeAttributesClass while a claim or volume uses it.
pub const ATTRIBUTES_PROTECTION: &str = "kubernetes.io/vac-protection";

/// Returns true if `path` is named like the directory of a local-path volume. No other directory is ever deleted.
pub fn is_directory_of(volume: &str, path: &str) -> bool {
    let last = path.trim_end_matches('/').rsplit('/').next();
    let rest = last.and_then(|last| last.strip_prefix(volume));
    let is_named = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('_'));
    is_named && path.starts_with('/') && !volume.is_empty()
}

/// Returns the name of the claim that a pod's volume refers to. For an `ephemeral` volume, that is the claim generated
/// for the pod.
pub fn claim_of<'a>(pod: &str, volume: &'a Volume) -> Option<Cow<'a, str>> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(Cow::Borrowed(&source.claim_name));
    }
    let ephemeral = volume.ephemeral.as_ref();
    ephemeral.map(|_| Cow::Owned(ephemeral_claim(pod, &volume.name)))
}

/// Returns the name of the claim for a pod's `ephemeral` volume.
pub fn ephemeral_claim(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// Returns the SHA-256 digest of a string in hexadecimal.
pub fn digest(text: &str) -> String {
    let digest = Sha256::digest(text.as_bytes());
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The attacher of iSCSI PersistentVolumes, whose handle is the volume's name. Their VolumeAttachments only keep other nodes
/// from mounting the volume, so the attach/detach controller marks them as attached itself.
pub const ISCSI_ATTACHER: &str = "iscsi.trireme.dev";

const ATTACHMENT_PREFIX: &str = "csi-";

/// Returns the VolumeAttachment name for a CSI volume and a node. The name is computed in the same way as in
/// Kubernetes, so that operators can find the object.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!(
        "{ATTACHMENT_PREFIX}{}",
        digest(&format!("{handle}{driver}{node}"))
    )
}

/// Returns true if a VolumeAttachment name starts with `csi-`, the prefix of the attachments that the built-in
/// controller creates. A VolumeAttachment with any other name is managed by the client that created it.
pub fn is_attachment_name(name: &str) -> bool {
    name.starts_with(ATTACHMENT_PREFIX)
}

/// Returns a CSI volume's name in the `volumesInUse` and `volumesAttached` lists of a Node's status.
///
/// The two lists prevent a volume from being detached while a pod uses it. The node first adds the volume to
/// `volumesInUse`, and mounts the volume once both lists contain it.
///
/// Before the controller detaches a volume, it checks that the volume is not in `volumesInUse`. It then removes the
/// volume from `volumesAttached`, using the resource version of the Node that it checked. That update fails with a
/// conflict if the node has added the volume to `volumesInUse` in the meantime.
pub fn status_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachment_names_match_kubernetes() {
        // The expected digest is the output of `printf vdn | sha256sum`, where `vdn` is the volume handle, driver and
        // node name concatenated.
        let digest = "f6543f8bea2891cc00a459964655191915ab214b9a56d0f1d7bd1a2d56de77d7";
        assert_eq!(attachment_name("d", "v", "n"), format!("csi-{digest}"));
        assert_eq!(status_name("d", "v"), "kubernetes.io/csi/d^v");
    }
}
