//! The kubelet's `vol_data.json` files. The agent never reads them, but drivers such as Mayastor use them to find the
//! mounts of a volume.

use crate::volumes::{block, blocking};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use trireme_node_lifecycle::csi::CsiVolume;

const FILE_NAME: &str = "vol_data.json";

/// Returns the directory of the file that describes a staging path or a target path.
fn directory(node: &Path, volume: &CsiVolume, path: &Path) -> PathBuf {
    match volume.block {
        true => block::data_path(node, &volume.name),
        false => path.with_file_name(""),
    }
}

/// Writes the file for a staging path or a target path. A failure is only logged, because most drivers do not need it.
pub(super) async fn write(node: &Path, volume: &CsiVolume, path: &Path) {
    let directory = directory(node, volume, path);
    let content = json!({
        "driverName": volume.driver,
        "volumeHandle": volume.handle,
        "specVolID": volume.name,
        "volumeLifecycleMode": if volume.inline { "Ephemeral" } else { "Persistent" },
    });
    let written = blocking(move || {
        fs::create_dir_all(&directory)?;
        trireme_atomic_file::replace(&directory.join(FILE_NAME), content.to_string().as_bytes())
    });
    if let Err(error) = written.await {
        tracing::warn!(volume = volume.name, %error, "failed to write {FILE_NAME}");
    }
}

/// Removes the file for a staging path or a target path. All paths of a block volume share one file.
pub(super) fn remove(node: &Path, volume: &CsiVolume, path: &Path) {
    let directory = directory(node, volume, path);
    let _ = fs::remove_file(directory.join(FILE_NAME));
    if volume.block {
        let _ = fs::remove_dir(&directory);
        let _ = directory.parent().map(fs::remove_dir);
    }
}
