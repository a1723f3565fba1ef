//! Creates the directory of a `local-path` volume exactly once.
//!
//! A missing directory means either that the volume is new or that its data is lost. If the data is lost, a pod must
//! never start on an empty directory. The API objects do not show which case applies, so the node keeps records:
//!
//! ```text
//! volume-records/preexisting.json   volumes that were already on this node when the agent first listed the node's volumes
//! volume-records/created/<volume>   marks that the volume's directory existed at some point
//! ```
//!
//! A node has no records if it has lost its data directory, has left and rejoined the cluster, or was upgraded from a
//! release that kept no records. Such a node treats all of its volumes as preexisting.

use crate::host::checkpoint;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use trireme_model::quantity::Quantity;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(
        "directory {path:?} of volume {volume} is missing on this node: restore the data to that path, or create the \
         directory (mkdir -p -m 777) to continue with an empty volume"
    )]
    Missing { volume: String, path: PathBuf },
    #[error("failed to prepare directory {path:?}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

/// The files in which a node records its `local-path` volumes. They let the node distinguish a new volume from one
/// whose directory was lost.
pub(super) struct Records(PathBuf);

impl Records {
    pub fn of(data: &Path) -> Records {
        Records(data.join("volume-records"))
    }

    fn preexisting(&self) -> PathBuf {
        self.0.join("preexisting.json")
    }

    fn created(&self, volume: &str) -> PathBuf {
        self.0.join("created").join(volume)
    }

    /// Records which `local-path` volumes were already on this node when the agent first listed them. Does nothing if
    /// such a list has been recorded before.
    pub fn record_first_list(&self, volumes: &BTreeSet<String>) -> io::Result<()> {
        if checkpoint::read_json::<BTreeSet<String>>(&self.preexisting()).is_some() {
            return Ok(());
        }
        std::fs::create_dir_all(&self.0)?;
        trireme_atomic_file::replace(&self.preexisting(), &serde_json::to_vec(volumes)?)
    }

    /// Removes the record of a volume that was deleted from the API.
    pub fn remove(&self, volume: &str) {
        // Ignore errors. The record usually does not exist because the volume was never mounted, and a leftover record
        // is harmless.
        let _ = std::fs::remove_file(self.created(volume));
    }

    /// Ensures that the directory of `volume` exists at `path` before `pod` mounts it. Creates the directory only if
    /// the volume is new.
    pub fn ensure(&self, volume: &PersistentVolume, pod: &Pod, path: &Path) -> Result<(), Error> {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let failed = |source| Error::Io {
            path: path.to_owned(),
            source,
        };
        let record = self.created(name);
        let recorded = record.try_exists().map_err(failed)?;
        if !path.try_exists().map_err(failed)? {
            if recorded || !self.is_new(volume, pod) {
                return Err(Error::Missing {
                    volume: name.to_owned(),
                    path: path.to_owned(),
                });
            }
            create(path).map_err(failed)?;
        }

        let capacity = || {
            Quantity::parse(&volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?.0)
                .ok()?
                .value()
                .try_into()
                .ok()
        };
        if let Some(bytes) = capacity() {
            super::project_quota::limit(path, bytes).map_err(failed)?;
        }

        if !recorded {
            std::fs::create_dir_all(self.0.join("created")).map_err(failed)?;
            File::create(&record).map_err(failed)?;
            sync_parent(&record).map_err(failed)?;
        }
        Ok(())
    }

    fn is_new(&self, volume: &PersistentVolume, pod: &Pod) -> bool {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        // A newly provisioned volume is named `pvc-<claim UID>`. A volume with any other name was recreated from a
        // manifest, so it is not new and has held data before.
        let claim = volume
            .spec
            .as_ref()
            .and_then(|spec| spec.claim_ref.as_ref());
        if name.strip_prefix("pvc-") != claim.and_then(|claim| claim.uid.as_deref()) {
            return false;
        }
        let preexisting = checkpoint::read_json::<BTreeSet<String>>(&self.preexisting());
        preexisting.is_some_and(|all| !all.contains(name)) || is_first_consumer(volume, pod)
    }
}

