//! Reclaims `local-path` volumes: removes their directories when the PersistentVolumes are deleted.
//!
//! Each `local-path` PersistentVolume has a finalizer. The node that holds the volume removes the directory first and
//! the finalizer afterwards. Nothing else removes the finalizer while that node's Node object exists. If the node is
//! offline or crashes before it finishes, the PersistentVolume therefore remains in the API. The node completes the
//! removal when it next lists its volumes.
//!
//! A directory is never removed if no PersistentVolume refers to it, because the directory may belong to an earlier
//! cluster.

use super::claim;
use super::local_path::Records;
use crate::context::NodeContext;
use crate::host::checkpoint::{self, PodDirectory};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Informer, InformerOptions, PatchType};
use trireme_model::volumes::{LOCAL_PATH, NODE_LABEL, VOLUME_PROTECTION, is_directory_of};
use trireme_model::{kinds, meta};

/// Delay before retrying the removal of a directory, if the removal failed or a pod still mounts the directory.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The reason that a deleted `local-path` volume could not be reclaimed.
#[derive(Debug, thiserror::Error)]
enum ReclaimError {
    #[error(
        "refusing to delete {}: the path is not the directory that was provisioned for this volume",
        .0.display()
    )]
    ForeignPath(PathBuf),
    #[error(transparent)]
    RemoveDirectory(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    RemoveFinalizer(trireme_client::Error),
}

/// Returns true if a `local-path` PersistentVolume is ready to be reclaimed. It must be marked for deletion and still
/// have the `local-path` finalizer, but no longer have the `pv-protection` finalizer.
fn is_due(volume: &Value) -> bool {
    let finalizers = meta::finalizers(volume);
    let has_finalizer = |name: &str| finalizers.iter().any(|finalizer| finalizer == name);
    meta::deletion_timestamp(volume).is_some()
        && has_finalizer(LOCAL_PATH)
        && !has_finalizer(VOLUME_PROTECTION)
}

/// Returns the directory to remove for a deleted `local-path` PersistentVolume. Returns `None` if the volume's reclaim
/// policy is not `Delete`.
fn directory(volume: &Value) -> Result<Option<PathBuf>, ReclaimError> {
    if volume["spec"]["persistentVolumeReclaimPolicy"] != "Delete" {
        return Ok(None);
    }
    // Older versions of local-path-provisioner create `hostPath` volumes.
    let spec = &volume["spec"];
    let path = spec["local"]["path"]
        .as_str()
        .or(spec["hostPath"]["path"].as_str());
    let path = path.unwrap_or_default();
    match is_directory_of(meta::name(volume), path) {
        true => Ok(Some(path.into())),
        false => Err(ReclaimError::ForeignPath(path.into())),
    }
}

/// Returns true if a pod that still has state on this node mounts the directory.
fn is_mounted(data: &Path, path: &Path) -> io::Result<bool> {
    let mut pods = checkpoint::pod_uids(data)?.into_iter();
    Ok(pods.any(|uid| {
        let paths = claim::volume_paths(&PodDirectory::new(data, &uid));
        paths.iter().any(|mounted| mounted == path)
    }))
}

fn remove(data: &Path, path: &Path) -> io::Result<()> {
    if is_mounted(data, path)? {
        return Err(io::Error::other("a pod still mounts the directory"));
    }
    trireme_container::remove_tree(path)
}

/// Removes the volume's directory and then its finalizer.
async fn reclaim(context: &NodeContext, volume: &Value) -> Result<(), ReclaimError> {
    if let Some(path) = directory(volume)? {
        let data = context.config.data.clone();
        tokio::task::spawn_blocking(move || remove(&data, &path)).await??;
    }
    let mut finalizers = meta::finalizers(volume);
    finalizers.retain(|finalizer| finalizer != LOCAL_PATH);
    let patch = json!({"metadata": {
        "uid": meta::uid(volume),
        "resourceVersion": meta::resource_version(volume),
        "finalizers": finalizers,
    }});
    let kind = kinds::PERSISTENT_VOLUME;
    let name = meta::name(volume);
    let client = &context.client;
    match client
        .patch(kind, "", name, "", PatchType::Merge, &patch)
        .await
    {
        Ok(_) => Ok(()),
        // The volume is already deleted, or it was modified and the watch will deliver the newer version.
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
        Err(error) => Err(ReclaimError::RemoveFinalizer(error)),
    }
}

