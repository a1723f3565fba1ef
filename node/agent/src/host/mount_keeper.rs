//! Keeps the mounts of running pods in place: their namespaces, `/dev/shm`, and their volumes.
//!
//! If another program unmounts one of them, the running containers are unaffected. But a restarted container would get an
//! empty directory, Secrets would no longer be updated, and the next agent would have to recreate the pod.

use super::drift::{CheckError, Repair, Resource};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use trireme_container::{MountCopy, MountPoint};
use trireme_sync::lock;

/// The file systems that exist only as long as they are mounted somewhere.
const VOLATILE_TYPES: [&str; 3] = ["nsfs", "tmpfs", "hugetlbfs"];
/// The directory of a pod's CSI volumes, whose mounts belong to their drivers.
const CSI_DIRECTORY: &str = "kubernetes.io~csi";
/// The depth of a volume, `<plugin>/<name>`, in a protected directory. A CSI volume is one level deeper.
const VOLUME_DEPTH: usize = 2;

/// The mounts below one directory.
type Mounts = BTreeMap<PathBuf, Kept>;

/// How a mount is restored.
enum Kept {
    /// The copy is mounted in its place.
    Copy(MountCopy),
    /// The pod's worker sets the volume up again.
    Volume { was_missing: bool },
}

#[derive(Default)]
pub(crate) struct MountKeeper {
    directories: Mutex<BTreeMap<PathBuf, Mounts>>,
    /// Runs the check that calls [`MountKeeper::restore`].
    pub trigger: Arc<Notify>,
}

impl MountKeeper {
    /// Starts keeping the mounts at and below a path, from the next check on.
    pub fn protect(&self, path: PathBuf) {
        if let Entry::Vacant(entry) = lock(&self.directories).entry(path) {
            entry.insert(Mounts::new());
            self.trigger.notify_one();
        }
    }

    /// Like [`MountKeeper::protect`], but also covers a mount that disappears before the next check.
    pub fn protect_now(&self, path: PathBuf) {
        self.protect(path.clone());
        let mut directories = lock(&self.directories);
        // The check reports an unreadable mount table.
        if let Ok(mut table) = trireme_container::mount_points() {
            table.retain(|mount| mount.path.starts_with(&path));
            add_new_mounts(&mut directories, &table);
        }
    }

    /// Stops keeping the mounts at and below a path. Must be called before they are unmounted.
    pub fn release(&self, path: &Path) {
        if lock(&self.directories).remove(path).is_some() {
            self.trigger.notify_one();
        }
    }

    /// Copies the protected mounts that are new, and mounts those again that have disappeared. For a missing mount without
    /// a copy, calls `request_mount` and fails.
    pub fn restore(
        &self,
        repairs: &mut Vec<Repair>,
        request_mount: impl Fn(&Path),
    ) -> Result<(), CheckError> {
        let mut directories = lock(&self.directories);
        if directories.is_empty() {
            return Ok(());
        }
        let table = trireme_container::mount_points()?;
        add_new_mounts(&mut directories, &table);

        let mounted: BTreeSet<&PathBuf> = table.iter().map(|mount| &mount.path).collect();
        let mut result = Ok(());
        for (path, kept) in directories.values_mut().flatten() {
            let shown = path.display();
            let is_restored = match kept {
                Kept::Copy(_) if mounted.contains(path) => Ok(false),
                Kept::Copy(copy) => copy.mount_at(path).map(|()| true).map_err(CheckError::from),
                Kept::Volume { was_missing } if mounted.contains(path) => {
                    Ok(std::mem::take(was_missing))
                }
                Kept::Volume { was_missing } => {
                    *was_missing = true;
                    request_mount(path);
                    Err(format!(
                        "{shown} was unmounted, and is not mounted again yet; see its pod's events"
                    )
                    .into())
                }
            };
            match is_restored {
                Ok(true) => {
                    repairs.push(Repair::new(Resource::Mount, format!("the mount {shown}")))
                }
                Ok(false) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        result
    }
}

fn add_new_mounts(directories: &mut BTreeMap<PathBuf, Mounts>, table: &[MountPoint]) {
    for mount in table {
        let mut owners = mount.path.ancestors();
        if let Some(owner) = owners.find(|path| directories.contains_key(*path))
            && !is_inside_volume(owner, &mount.path)
            && let Some(mounts) = directories.get_mut(owner)
        {
            mounts
                .entry(mount.path.clone())
                .or_insert_with(|| keep(mount));
        }
    }
}

fn is_of_csi(path: &Path) -> bool {
    path.iter().any(|part| part == CSI_DIRECTORY)
}

/// Returns true for a mount within a volume. It belongs to a container with bidirectional propagation, which may unmount it.
fn is_inside_volume(protected: &Path, mount: &Path) -> bool {
    let depth = mount.iter().count() - protected.iter().count();
    depth > VOLUME_DEPTH + usize::from(is_of_csi(mount))
}

/// Disks and network file systems are not copied: a copy would keep the device busy, and can block on a dead server.
fn keep(mount: &MountPoint) -> Kept {
    let is_own = VOLATILE_TYPES.contains(&mount.fs_type.as_str()) && !is_of_csi(&mount.path);
    match is_own.then(|| MountCopy::of(&mount.path)) {
        Some(Ok(copy)) => Kept::Copy(copy),
        _ => Kept::Volume { was_missing: false },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_that_containers_make_in_their_volumes_are_left_alone() {
        let volumes = Path::new("/data/pods/1/volumes");
        for (path, expected) in [
            ("kubernetes.io~empty-dir/shared", false),
            ("kubernetes.io~empty-dir/shared/fuse", true),
            ("kubernetes.io~csi/data/mount", false),
            ("kubernetes.io~csi/data/mount/fuse", true),
        ] {
            assert_eq!(
                is_inside_volume(volumes, &volumes.join(path)),
                expected,
                "{path}"
            );
        }
    }
}
