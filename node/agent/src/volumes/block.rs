//! Raw block volumes, backed by a CSI driver, an iSCSI LUN or a local disk.
//!
//! The container gets its own device node for the volume, and the container's device cgroup allows access to the
//! device.

use super::claim;
use crate::host::checkpoint::PodDirectory;
use k8s_openapi::api::core::v1::{Container, Pod};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use trireme_container::Device;

/// The kubelet's directory for CSI block devices. It is outside the pods' volume directories.
const DEVICES_DIR: &str = "plugins/kubernetes.io/csi/volumeDevices";

/// The reason that a container cannot use a volume in the way that its spec requests.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VolumeUsageError {
    #[error("volume {0} has volumeMode Block, but is specified in volumeMounts")]
    BlockVolumeMounted(String),
    #[error("volume {0} has volumeMode Filesystem, but is specified in volumeDevices")]
    FilesystemVolumeAsDevice(String),
    #[error("volume {0:?} is not set up")]
    NotSetUp(String),
}

/// Returns the staging path of a block volume, shared by all pods.
pub(super) fn staging_path(node: &Path, volume: &str) -> PathBuf {
    node.join(DEVICES_DIR).join("staging").join(volume)
}

/// Returns the directory of the metadata of a block volume, shared by all pods.
pub(super) fn data_path(node: &Path, volume: &str) -> PathBuf {
    node.join(DEVICES_DIR).join(volume).join("data")
}

/// Returns the path at which a CSI driver publishes a raw block volume for one pod.
pub(super) fn publish_path(pod: &PodDirectory, volume: &str) -> PathBuf {
    let volume = pod.data().join(DEVICES_DIR).join("publish").join(volume);
    volume.join(pod.uid())
}

/// Removes the files that a CSI driver leaves at the publish path after unpublishing a block device.
pub(super) fn remove_publish_path(published: &Path) {
    let _ = std::fs::remove_file(published);
    // Remove the volume's directory if no other pod uses it.
    let _ = published.parent().map(std::fs::remove_dir);
}

/// Fails unless the path is a block device.
pub(super) fn require_block_device(path: &Path) -> io::Result<()> {
    let invalid = |cause: String| io::Error::other(format!("{}: {cause}", path.display()));
    match std::fs::metadata(path) {
        Ok(found) if found.file_type().is_block_device() => Ok(()),
        Ok(_) => Err(invalid("not a block device".to_owned())),
        Err(error) => Err(invalid(error.to_string())),
    }
}

/// Checks that containers use the volume according to its `volumeMode`. Errors use the kubelet's message.
pub(super) fn check(pod: &Pod, volume: &str, is_block: bool) -> Result<(), VolumeUsageError> {
    let spec = pod.spec.iter();
    let mut containers = spec.flat_map(|spec| {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    });
    let is_mismatch = |container: &Container| match is_block {
        true => {
            let mut mounts = container.volume_mounts.iter().flatten();
            mounts.any(|mount| mount.name == volume)
        }
        false => {
            let mut devices = container.volume_devices.iter().flatten();
            devices.any(|device| device.name == volume)
        }
    };
    match containers.any(is_mismatch) {
        true => Err(mode_mismatch(volume, is_block)),
        false => Ok(()),
    }
}

pub(crate) fn mode_mismatch(volume: &str, is_block: bool) -> VolumeUsageError {
    match is_block {
        true => VolumeUsageError::BlockVolumeMounted(volume.to_owned()),
        false => VolumeUsageError::FilesystemVolumeAsDevice(volume.to_owned()),
    }
}

/// Returns the devices for a container's `volumeDevices`.
pub(crate) fn devices(
    container: &Container,
    directory: &PodDirectory,
) -> Result<Vec<Device>, VolumeUsageError> {
    let requested = container.volume_devices.iter().flatten();
    requested
        .map(|requested| {
            let volume = &requested.name;
            let found = claim::resolved(directory, volume);
            let found = found.ok_or_else(|| VolumeUsageError::NotSetUp(volume.clone()))?;
            if !found.block {
                return Err(mode_mismatch(volume, false));
            }
            let permissions = if found.read_only { "r" } else { "rwm" };
            Ok(Device {
                host_path: found.path,
                container_path: PathBuf::from(&requested.device_path),
                permissions: permissions.to_owned(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn usage_must_match_volume_mode() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "a",
            "volumeMounts": [{"name": "files", "mountPath": "/files"}],
            "volumeDevices": [{"name": "disk", "devicePath": "/dev/disk"}]}]}}))
        .unwrap();
        assert_eq!(check(&pod, "files", false), Ok(()));
        assert_eq!(check(&pod, "disk", true), Ok(()));
        assert_eq!(check(&pod, "unused", true), Ok(()));
        let error = check(&pod, "files", true).unwrap_err();
        let expected = "volume files has volumeMode Block, but is specified in volumeMounts";
        assert_eq!(error.to_string(), expected);
        let error = check(&pod, "disk", false).unwrap_err();
        let expected = "volume disk has volumeMode Filesystem, but is specified in volumeDevices";
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn maps_volume_devices() {
        let root = tempfile::tempdir().unwrap();
        let pod = PodDirectory::new(root.path(), "u");
        let container: Container = serde_json::from_value(json!({"name": "a",
            "volumeDevices": [{"name": "disk", "devicePath": "/data"}]}))
        .unwrap();
        assert!(devices(&container, &pod).is_err());
        let mut found = claim::ResolvedVolume {
            path: publish_path(&pod, "pv"),
            read_only: true,
            block: true,
            ..Default::default()
        };
        let record = pod.claims().join("disk.json");
        crate::host::checkpoint::write_json(&record, &found).unwrap();
        let device = Device {
            host_path: root.path().join(DEVICES_DIR).join("publish/pv/u"),
            container_path: "/data".into(),
            permissions: "r".to_owned(),
        };
        assert_eq!(devices(&container, &pod), Ok(vec![device]));
        found.block = false;
        crate::host::checkpoint::write_json(&record, &found).unwrap();
        let error = devices(&container, &pod).unwrap_err();
        assert_eq!(error, mode_mismatch("disk", false));
        assert!(require_block_device(Path::new("/dev/null")).is_err());
    }
}
