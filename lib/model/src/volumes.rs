//! What servers and nodes both know of persistent volumes: names of marks, and which claim a pod's volume means.
//!
//! A claim of a class whose provisioner is [`LOCAL_PATH`] gets a directory of the node that its first pod goes to. The
//! controller makes the volume, with [`LOCAL_PATH`] among its finalizers; the node makes the directory when a pod first
//! mounts it. When the volume is deleted, that node alone takes the finalizer away, after the directory is gone: whoever
//! dies in between, the other half is still to be done, and still written down.

use std::borrow::Cow;

use k8s_openapi::api::core::v1::Volume;
use sha2::{Digest, Sha256};

/// The provisioner of directories, and the finalizer of their volumes.
pub const LOCAL_PATH: &str = "trireme.dev/local-path";
/// Labels a volume with the node that has its directory.
pub const NODE_LABEL: &str = "trireme.dev/node";
/// Annotates a node with the directory below which it keeps volumes; a node without it cannot make any.
pub const DIRECTORY: &str = "trireme.dev/volumes";
/// Annotates a volume with its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotates a claim with the node that its first pod goes to.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Keeps a claim as long as a pod mounts it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Keeps a volume as long as a claim has it.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The same for a class of attributes that claims or volumes have.
pub const ATTRIBUTES_PROTECTION: &str = "kubernetes.io/vac-protection";

/// The name of the claim that a volume of this pod means; the one of an `ephemeral` volume is made for the pod.
pub fn claim_of<'a>(pod: &str, volume: &'a Volume) -> Option<Cow<'a, str>> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(Cow::Borrowed(&source.claim_name));
    }
    let ephemeral = volume.ephemeral.as_ref();
    ephemeral.map(|_| Cow::Owned(ephemeral_claim(pod, &volume.name)))
}

/// How the claim of a pod's `ephemeral` volume is called.
pub fn ephemeral_claim(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// Hexadecimal digits that stand for a text of any length.
pub fn digest(text: &str) -> String {
    let digest = Sha256::digest(text.as_bytes());
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

const ATTACHMENT: &str = "csi-";

/// How the attachment of a driver's volume to a node is called: as in Kubernetes, so that people find it.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("{ATTACHMENT}{}", digest(&format!("{handle}{driver}{node}")))
}

/// Whether an attachment is called so. Others belong to whoever has made them.
pub fn is_attachment_name(name: &str) -> bool {
    name.starts_with(ATTACHMENT)
}

/// How a node's status calls a driver's volume, in `volumesInUse` and `volumesAttached`.
///
/// The two lists keep a volume from being detached under a pod. The node says first that it uses the volume, and mounts
/// it when both lists have it; the controller takes it out of `volumesAttached`, of the very status in which nobody uses
/// it, before it has it detached.
pub fn status_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachment_names_match_kubernetes() {
        // `printf vdn | sha256sum`
        let digest = "f6543f8bea2891cc00a459964655191915ab214b9a56d0f1d7bd1a2d56de77d7";
        assert_eq!(attachment_name("d", "v", "n"), format!("csi-{digest}"));
        assert_eq!(status_name("d", "v"), "kubernetes.io/csi/d^v");
    }
}