/// Watches this node's `local-path` volumes and reclaims deleted ones, until `shutdown`.
pub(crate) async fn run(context: Arc<NodeContext>, shutdown: CancellationToken) {
    let options = InformerOptions {
        label_selector: format!("{NODE_LABEL}={}", context.config.name),
        ..InformerOptions::default()
    };
    let client = context.client.clone();
    let (_informer, mut changes) = Informer::start(client, kinds::PERSISTENT_VOLUME, options);
    let mut due: BTreeMap<String, Value> = BTreeMap::new();
    let records = Records::of(&context.config.data);

    // Collects the names of the `local-path` volumes in the watch's initial list. Becomes `None` once they have been
    // recorded on disk as preexisting volumes.
    let mut first_list = Some(BTreeSet::new());
    let mut listed = false;
    loop {
        let unrecorded = listed && first_list.is_some();
        tokio::select! {
            change = changes.recv() => match change {
                Some(Change::Upsert(volume)) => {
                    let name = meta::name(&volume).to_owned();
                    if !listed && let Some(names) = &mut first_list {
                        names.insert(name.clone());
                    }
                    if !is_due(&volume) {
                        due.remove(&name);
                        continue;
                    }
                    due.insert(name, volume);
                }
                Some(Change::Delete(volume)) => {
                    due.remove(meta::name(&volume));
                    records.remove(meta::name(&volume));
                    continue;
                }
                Some(Change::Progress { .. }) if listed => continue,
                Some(Change::Progress { .. }) => listed = true,
                None => return,
            },
            () = tokio::time::sleep(RETRY_INTERVAL), if unrecorded || !due.is_empty() => {}
            () = shutdown.cancelled() => return,
        }
        if listed && let Some(names) = &first_list {
            match records.record_first_list(names) {
                Ok(()) => first_list = None,
                Err(error) => {
                    tracing::warn!(%error, "failed to record which local-path volumes already exist on this node")
                }
            }
        }

        let mut failed = BTreeMap::new();
        for (name, volume) in std::mem::take(&mut due) {
            if let Err(error) = reclaim(&context, &volume).await {
                tracing::warn!(
                    volume = name,
                    error = error.to_string(),
                    "failed to reclaim a volume's directory; retrying"
                );
                failed.insert(name, volume);
            }
        }
        due = failed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(finalizers: &[&str], policy: &str, path: &str) -> Value {
        json!({"metadata": {"name": "pvc-1", "deletionTimestamp": "2030-01-01T00:00:00Z",
                "finalizers": finalizers},
            "spec": {"persistentVolumeReclaimPolicy": policy, "local": {"path": path}}})
    }

    #[test]
    fn removes_only_the_volumes_own_directory() {
        let of = |policy: &str, path: &str| directory(&volume(&[LOCAL_PATH], policy, path));
        let own = "/data/pvc-1_default_data";
        assert_eq!(of("Delete", own).unwrap(), Some(PathBuf::from(own)));
        assert_eq!(of("Retain", own).unwrap(), None);
        for foreign in [
            "/etc",
            "/",
            "",
            "/data/pvc-12_default_data",
            "/data/pvc-1_x/..",
            "pvc-1_default_data",
        ] {
            assert!(of("Delete", foreign).is_err(), "{foreign}");
        }
        assert!(is_due(&volume(&[LOCAL_PATH], "Delete", own)));
        assert!(!is_due(&volume(
            &[LOCAL_PATH, VOLUME_PROTECTION],
            "Delete",
            own
        )));
        assert!(!is_due(&volume(&[], "Delete", own)));
    }

    #[test]
    fn keeps_directory_while_a_pod_mounts_it() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path();
        let path = data.join("volumes/pvc-1_default_data");
        std::fs::create_dir_all(path.join("below")).unwrap();
        let pod = PodDirectory::new(data, "u");
        let found = claim::ResolvedVolume {
            path: path.clone(),
            read_only: false,
            block: false,
            ..Default::default()
        };
        checkpoint::write_json(&pod.claims().join("data.json"), &found).unwrap();
        assert!(remove(data, &path).is_err());
        assert!(path.join("below").exists());
        super::super::remove(&pod).unwrap();
        // Removing the pod's volume directories must not delete the data of its `local-path` volume.
        assert!(path.join("below").exists());
        remove(data, &path).unwrap();
        assert!(!path.exists());
        remove(data, &path).unwrap();
    }

    #[test]
    fn no_file_is_deleted_through_a_mount() {
        use nix::mount::{MsFlags, mount, umount};
        if !trireme_testing::require_root() {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let data = root.path();
        let disk = data.join("disk");
        let volume = data.join("volumes/pvc-1_default_data");
        let points = [volume.join("below"), data.join("pods/u/driver")];
        std::fs::create_dir(&disk).unwrap();
        std::fs::write(disk.join("rows"), "").unwrap();
        for point in &points {
            std::fs::create_dir_all(point).unwrap();
            let none = None::<&str>;
            mount(Some(&disk), point, none, MsFlags::MS_BIND, none).unwrap();
        }
        let pod = PodDirectory::new(data, "u");
        let try_remove = || (remove(data, &volume).is_ok(), pod.remove().is_ok());
        let while_mounted = try_remove();
        for point in &points {
            umount(point).unwrap();
        }
        assert_eq!(
            (while_mounted, try_remove()),
            ((false, false), (true, true))
        );
        assert!(disk.join("rows").exists());
    }
}
