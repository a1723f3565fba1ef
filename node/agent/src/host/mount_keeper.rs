//! Keeps the mounts of running pods in place: their namespaces, `/dev/shm`, and their volumes in memory.
//!
//! If another program unmounts one of them, the running containers are unaffected. But a restarted container would get an
//! empty directory, Secrets would no longer be updated, and the next agent would have to recreate the pod.

use super::drift::{CheckError, Repair, Resource};
use super::sync::lock;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;
use trireme_container::{MountCopy, MountPoint};

/// The file systems that exist only as long as they are mounted somewhere.
const VOLATILE_TYPES: [&str; 3] = ["nsfs", "tmpfs", "hugetlbfs"];
/// The directory of a pod's CSI volumes, whose mounts belong to their drivers.
const CSI_DIRECTORY: &str = "kubernetes.io~csi";

/// The mounts below one directory. A mount without a copy can only be reported when it disappears.
type Mounts = BTreeMap<PathBuf, Option<MountCopy>>;

#[derive(Default)]
pub(crate) struct MountKeeper {
    directories: Mutex<BTreeMap<PathBuf, Mounts>>,
    /// Runs the check that calls [`MountKeeper::restore`].
    pub trigger: Arc<Notify>,
}

impl MountKeeper {
    /// Starts keeping the mounts at and below a path.
    pub fn protect(&self, path: PathBuf) {
        if let Entry::Vacant(entry) = lock(&self.directories).entry(path) {
            entry.insert(Mounts::new());
            self.trigger.notify_one();
        }
    }

    /// Stops keeping the mounts at and below a path. Must be called before they are unmounted.
    pub fn release(&self, path: &Path) {
        if lock(&self.directories).remove(path).is_some() {
            self.trigger.notify_one();
        }
    }

    /// Copies the protected mounts that are new, and mounts those again that have disappeared.
    pub fn restore(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let mut directories = lock(&self.directories);
        if directories.is_empty() {
            return Ok(());
        }
        let table = trireme_container::mount_points()?;
        for mount in &table {
            let mut owners = mount.path.ancestors();
            if let Some(owner) = owners.find(|path| directories.contains_key(*path))
                && let Some(mounts) = directories.get_mut(owner)
            {
                mounts
                    .entry(mount.path.clone())
                    .or_insert_with(|| copy(mount));
            }
        }

        let mounted: BTreeSet<&PathBuf> = table.iter().map(|mount| &mount.path).collect();
        let mut result = Ok(());
        for (path, copy) in directories.values_mut().flatten() {
            if !mounted.contains(path) {
                result = result.and(mount_again(path, copy.as_mut(), repairs));
            }
        }
        result
    }
}

/// Disks and network file systems are not copied: a copy would keep the device busy, and can block on a dead server.
fn copy(mount: &MountPoint) -> Option<MountCopy> {
    let is_own = VOLATILE_TYPES.contains(&mount.fs_type.as_str())
        && !mount.path.iter().any(|part| part == CSI_DIRECTORY);
    is_own.then(|| MountCopy::of(&mount.path).ok()).flatten()
}

fn mount_again(
    path: &Path,
    copy: Option<&mut MountCopy>,
    repairs: &mut Vec<Repair>,
) -> Result<(), CheckError> {
    let shown = path.display();
    let copy = copy.ok_or_else(|| {
        format!("{shown} was unmounted; delete its pod to mount the volume again")
    })?;
    copy.mount_at(path)?;
    repairs.push(Repair::new(Resource::Mount, format!("the mount {shown}")));
    Ok(())
}
