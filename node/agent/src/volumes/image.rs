//! Volumes that are images. The name is looked up once for a pod: all its containers see the same files, however often they
//! are started. Each of them mounts the layers itself.

use crate::host::checkpoint::{self, PodDirectory};
use k8s_openapi::api::core::v1::{ImageVolumeSource, Pod};
use std::path::PathBuf;

fn record(directory: &PodDirectory, volume: &str) -> PathBuf {
    directory.volumes().join("kubernetes.io~image").join(volume)
}

/// The pod's volumes of this kind, with their names.
pub(crate) fn all(pod: &Pod) -> impl Iterator<Item = (&str, &ImageVolumeSource)> {
    super::volumes(pod).filter_map(|it| Some((it.name.as_str(), it.image.as_ref()?)))
}

/// What the volume is made of, once that is settled.
pub(crate) fn layers(directory: &PodDirectory, volume: &str) -> Option<Vec<PathBuf>> {
    checkpoint::read_json(&record(directory, volume))
}

/// Settles it, unless another container has meanwhile.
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
