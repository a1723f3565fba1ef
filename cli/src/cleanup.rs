//! Removal of the mounts, files and cgroups that nodes and image builds leave on this machine.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::mount::{MntFlags, umount2};

/// Maximum number of unmount passes. Mounts can be stacked, and each pass removes one layer.
const UNMOUNT_PASSES: usize = 10;
/// Parent cgroup of all Trireme nodes.
pub const CGROUP_PARENT: &str = "/trireme";

/// Removes the parent cgroup of all nodes (`/trireme`) from every cgroup hierarchy, unless another cluster's nodes
/// still use it.
pub fn remove_empty_parents() {
    let Ok(hierarchies) = std::fs::read_dir("/sys/fs/cgroup") else {
        return;
    };
    let name = CGROUP_PARENT.trim_start_matches('/');
    // On cgroup v2 there is a single hierarchy, whose root is `/sys/fs/cgroup` itself.
    let _ = std::fs::remove_dir(Path::new("/sys/fs/cgroup").join(name));
    for hierarchy in hierarchies.flatten() {
        let _ = std::fs::remove_dir(hierarchy.path().join(name));
    }
}

/// Unmounts everything at and below `directory`, newest first.
pub fn unmount(directory: &Path) -> Result<()> {
    for _ in 0..UNMOUNT_PASSES {
        let points = mounts_in(directory)?;
        if points.is_empty() {
            return Ok(());
        }
        for point in points.iter().rev() {
            // Ignore errors. Either the mount was already detached together with its parent mount, or the next pass
            // retries the unmount.
            let _ = umount2(point.as_path(), MntFlags::MNT_DETACH);
        }
    }
    let remaining = mounts_in(directory)?;
    if let Some(point) = remaining.first() {
        bail!(
            "failed to remove {} mounts below {}, including {}; check whether a process is using them",
            remaining.len(),
            directory.display(),
            point.display()
        );
    }
    Ok(())
}

/// Removes the bind mount that shared `data` with containers. Does nothing if the user has mounts below `data`, because
/// they would be detached too.
pub fn unshare(data: &Path) -> Result<()> {
    if mounts_in(data)?.iter().any(|point| point != data) {
        return Ok(());
    }
    trireme_container::unshare(data)
        .with_context(|| format!("failed to unmount {}", data.display()))
}

fn mounts_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let mounts = trireme_container::mount_points().context("failed to read the mount table")?;
    let points = mounts.into_iter().map(|mount| mount.path);
    Ok(points.filter(|it| it.starts_with(directory)).collect())
}

/// Deletes a directory tree if it exists. Files in a file system that is mounted inside the tree are not deleted.
pub fn remove_tree(directory: &Path) -> Result<()> {
    let removed = trireme_container::remove_tree(directory);
    removed.with_context(|| format!("failed to remove {}", directory.display()))
}

/// Deletes a file if it exists.
pub fn remove_file(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).context(format!("failed to remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
