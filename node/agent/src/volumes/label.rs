//! SELinux relabelling of volumes, so that the pod can access their files.

use super::ownership::each_file;
use super::{claim, host_path, is_read_only};
use crate::host::checkpoint::PodDirectory;
use k8s_openapi::api::core::v1::Volume;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use trireme_container::LABEL_ATTRIBUTE;

/// System directories that must never be relabelled, because that would break the host.
const SYSTEM_DIRS: [&str; 16] = [
    "/", "/bin", "/boot", "/dev", "/etc", "/home", "/lib", "/proc", "/root", "/run", "/sbin",
    "/sys", "/tmp", "/usr", "/var", "/var/lib",
];

/// Returns a volume's path if the volume must be relabelled. hostPath and NFS volumes keep their labels. Image volumes
/// are not relabelled either, because images are shared between pods.
pub(crate) fn relabel_path(directory: &PodDirectory, volume: &Volume) -> Option<PathBuf> {
    if claim::is_claim(volume) {
        let found = claim::resolved(directory, &volume.name)?;
        return found.takes_labels.then_some(found.path);
    }
    let is_exempt = volume.host_path.is_some()
        || volume.nfs.is_some()
        || volume.image.is_some()
        || ((volume.csi.is_some() || volume.iscsi.is_some()) && is_read_only(volume));
    (!is_exempt).then(|| host_path(directory, volume))
}

/// Sets the SELinux label of a file or directory tree. The tree's root is labelled last. If the root already has the
/// label, the whole tree is therefore done and is skipped.
pub(crate) fn relabel(path: &Path, label: &str) -> io::Result<()> {
    let path = path.canonicalize()?;
    if SYSTEM_DIRS
        .iter()
        .any(|directory| path == Path::new(directory))
    {
        return Err(io::Error::other(
            "relabelling a system directory is not allowed",
        ));
    }

    // Read the path's current SELinux label into a buffer that only fits the expected label. If the read fails because
    // the buffer is too small, the label must be different.
    let mut present = vec![0; label.len() + 1];
    if let Ok(length) = rustix::fs::getxattr(&path, LABEL_ATTRIBUTE, &mut present[..]) {
        let present = &present[..length];
        if present.strip_suffix(b"\0").unwrap_or(present) == label.as_bytes() {
            return Ok(());
        }
    }

    let set = |path: &Path| {
        rustix::fs::setxattr(path, LABEL_ATTRIBUTE, label.as_bytes(), XattrFlags::empty())
    };
    // The `/proc/self/fd` path refers to the opened file itself, even if it is a symlink.
    let children = each_file(&path, |file| {
        Ok(set(Path::new(&format!(
            "/proc/self/fd/{}",
            file.as_raw_fd()
        )))?)
    });
    match children.and_then(|()| Ok(set(&path)?)) {
        // Ignore the error if the file system is read-only or does not support per-file labels.
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::NOTSUP | Errno::ROFS)
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn relabels_only_pod_owned_volumes() {
        let pod = PodDirectory::new(Path::new("/n"), "u");
        for (source, expected) in [
            (json!({"emptyDir": {}}), true),
            (json!({"secret": {}}), true),
            (json!({"csi": {"driver": "d"}}), true),
            (json!({"csi": {"driver": "d", "readOnly": true}}), false),
            (json!({"hostPath": {"path": "/srv"}}), false),
            (json!({"nfs": {"server": "s", "path": "/"}}), false),
        ] {
            let volume: Volume = serde_json::from_value(source.clone()).unwrap();
            assert_eq!(relabel_path(&pod, &volume).is_some(), expected, "{source}");
        }
    }
}
