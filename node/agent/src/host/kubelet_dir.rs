//! The kubelet's own directory, where the node, its plugins and its storage drivers find each other.
//!
//! Manifests know it by one place, the same on every machine. Nodes may share a machine, though, and each has a directory of
//! its own: what a manifest names below that place is this node's, and what the node tells a driver of its own it calls so.

use std::path::{Path, PathBuf};

/// Where manifests look for it.
const PLACE: &str = "/var/lib/kubelet";

/// Where a path that a manifest or a plugin names leads to, on the node that keeps its state in `data`.
pub(crate) fn host_path(data: &Path, path: &str) -> PathBuf {
    moved(Path::new(path), Path::new(PLACE), data)
}

/// How a driver finds a path of this node in its pod.
pub(crate) fn called(data: &Path, path: &Path) -> String {
    let path = moved(path, data, Path::new(PLACE));
    path.display().to_string()
}

fn moved(path: &Path, from: &Path, to: &Path) -> PathBuf {
    match path.strip_prefix(from) {
        Ok(below) => to.components().chain(below.components()).collect(),
        Err(_) => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_lead_to_the_nodes_own_directory() {
        let node = Path::new("/n1");
        let leads = |path: &str| host_path(node, path);
        assert_eq!(
            leads("/var/lib/kubelet/device-plugins"),
            Path::new("/n1/device-plugins")
        );
        assert_eq!(leads("/var/lib/kubelet/"), Path::new("/n1"));
        assert_eq!(leads("/var/lib/kubelets"), Path::new("/var/lib/kubelets"));
        assert_eq!(leads("/dev/null"), Path::new("/dev/null"));
        let told = called(node, Path::new("/n1/pods/u"));
        assert_eq!(told, "/var/lib/kubelet/pods/u");
    }
}
