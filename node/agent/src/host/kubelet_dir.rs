//! Path translation for `/var/lib/kubelet`, the directory that the node shares with device plugins and CSI drivers.
//!
//! The manifests of plugins and drivers hard-code that path, but several nodes can share a machine, and each node has
//! its own data directory. Paths below `/var/lib/kubelet` are therefore mapped to this node's data directory. Paths
//! that the agent passes to a driver are mapped back to `/var/lib/kubelet`.
//!
//! On a machine with one node, the path exists on the host too; see [`super::kubelet_link`].
//!
//! Nodes that share a machine also need their own `/var/log`; see [`log_dir`].

use std::path::{Path, PathBuf};

/// The kubelet directory as it appears in the manifests of device plugins and CSI drivers.
pub(crate) const KUBELET_DIR: &str = "/var/lib/kubelet";
const LOG_DIR: &str = "/var/log";
/// If a node's data directory has a subdirectory of this name, the node and its pods use it in place of `/var/log`.
pub const PRIVATE_LOG_DIR: &str = "var-log";

/// Returns the host path of this node's `/var/log`.
pub(crate) fn log_dir(data: &Path) -> PathBuf {
    let private = data.join(PRIVATE_LOG_DIR);
    if private.is_dir() {
        private
    } else {
        LOG_DIR.into()
    }
}

/// Translates a path from a manifest or plugin to the host path. `data` is the node's data directory.
pub(crate) fn host_path(data: &Path, path: &str) -> PathBuf {
    let path = Path::new(path);
    if path.starts_with(LOG_DIR) {
        return replace_prefix(path, Path::new(LOG_DIR), &log_dir(data));
    }
    replace_prefix(path, Path::new(KUBELET_DIR), data)
}

/// Returns the path of a `Localhost` seccomp profile. The host's own directory is the fallback, for a node whose data
/// directory is not linked to it.
pub(crate) fn seccomp_profile(data: &Path, name: &str) -> PathBuf {
    let relative = Path::new("seccomp").join(name);
    let own = data.join(&relative);
    match own.exists() {
        true => own,
        false => Path::new(KUBELET_DIR).join(relative),
    }
}

/// Translates a host path to the path that a driver sees in its pod.
pub(crate) fn driver_path(data: &Path, path: &Path) -> String {
    let path = replace_prefix(path, data, Path::new(KUBELET_DIR));
    path.display().to_string()
}

fn replace_prefix(path: &Path, from: &Path, to: &Path) -> PathBuf {
    match path.strip_prefix(from) {
        Ok(relative) => to.components().chain(relative.components()).collect(),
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
