//! References between pods, PVCs, PVs, VolumeAttachments and ResourceClaims. The controllers' cache indexes objects by
//! these references.

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use trireme_model::dra;
use trireme_model::volumes::claim_of;
use trireme_reconcile::ObjectKey;

use crate::pod::Pod;

/// Returns the PVCs that a pod mounts, each with a flag that is true if the PVC belongs to an ephemeral volume.
pub(crate) fn claims_of(pod: &Pod) -> impl Iterator<Item = (ObjectKey, bool)> + '_ {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(move |volume| {
        let claim = claim_of(name, volume)?;
        Some((ObjectKey::new(namespace, claim), volume.ephemeral.is_some()))
    })
}

/// Returns the PVC in a PV's `claimRef`.
pub(crate) fn claim_of_volume(volume: &PersistentVolume) -> Option<ObjectKey> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    Some(ObjectKey::new(text(&claim.namespace), text(&claim.name)))
}

/// Returns the name of the PV that a VolumeAttachment refers to.
pub(crate) fn attached_volume(attachment: &VolumeAttachment) -> &str {
    let source = &attachment.spec.source;
    source.persistent_volume_name.as_deref().unwrap_or_default()
}

/// Returns the key of an object in the pod's namespace.
pub(crate) fn key_in_pod_namespace(pod: &Pod, name: &str) -> ObjectKey {
    ObjectKey::new(pod.metadata.namespace.clone().unwrap_or_default(), name)
}

/// Returns the ResourceClaims that a pod references in its spec or status.
pub(crate) fn used_by(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    let extended = pod
        .shared_status()
        .and_then(|status| status.extended_resource_claim_status.as_ref());
    let names = dra::claims_of(pod).filter_map(|(_, name)| name);
    names
        .chain(extended.map(|status| status.resource_claim_name.as_str()))
        .map(|name| key_in_pod_namespace(pod, name))
}

pub(crate) fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim
        .status
        .as_ref()
        .and_then(|status| status.reserved_for.as_deref())
        .unwrap_or_default()
}
