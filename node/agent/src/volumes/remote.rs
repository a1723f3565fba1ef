//! Volumes that storage drivers or other machines have.
//!
//! Each is written down with its pod before anything is done for it, and struck out when nothing of it is left here:
//! whoever dies in between, the next agent goes on from there.

use super::block;
use super::csi::{self, Order};
use super::nfs::{self, Export};
use crate::host::checkpoint::{self, PodDirectory};
use crate::host::machine;
use crate::volumes::VolumeManager;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use trireme_model::volumes::status_name;
use trireme_node_lifecycle::drivers::DriverVolume;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Remote {
    Driver(DriverVolume),
    Nfs(Export),
}

impl Remote {
    /// What the pod describes itself.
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
        DriverVolume::inline(pod, volume).map(Remote::Driver)
    }

    /// What a claim leads to.
    pub fn of_claim(volume: &PersistentVolume, read_only: bool) -> Option<Remote> {
        let spec = volume.spec.as_ref()?;
        if let Some(source) = &spec.nfs {
            let export = Export {
                name: volume.metadata.name.clone().unwrap_or_default(),
                server: source.server.clone(),
                path: source.path.clone(),
                options: spec.mount_options.clone().unwrap_or_default(),
            };
            return Some(Remote::Nfs(export.read_only(read_only)));
        }
        DriverVolume::persistent(volume, read_only).map(Remote::Driver)
    }

    /// Where it is mounted for the pod, or its device is.
    pub fn place(&self, pod: &PodDirectory) -> PathBuf {
        match self {
            Remote::Driver(volume) if volume.block => block::published(pod, &volume.name),
            Remote::Driver(volume) => driven(pod, &volume.name),
            Remote::Nfs(export) => exported(pod, &export.name),
        }
    }
}

pub(super) fn driven(pod: &PodDirectory, name: &str) -> PathBuf {
    let volumes = pod.volumes().join("kubernetes.io~csi");
    volumes.join(name).join("mount")
}

pub(super) fn exported(pod: &PodDirectory, name: &str) -> PathBuf {
    pod.volumes().join("kubernetes.io~nfs").join(name)
}

/// How far it has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Nothing is here yet.
    Wanted,
    /// Something may be here.
    Begun,
    Mounted,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub remote: Remote,
    pub step: Step,
    /// The machine's start in which it came that far: no mount outlives that.
    pub boot: String,
    /// An attacher brings it to the node, and must not take it away before the node is done with it.
    pub attached: bool,
    /// The driver wants to be asked for it again and again.
    pub renewed: bool,
}

impl Record {
    pub fn is_mounted(&self) -> bool {
        self.step == Step::Mounted && self.boot == machine::boot_id()
    }
}

/// A record, and where it is.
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

    /// Every one of the pod, by the pod's names for the volumes.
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

    pub fn reach(&mut self, step: Step) -> Result<(), String> {
        self.record.step = step;
        checkpoint::write_json(&self.file, &self.record)
            .map_err(|error| format!("{}: {error}", self.file.display()))
    }

    pub fn strike_out(&self) -> Result<(), String> {
        match std::fs::remove_file(&self.file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("{}: {error}", self.file.display()))
            }
            _ => Ok(()),
        }
    }

    /// Whether nobody has taken the volume from the pod since this was read.
    pub fn holds(&self) -> bool {
        self.file.exists()
    }

    /// What other pods of the node have of the same volume.
    pub fn others(&self, node: &Path) -> Vec<Record> {
        let Remote::Driver(own) = &self.record.remote else {
            return Vec::new();
        };
        let is_same = |entry: &Entry| match &entry.record.remote {
            Remote::Driver(it) => (&it.driver, &it.handle) == (&own.driver, &own.handle),
            Remote::Nfs(_) => false,
        };
        let entries = everywhere(node).into_iter();
        entries
            .filter(|entry| entry.file != self.file && is_same(entry))
            .map(|entry| entry.record)
            .collect()
    }
}

fn everywhere(node: &Path) -> Vec<Entry> {
    let pods = checkpoint::pod_uids(node).unwrap_or_default();
    let entries = pods
        .iter()
        .flat_map(|uid| Entry::all(&PodDirectory::new(node, uid)));
    entries.map(|(_, entry)| entry).collect()
}

/// What the node's status says that it uses, so that nobody takes it away.
pub(crate) fn in_use(node: &Path) -> BTreeSet<String> {
    let entries = everywhere(node).into_iter();
    entries
        .filter(|entry| entry.record.attached)
        .filter_map(|entry| match entry.record.remote {
            Remote::Driver(volume) => Some(status_name(&volume.driver, &volume.handle)),
            Remote::Nfs(_) => None,
        })
        .collect()
}

