//! Selects the volumes that a pod's containers use. As in the kubelet, the others are not set up, so they cannot block the pod.

use super::volumes;
use k8s_openapi::api::core::v1::{
    Container, EphemeralContainer, Pod, Volume, VolumeDevice, VolumeMount,
};
use std::collections::BTreeSet;

/// Returns the volumes that a container of any kind mounts, or maps as a device.
pub(crate) fn used(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let mut used_names = used_from_start(pod);
    for container in ephemeral_containers(pod) {
        used_names.extend(names(&container.volume_mounts, &container.volume_devices));
    }
    select(pod, used_names)
}

/// Returns the volumes of one container.
pub(crate) fn used_by<'a>(
    pod: &'a Pod,
    container: &'a Container,
) -> impl Iterator<Item = &'a Volume> {
    select(
        pod,
        names(&container.volume_mounts, &container.volume_devices),
    )
}

/// Returns the volumes of the named ephemeral container that the pod did not need to start. For other containers, there are none.
pub(crate) fn added_by<'a>(pod: &'a Pod, name: &str) -> Vec<&'a Volume> {
    let Some(container) = ephemeral_containers(pod).find(|container| container.name == name) else {
        return Vec::new();
    };
    let own_names = names(&container.volume_mounts, &container.volume_devices);
    select(pod, &own_names - &used_from_start(pod)).collect()
}

fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = &EphemeralContainer> {
    pod.spec
        .iter()
        .flat_map(|spec| spec.ephemeral_containers.iter().flatten())
}

fn select<'a>(pod: &'a Pod, names: BTreeSet<&'a str>) -> impl Iterator<Item = &'a Volume> {
    volumes(pod).filter(move |volume| names.contains(volume.name.as_str()))
}

fn used_from_start(pod: &Pod) -> BTreeSet<&str> {
    pod.spec
        .iter()
        .flat_map(|spec| {
            spec.init_containers
                .iter()
                .flatten()
                .chain(&spec.containers)
        })
        .flat_map(|container| names(&container.volume_mounts, &container.volume_devices))
        .collect()
}

fn names<'a>(
    mounts: &'a Option<Vec<VolumeMount>>,
    devices: &'a Option<Vec<VolumeDevice>>,
) -> BTreeSet<&'a str> {
    let mounted = mounts.iter().flatten().map(|mount| mount.name.as_str());
    let mapped = devices.iter().flatten().map(|device| device.name.as_str());
    mounted.chain(mapped).collect()
}
