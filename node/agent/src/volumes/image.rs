//! Image volumes. The image reference is resolved once per pod, so all containers see the same files, even after a
//! restart. Each container mounts the image's layers separately.

use crate::host::checkpoint::{self, PodDirectory};
use k8s_openapi::api::core::v1::{ImageVolumeSource, Pod};
use std::path::PathBuf;

fn record(directory: &PodDirectory, volume: &str) -> PathBuf {
    directory.volumes().join("kubernetes.io~image").join(volume)
}

/// Returns the pod's image volumes with their names.
pub(crate) fn all(pod: &Pod) -> impl Iterator<Item = (&str, &ImageVolumeSource)> {
    super::volumes(pod).filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?)))
}

/// Returns the layer directories of a pod's image volume, or `None` if its image has not been resolved yet.
pub(crate) fn layers(directory: &PodDirectory, volume: &str) -> Option<Vec<PathBuf>> {
    checkpoint::read_json(&record(directory, volume))
}

/// Checkpoints the layer directories of a pod's image volume. Does nothing if they were already recorded for another
/// container of the pod.
pub(crate) fn record_layers(
    directory: &PodDirectory,
    volume: &str,
    found: &[PathBuf],
) -> std::io::Result<()> {
    match layers(directory, volume) {
        Some(_) => Ok(()),
        None => checkpoint::write_json(&record(directory, volume), &found),
    }
}
