//! Selects the volumes that a pod's containers use. As in the kubelet, the others are not set up, so they cannot block the pod.

use super::volumes;
use k8s_openapi::api::core::v1::{EphemeralContainer, Pod, Volume, VolumeDevice, VolumeMount};

/// Returns the volumes that a container of any kind mounts, or maps as a device.
pub(crate) fn used(pod: &Pod) -> impl Iterator<Item = &Volume> {
    volumes(pod).filter(move |volume| {
        is_used_from_start(pod, volume)
            || ephemeral_containers(pod).any(|container| is_used_by(container, volume))
    })
}

/// Returns the volumes of the named ephemeral container that the pod did not need to start. For other containers, there are none.
pub(crate) fn added_by<'a>(pod: &'a Pod, name: &str) -> Vec<&'a Volume> {
    let Some(container) = ephemeral_containers(pod).find(|container| container.name == name) else {
        return Vec::new();
    };
    volumes(pod)
        .filter(|volume| is_used_by(container, volume) && !is_used_from_start(pod, volume))
        .collect()
}

fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = &EphemeralContainer> {
    pod.spec
        .iter()
        .flat_map(|spec| spec.ephemeral_containers.iter().flatten())
}

fn is_used_by(container: &EphemeralContainer, volume: &Volume) -> bool {
    is_listed(volume, &container.volume_mounts, &container.volume_devices)
}

fn is_used_from_start(pod: &Pod, volume: &Volume) -> bool {
    pod.spec
        .iter()
        .flat_map(|spec| {
            spec.init_containers
                .iter()
                .flatten()
                .chain(&spec.containers)
        })
        .any(|container| is_listed(volume, &container.volume_mounts, &container.volume_devices))
}

fn is_listed(
    volume: &Volume,
    mounts: &Option<Vec<VolumeMount>>,
    devices: &Option<Vec<VolumeDevice>>,
) -> bool {
    mounts
        .iter()
        .flatten()
        .any(|mount| mount.name == volume.name)
        || devices
            .iter()
            .flatten()
            .any(|device| device.name == volume.name)
}