/// Mounts one for a pod, and answers where. Repeating it changes nothing.
pub(super) async fn mount(
    manager: &VolumeManager,
    directory: &PodDirectory,
    pod: &Pod,
    volume: &str,
    remote: Remote,
) -> Result<PathBuf, String> {
    let place = remote.place(directory);
    let old = Entry::read(directory, volume).map(|entry| entry.record);
    if old.as_ref().is_some_and(Record::is_mounted) {
        return Ok(place);
    }
    let declared = match &remote {
        Remote::Driver(volume) => csi::declared(manager, &volume.driver).await?,
        Remote::Nfs(_) => None,
    };
    let attached = match &remote {
        Remote::Driver(volume) => {
            volume
                .check(declared.as_ref())
                .map_err(|error| error.to_string())?;
            volume.is_attached(declared.as_ref())
        }
        Remote::Nfs(_) => false,
    };
    let renewed = declared.as_ref().and_then(|it| it.requires_republish);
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
    // What was mounted before the machine's last start is not, but its driver may have more to take away.
    entry.reach(old.map_or(Step::Wanted, |old| old.step.min(Step::Begun)))?;
    if attached {
        manager.context.node_changed.notify_one();
    }
    match &remote {
        Remote::Driver(volume) => {
            let order = Order {
                manager,
                pod,
                volume,
                declared: declared.as_ref(),
                place: &place,
            };
            order.mount(&mut entry).await?;
        }
        Remote::Nfs(export) => {
            entry.reach(Step::Begun)?;
            nfs::mount(export, &place).await?;
            entry.reach(Step::Mounted)?;
        }
    }
    Ok(place)
}

/// Gives back all that a pod has; one that cannot be given back does not hold up the others.
pub(super) async fn release(
    manager: &VolumeManager,
    directory: &PodDirectory,
) -> Result<(), String> {
    let mut problems = Vec::new();
    for (name, entry) in Entry::all(directory) {
        csi::expand::forget(manager, directory.uid(), &name);
        let place = entry.record.remote.place(directory);
        let done = match &entry.record.remote {
            _ if entry.record.step == Step::Wanted => entry.strike_out(),
            Remote::Driver(volume) => csi::unmount(manager, volume, &entry, &place).await,
            Remote::Nfs(_) => match nfs::unmount(&place).await {
                Ok(()) => entry.strike_out(),
                failed => failed,
            },
        };
        if let Err(cause) = done {
            let prefix = "UnmountVolume.TearDown failed for volume";
            problems.push(format!("{prefix} {name:?} : {cause}"));
        } else if entry.record.attached {
            manager.context.node_changed.notify_one();
        }
    }
    manager.drivers.tokens.forget(directory.uid());
    match problems.is_empty() {
        true => Ok(()),
        false => Err(problems.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(node: &Path, uid: &str, handle: &str, step: Step) -> Entry {
        let volume = DriverVolume {
            driver: "d".to_owned(),
            handle: handle.to_owned(),
            ..DriverVolume::default()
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
        entry.reach(step).unwrap();
        entry
    }

    #[test]
    fn a_volume_is_in_use_until_the_last_pod_has_given_it_back() {
        let root = tempfile::tempdir().unwrap();
        let node = root.path();
        let first = entry(node, "a", "h", Step::Mounted);
        let second = entry(node, "b", "h", Step::Wanted);
        entry(node, "c", "other", Step::Mounted)
            .strike_out()
            .unwrap();
        let used = || in_use(node).into_iter().collect::<Vec<_>>();
        assert_eq!(used(), ["kubernetes.io/csi/d^h"]);
        assert_eq!(second.others(node), std::slice::from_ref(&first.record));
        first.strike_out().unwrap();
        assert!(!first.holds());
        assert_eq!(used(), ["kubernetes.io/csi/d^h"]);
        assert_eq!(second.others(node), []);
        second.strike_out().unwrap();
        assert_eq!(used(), Vec::<String>::new());
    }

    #[test]
    fn no_mount_outlives_the_machines_start() {
        let root = tempfile::tempdir().unwrap();
        let mut old = entry(root.path(), "a", "h", Step::Mounted);
        assert!(old.record.is_mounted());
        old.record.boot = "another".to_owned();
        assert!(!old.record.is_mounted());
    }
}