/// Returns true if the volume was provisioned for this pod and no agent has reported a status for the pod yet. Such a
/// volume has never held data, even if the node's records list it as preexisting. That can happen if it was provisioned
/// shortly before the node first listed its volumes, for example during an upgrade of the node.
fn is_first_consumer(volume: &PersistentVolume, pod: &Pod) -> bool {
    let started = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let pod_created = pod.metadata.creation_timestamp.as_ref();
    let created = pod_created.zip(volume.metadata.creation_timestamp.as_ref());
    started.is_none() && created.is_some_and(|(pod, volume)| pod.0 <= volume.0)
}

fn create(path: &Path) -> io::Result<()> {
    std::fs::create_dir_all(path)?;
    // The pod may run as any user.
    std::fs::set_permissions(path, Permissions::from_mode(0o777))?;
    // Make the new volume directory durable before the node records that it was created.
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use trireme_model::typed::Typed;

    const BEFORE: &str = "2030-01-01T00:00:00Z";
    const PROVISIONED: &str = "2030-01-01T00:00:01Z";
    const AFTER: &str = "2030-01-01T00:00:02Z";

    fn volume(claim: &str) -> PersistentVolume {
        let metadata = json!({"name": "pvc-1", "creationTimestamp": PROVISIONED});
        let volume = json!({"metadata": metadata, "spec": {"claimRef": {"uid": claim}}});
        PersistentVolume::read(volume).unwrap()
    }

    fn pod(created: &str, started: Option<&str>) -> Pod {
        let metadata = json!({"creationTimestamp": created});
        Pod::read(json!({"metadata": metadata, "status": {"startTime": started}})).unwrap()
    }

    #[test]
    fn new_directory_is_created_once() {
        let data = tempfile::tempdir().unwrap();
        let records = Records::of(data.path());
        let path = data.path().join("volumes/pvc-1");
        records.record_first_list(&BTreeSet::new()).unwrap();
        // Simulate an agent restart before the volume's first mount. The restarted agent lists the volumes again, and
        // that second list must be ignored.
        records
            .record_first_list(&["pvc-1".to_owned()].into())
            .unwrap();
        let ensure = |pod: &Pod| records.ensure(&volume("1"), pod, &path);
        ensure(&pod(AFTER, Some(AFTER))).unwrap();
        std::fs::remove_dir(&path).unwrap();
        let error = ensure(&pod(BEFORE, None)).unwrap_err();
        assert!(matches!(error, Error::Missing { .. }), "{error}");
        assert!(!path.exists());
        std::fs::create_dir(&path).unwrap();
        ensure(&pod(AFTER, None)).unwrap();
    }

    #[test]
    fn preexisting_volume_is_created_only_for_first_consumer() {
        for listed in [false, true] {
            let data = tempfile::tempdir().unwrap();
            let records = Records::of(data.path());
            let path = data.path().join("pvc-1");
            if listed {
                records
                    .record_first_list(&["pvc-1".to_owned()].into())
                    .unwrap();
            }
            let ensure = |pod: &Pod| records.ensure(&volume("1"), pod, &path);
            assert!(ensure(&pod(BEFORE, Some(PROVISIONED))).is_err());
            assert!(ensure(&pod(AFTER, None)).is_err());
            assert!(!path.exists());
            ensure(&pod(BEFORE, None)).unwrap();
            assert!(path.is_dir());
        }
    }

    #[test]
    fn volume_recreated_for_another_claim_requires_existing_directory() {
        let data = tempfile::tempdir().unwrap();
        let records = Records::of(data.path());
        let path = data.path().join("pvc-1");
        records.record_first_list(&BTreeSet::new()).unwrap();
        let ensure = || records.ensure(&volume("2"), &pod(BEFORE, None), &path);
        assert!(ensure().is_err());
        std::fs::create_dir(&path).unwrap();
        ensure().unwrap();
    }
}
