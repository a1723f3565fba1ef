//! Mount records for CSI, iSCSI and NFS volumes. A record is a file in the pod directory that tracks how far a volume's mount
//! has progressed.
//!
//! The record is written before any mount step, and removed once the volume is fully unmounted. After a crash, the
//! restarted agent resumes from the record.

use super::block;
use super::csi::{self, CsiError, MountRequest};
use super::iscsi::{self, Disk, IscsiError};
use super::nfs::{self, Export, NfsError};
use super::ownership::FsGroup;
use crate::error::FileError;
use crate::host::checkpoint::{self, PodDirectory};
use crate::host::machine;
use crate::volumes::VolumeManager;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use trireme_model::volumes::{ISCSI_ATTACHER, status_name};
use trireme_node_lifecycle::csi::{CsiVolume, VolumeModeError};

/// A failure to mount or unmount a remote volume.
#[derive(Debug, thiserror::Error)]
pub(super) enum RemoteError {
    #[error(transparent)]
    UnsupportedMode(#[from] VolumeModeError),
    #[error(transparent)]
    Csi(#[from] CsiError),
    #[error(transparent)]
    Iscsi(#[from] IscsiError),
    #[error(transparent)]
    NfsMount(#[from] NfsError),
    #[error(transparent)]
    NfsUnmount(io::Error),
    #[error(transparent)]
    Record(#[from] FileError),
}

/// The volumes of a pod that could not be unmounted, each with its name and error.
#[derive(Debug, thiserror::Error)]
#[error("{}", describe_unmount_failures(.0))]
pub(super) struct ReleaseError(Vec<(String, RemoteError)>);

fn describe_unmount_failures(failures: &[(String, RemoteError)]) -> String {
    let messages: Vec<String> = failures
        .iter()
        .map(|(name, cause)| format!("UnmountVolume.TearDown failed for volume {name:?} : {cause}"))
        .collect();
    messages.join("; ")
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Remote {
    Driver(CsiVolume),
    Iscsi(Disk),
    Nfs(Export),
}

impl Remote {
    /// Returns the source of an inline CSI, iSCSI or NFS volume.
    pub fn of_pod(pod: &Pod, volume: &Volume) -> Option<Remote> {
        if let Some(source) = &volume.nfs {
            let export = Export {
                name: volume.name.clone(),
                server: source.server.clone(),
                path: source.path.clone(),
                options: Vec::new(),
            };
            return Some(Remote::Nfs(
                export.read_only(source.read_only == Some(true)),
            ));
        }
        if let Some(source) = &volume.iscsi {
            return Some(Remote::Iscsi(Disk::inline(pod, &volume.name, source)));
        }
        CsiVolume::inline(pod, volume).map(Remote::Driver)
    }

    /// Returns the source of a CSI, iSCSI or NFS PersistentVolume.
    pub fn of_claim(volume: &PersistentVolume, read_only: bool) -> Option<Remote> {
        let spec = volume.spec.as_ref()?;
        if let Some(source) = &spec.nfs {
            let export = Export {
                name: volume.metadata.name.clone().unwrap_or_default(),
                server: source.server.clone(),
                path: source.path.clone(),
                options: super::annotations::mount_options(volume),
            };
            return Some(Remote::Nfs(export.read_only(read_only)));
        }
        if let Some(disk) = Disk::persistent(volume, read_only) {
            return Some(Remote::Iscsi(disk));
        }
        CsiVolume::persistent(volume, read_only).map(Remote::Driver)
    }

    /// Returns the host path at which this remote volume is mounted for the pod. For a raw block volume, returns
    /// the path of its device.
    pub fn target_path(&self, pod: &PodDirectory) -> PathBuf {
        match self {
            Remote::Driver(volume) if volume.block => block::publish_path(pod, &volume.name),
            Remote::Driver(volume) => csi_mount_path(pod, &volume.name),
            Remote::Iscsi(disk) if disk.block => block::publish_path(pod, &disk.name),
            Remote::Iscsi(disk) => pod.volumes().join("kubernetes.io~iscsi").join(&disk.name),
            Remote::Nfs(export) => nfs_mount_path(pod, &export.name),
        }
    }
}

pub(super) fn csi_mount_path(pod: &PodDirectory, name: &str) -> PathBuf {
    let volumes = pod.volumes().join("kubernetes.io~csi");
    volumes.join(name).join("mount")
}

pub(super) fn nfs_mount_path(pod: &PodDirectory, name: &str) -> PathBuf {
    pod.volumes().join("kubernetes.io~nfs").join(name)
}

/// How far the mount of a remote volume has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Nothing has been staged or mounted yet.
    Wanted,
    /// The volume may be partly staged or mounted.
    Begun,
    Mounted,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub remote: Remote,
    pub step: Step,
    /// The kernel's boot ID at the time when the mount's progress (`step`) was recorded. Mounts do not survive a
    /// reboot, so a different boot ID means that the mount is gone.
    pub boot: String,
    /// True if the volume must be attached to the node. Such a volume must not be detached until the node has unmounted
    /// it.
    pub attached: bool,
    /// True if the volume's CSI driver sets `requiresRepublish`, so that `NodePublishVolume` must be called
    /// periodically.
    pub renewed: bool,
}

impl Record {
    pub fn is_mounted(&self) -> bool {
        self.step == Step::Mounted && self.boot == machine::boot_id()
    }
}

/// The recorded mount state of one remote volume of a pod, and the file in which that state is stored.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub record: Record,
    file: PathBuf,
}

impl Entry {
    pub fn read(pod: &PodDirectory, volume: &str) -> Option<Entry> {
        let file = pod.mounts().join(format!("{volume}.json"));
        let record = checkpoint::read_json(&file)?;
        Some(Entry { record, file })
    }

    /// Returns all of a pod's mount records, with their volume names.
    pub fn all(pod: &PodDirectory) -> Vec<(String, Entry)> {
        let files = std::fs::read_dir(pod.mounts()).into_iter().flatten();
        let names = files.flatten().filter_map(|file| {
            let name = file.file_name().into_string().ok()?;
            Some(name.strip_suffix(".json")?.to_owned())
        });
        names
            .filter_map(|name| Some((name.clone(), Entry::read(pod, &name)?)))
            .collect()
    }

    pub fn set_step(&mut self, step: Step) -> Result<(), FileError> {
        self.record.step = step;
        checkpoint::write_json(&self.file, &self.record)
            .map_err(|cause| FileError::new(&self.file, cause))
    }

    /// Records that the volume may no longer be staged. If `NodeUnstageVolume` then fails, the next pod stages the volume
    /// again instead of publishing an empty staging directory.
    pub fn mark_unstaging(&self) -> Result<(), FileError> {
        self.clone().set_step(Step::Begun)
    }

    pub fn remove(&self) -> Result<(), FileError> {
        match std::fs::remove_file(&self.file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(FileError::new(&self.file, error))
            }
            _ => Ok(()),
        }
    }

    /// Returns true if the file that stores this mount record still exists. It is removed once the volume is fully
    /// unmounted.
    pub fn exists(&self) -> bool {
        self.file.exists()
    }

    /// Returns the other mount records on this node for the same CSI volume or iSCSI session. `node` is the node's data
    /// directory.
    pub fn others(&self, node: &Path) -> Vec<Record> {
        let is_same = |entry: &Entry| match (&self.record.remote, &entry.record.remote) {
            (Remote::Driver(volume), Remote::Driver(other)) => {
                other.driver == volume.driver && other.handle == volume.handle
            }
            (Remote::Iscsi(disk), Remote::Iscsi(other)) => disk.shares_session_with(other),
            _ => false,
        };
        let entries = all_entries(node).into_iter();
        entries
            .filter(|entry| entry.file != self.file && is_same(entry))
            .map(|entry| entry.record)
            .collect()
    }
}

fn all_entries(node: &Path) -> Vec<Entry> {
    let pods = checkpoint::pod_uids(node).unwrap_or_default();
    let entries = pods
        .iter()
        .flat_map(|uid| Entry::all(&PodDirectory::new(node, uid)));
    entries.map(|(_, entry)| entry).collect()
}

/// Returns the volumes for the node's `volumesInUse` list. A volume in that list is not detached.
pub(crate) fn in_use(node: &Path) -> BTreeSet<String> {
    let entries = all_entries(node).into_iter();
    entries
        .filter(|entry| entry.record.attached)
        .filter_map(|entry| match entry.record.remote {
            Remote::Driver(volume) => Some(status_name(&volume.driver, &volume.handle)),
            Remote::Iscsi(disk) => Some(status_name(ISCSI_ATTACHER, &disk.name)),
            Remote::Nfs(_) => None,
        })
        .collect()
}

/// Mounts a volume for a pod and returns its path. Idempotent.
pub(super) async fn mount(
    manager: &VolumeManager,
    directory: &PodDirectory,
    pod: &Pod,
    volume: &str,
    remote: Remote,
) -> Result<PathBuf, RemoteError> {
    let target = remote.target_path(directory);
    let old = Entry::read(directory, volume).map(|entry| entry.record);
    if old.as_ref().is_some_and(Record::is_mounted) && !super::is_missing(&target) {
        return Ok(target);
    }

    let driver_spec = match &remote {
        Remote::Driver(volume) => csi::driver_spec(manager, &volume.driver).await?,
        Remote::Iscsi(_) | Remote::Nfs(_) => None,
    };
    let attached = match &remote {
        Remote::Driver(volume) => {
            volume.check(driver_spec.as_ref())?;
            volume.requires_attach(driver_spec.as_ref())
        }
        Remote::Iscsi(disk) => disk.is_persistent,
        Remote::Nfs(_) => false,
    };

    let renewed = driver_spec
        .as_ref()
        .and_then(|spec| spec.requires_republish);
    let mut entry = Entry {
        record: Record {
            remote: remote.clone(),
            step: Step::Wanted,
            boot: machine::boot_id(),
            attached,
            renewed: renewed == Some(true),
        },
        file: directory.mounts().join(format!("{volume}.json")),
    };

    // Record the step from which the mount resumes. If the record still says `Mounted`, a reboot or another program has
    // removed the mount. The record is reset to `Begun` (partly mounted) and not to `Wanted` (not started), because the
    // driver may still have state to clean up.
    entry.set_step(old.map_or(Step::Wanted, |old| old.step.min(Step::Begun)))?;
    if attached {
        manager.context.node_changed.notify_one();
    }

    match &remote {
        Remote::Driver(volume) => {
            let request = MountRequest {
                manager,
                pod,
                volume,
                driver_spec: driver_spec.as_ref(),
                target: &target,
            };
            request.mount(&mut entry).await?;
        }
        Remote::Iscsi(disk) => mount_iscsi(manager, pod, disk, &mut entry, &target).await?,
        Remote::Nfs(export) => {
            entry.set_step(Step::Begun)?;
            nfs::mount(export, &target).await?;
            entry.set_step(Step::Mounted)?;
        }
    }
    Ok(target)
}

async fn mount_iscsi(
    manager: &VolumeManager,
    pod: &Pod,
    disk: &Disk,
    entry: &mut Entry,
    target: &Path,
) -> Result<(), RemoteError> {
    if disk.is_persistent {
        csi::wait_until_attached(manager, pod, ISCSI_ATTACHER, &disk.name).await?;
    }
    let _guard = manager.drivers.lock(disk.iqn().to_owned()).await;
    entry.set_step(Step::Begun)?;

    let secret = csi::secrets(manager, disk.required_secret()).await?;
    let mounted = other_disks(manager, entry, Record::is_mounted);
    iscsi::mount(disk, target, secret, FsGroup::of(pod), &mounted).await?;
    Ok(entry.set_step(Step::Mounted)?)
}

/// Returns the other iSCSI volumes of an entry's session whose records match.
fn other_disks(manager: &VolumeManager, entry: &Entry, matches: fn(&Record) -> bool) -> Vec<Disk> {
    let others = entry.others(&manager.context.config.data).into_iter();
    others
        .filter(matches)
        .filter_map(|record| match record.remote {
            Remote::Iscsi(disk) => Some(disk),
            _ => None,
        })
        .collect()
}

/// Unmounts all of a pod's CSI, iSCSI and NFS volumes. If one volume fails to unmount, the other volumes are still unmounted.
pub(super) async fn release(
    manager: &VolumeManager,
    directory: &PodDirectory,
) -> Result<(), ReleaseError> {
    let mut failures = Vec::new();
    csi::expand::stop_watches(manager, directory.uid());
    for (name, entry) in Entry::all(directory) {
        if let Err(cause) = unmount(manager, directory, &entry).await {
            failures.push((name, cause));
        } else if entry.record.attached {
            manager.context.node_changed.notify_one();
        }
    }
    manager.drivers.tokens.remove_pod(directory.uid());
    match failures.is_empty() {
        true => Ok(()),
        false => Err(ReleaseError(failures)),
    }
}

/// Unmounts one volume and removes its record.
async fn unmount(
    manager: &VolumeManager,
    directory: &PodDirectory,
    entry: &Entry,
) -> Result<(), RemoteError> {
    let target = entry.record.remote.target_path(directory);
    match &entry.record.remote {
        _ if entry.record.step == Step::Wanted => entry.remove()?,
        Remote::Driver(volume) => csi::unmount(manager, volume, entry, &target).await?,
        Remote::Iscsi(disk) => {
            let _guard = manager.drivers.lock(disk.iqn().to_owned()).await;
            let others = other_disks(manager, entry, |other| other.step >= Step::Begun);
            iscsi::unmount(disk, &target, &others).await?;
            if disk.block {
                block::remove_publish_path(&target);
            }
            entry.remove()?;
        }
        Remote::Nfs(_) => {
            nfs::unmount(&target)
                .await
                .map_err(RemoteError::NfsUnmount)?;
            entry.remove()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(node: &Path, uid: &str, handle: &str, step: Step) -> Entry {
        let volume = CsiVolume {
            driver: "d".to_owned(),
            handle: handle.to_owned(),
            ..CsiVolume::default()
        };
        let mut entry = Entry {
            record: Record {
                remote: Remote::Driver(volume),
                step,
                boot: machine::boot_id(),
                attached: true,
                renewed: false,
            },
            file: PodDirectory::new(node, uid).mounts().join("data.json"),
        };
        entry.set_step(step).unwrap();
        entry
    }

    #[test]
    fn volume_is_in_use_until_last_pod_unmounts() {
        let root = tempfile::tempdir().unwrap();
        let node = root.path();
        let first = entry(node, "a", "h", Step::Mounted);
        let second = entry(node, "b", "h", Step::Wanted);
        entry(node, "c", "other", Step::Mounted).remove().unwrap();
        let used = || in_use(node).into_iter().collect::<Vec<_>>();
        assert_eq!(used(), ["kubernetes.io/csi/d^h"]);
        assert_eq!(second.others(node), std::slice::from_ref(&first.record));
        first.remove().unwrap();
        assert!(!first.exists());
        assert_eq!(used(), ["kubernetes.io/csi/d^h"]);
        assert_eq!(second.others(node), []);
        second.remove().unwrap();
        assert_eq!(used(), Vec::<String>::new());
    }

    #[test]
    fn mounts_do_not_survive_reboot() {
        let root = tempfile::tempdir().unwrap();
        let mut old = entry(root.path(), "a", "h", Step::Mounted);
        assert!(old.record.is_mounted());
        old.record.boot = "another".to_owned();
        assert!(!old.record.is_mounted());
    }

    #[test]
    fn volume_being_unstaged_is_in_use_but_not_mounted() {
        let root = tempfile::tempdir().unwrap();
        let node = root.path();
        entry(node, "a", "h", Step::Mounted)
            .mark_unstaging()
            .unwrap();
        assert_eq!(in_use(node).len(), 1);

        let next = entry(node, "b", "h", Step::Wanted);
        assert_eq!(next.others(node)[0].step, Step::Begun);
    }
}
