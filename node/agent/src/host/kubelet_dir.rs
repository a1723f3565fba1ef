//! The kubelet's own directory, where the node, its plugins and its storage drivers find each other.
//!
//! Manifests know it by one place, the same on every machine. Nodes may share a machine, though, and each has a directory of
//! its own: what a manifest names below that place is this node's, and what the node tells a driver of its own it calls so.

use std::path::{Path, PathBuf};

/// Where manifests look for it.
const KUBELET_DIR: &str = "/var/lib/kubelet";

/// Where a path that a manifest or a plugin names leads to, on the node that keeps its state in `data`.
pub(crate) fn host_path(data: &Path, path: &str) -> PathBuf {
    replace_prefix(Path::new(path), Path::new(KUBELET_DIR), data)
}

/// How a driver finds a path of this node in its pod.
pub(crate) fn driver_path(data: &Path, path: &Path) -> String {
    let path = replace_prefix(path, data, Path::new(KUBELET_DIR));
    path.display().to_string()
}

fn replace_prefix(path: &Path, from: &Path, to: &Path) -> PathBuf {
    match path.strip_prefix(from) {
        Ok(below) => to.components().chain(below.components()).collect(),
        Err(_) => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_kubelet_dir_to_data_dir() {
        let node = Path::new("/n1");
        let translate = |path: &str| host_path(node, path);
        assert_eq!(
            translate("/var/lib/kubelet/device-plugins"),
            Path::new("/n1/device-plugins")
        );
        assert_eq!(translate("/var/lib/kubelet/"), Path::new("/n1"));
        assert_eq!(
            translate("/var/lib/kubelets"),
            Path::new("/var/lib/kubelets")
        );
        assert_eq!(translate("/dev/null"), Path::new("/dev/null"));
        let translated = driver_path(node, Path::new("/n1/pods/u"));
        assert_eq!(translated, "/var/lib/kubelet/pods/u");
    }
}
