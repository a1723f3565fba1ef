//! Node-side volume expansion. After the CSI controller has expanded a volume and updated its PVC, the node calls
//! `NodeExpandVolume` to resize the file system.

use super::{MountRequest, lock, secrets, staging};
use crate::context::pod_index::PodSnapshot;
use crate::host::checkpoint::PodDirectory;
use crate::host::kubelet_dir::driver_path;
use crate::volumes::remote::{Entry, Remote};
use crate::volumes::{VolumeManager, volumes};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use trireme_client::{Change, Informer, InformerOptions, PatchType};
use trireme_model::typed::Typed;
use trireme_model::volumes::claim_of;
use trireme_model::{kinds, meta};
use trireme_node_lifecycle::EventRecord;
use trireme_node_lifecycle::csi::{expanded_status_patch, needs_node_expansion};
use trireme_proto::csi::{CapacityRange, NodeExpandVolumeRequest};

/// Initial delay before retrying a failed expansion. It doubles each time.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(120);

/// Starts a watch on the PersistentVolumeClaim of each CSI volume that the pod has mounted, to detect volume expansion.
/// A watch runs until its volume is unmounted.
pub(crate) fn watch_claims(manager: &Arc<VolumeManager>, pod: &Pod) {
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, &uid);
    for volume in volumes(pod) {
        let claim = claim_of(pod.metadata.name.as_deref().unwrap_or_default(), volume);
        let entry = Entry::read(&directory, &volume.name).filter(|it| it.record.is_mounted());
        let (Some(claim), Some(entry)) = (claim, entry) else {
            continue;
        };
        if matches!(entry.record.remote, Remote::Driver(_)) {
            let namespace = pod.metadata.namespace.clone().unwrap_or_default();
            let key = (uid.clone(), volume.name.clone());
            let mut watches = lock(&manager.drivers.expansion_watches);
            watches.entry(key.clone()).or_insert_with(|| {
                let task = watch_claim(manager.clone(), key, namespace, claim.into_owned());
                tokio::spawn(task)
            });
        }
    }
}

/// Stops watching the PVC of a volume that the pod is releasing.
pub(crate) fn stop_watch(manager: &VolumeManager, uid: &str, volume: &str) {
    let key = (uid.to_owned(), volume.to_owned());
    if let Some(task) = lock(&manager.drivers.expansion_watches).remove(&key) {
        task.abort();
    }
}

/// Stops all PersistentVolumeClaim watches that detect volume expansion. Called at agent shutdown.
pub(crate) fn stop_all(manager: &VolumeManager) {
    let all = std::mem::take(&mut *lock(&manager.drivers.expansion_watches));
    all.into_values().for_each(|task| task.abort());
}

async fn watch_claim(
    manager: Arc<VolumeManager>,
    key: (String, String),
    namespace: String,
    claim: String,
) {
    let options = InformerOptions {
        namespace: Some(namespace),
        field_selector: format!("metadata.name={claim}"),
        ..InformerOptions::default()
    };
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let (_informer, mut changes) = Informer::start(manager.context.client.clone(), kind, options);
    let mut due: Option<Value> = None;
    let mut backoff = INITIAL_BACKOFF;
    loop {
        tokio::select! {
            change = changes.recv() => match change {
                Some(Change::Upsert(claim)) => {
                    let typed = PersistentVolumeClaim::read(claim.clone());
                    due = Some(claim).filter(|_| typed.is_ok_and(|it| needs_node_expansion(&it)));
                    backoff = INITIAL_BACKOFF;
                }
                Some(Change::Delete(_)) => due = None,
                Some(Change::Progress { .. }) => continue,
                None => return,
            },
            () = tokio::time::sleep(backoff), if due.is_some() => backoff = (backoff * 2).min(MAX_BACKOFF),
        }
        let (Some(claim), Some(pod)) = (&due, manager.pods.get(&key.0)) else {
            continue;
        };
        let snapshot = pod.snapshot.borrow().clone();
        match expand_volume(&manager, &snapshot, &key.1, claim).await {
            Ok(()) => due = None,
            Err(error) => {
                let message = format!("NodeExpandVolume failed for volume {:?} : {error}", key.1);
                let record = EventRecord::warning("FileSystemResizeFailed", message, None);
                manager.context.events.claim(claim, record.clone());
                manager.context.events.pod(&snapshot.pod, record);
            }
        }
    }
}

/// Resizes the file system to the volume's capacity and updates the PVC status.
async fn expand_volume(
    manager: &VolumeManager,
    snapshot: &PodSnapshot,
    name: &str,
    claim: &Value,
) -> Result<(), String> {
    let uid = snapshot.pod.metadata.uid.as_deref().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, uid);
    let Some(entry) = Entry::read(&directory, name) else {
        return Ok(());
    };
    let Remote::Driver(volume) = &entry.record.remote else {
        return Ok(());
    };
    let kind = kinds::PERSISTENT_VOLUME;
    let persistent = manager.context.client.get(kind, "", &volume.name).await;
    let persistent = persistent.map_err(|error| error.to_string())?;
    let capacity = PersistentVolume::read(persistent)
        .map_err(|error| error.to_string())?
        .spec
        .and_then(|spec| spec.capacity?.remove("storage"))
        .ok_or("the PersistentVolume does not specify spec.capacity.storage")?
        .0;
    let bytes = trireme_model::quantity::Quantity::parse(&capacity);
    let bytes = bytes.map_err(|error| error.to_string())?.value();
    let driver = manager.drivers.get(&volume.driver)?;
    if driver.capabilities.expands {
        let target = entry.record.remote.target_path(&directory);
        let mount = MountRequest {
            manager,
            pod: &snapshot.pod,
            volume,
            driver_spec: None,
            target: &target,
        };
        let _guard = manager.drivers.lock_volume(volume).await;
        if !entry.exists() {
            return Ok(());
        }
        let node = &manager.context.config.data;
        let staging = staging(manager, &driver, volume);
        let request = NodeExpandVolumeRequest {
            volume_id: volume.handle.clone(),
            volume_path: driver_path(node, &target),
            capacity_range: Some(CapacityRange {
                required_bytes: i64::try_from(bytes).unwrap_or(i64::MAX),
                limit_bytes: 0,
            }),
            staging_target_path: staging.map_or_else(String::new, |path| driver_path(node, &path)),
            volume_capability: Some(mount.capability(&driver)),
            secrets: secrets(manager, volume.expand_secret.as_ref()).await?,
        };
        driver.expand(request).await?;
    }
    let (kind, patch) = (
        kinds::PERSISTENT_VOLUME_CLAIM,
        expanded_status_patch(claim, &capacity),
    );
    let (namespace, name) = (meta::namespace(claim), meta::name(claim));
    let client = &manager.context.client;
    match client
        .patch(kind, namespace, name, "status", PatchType::Merge, &patch)
        .await
    {
        Ok(_) => {
            let message = format!(
                "MountVolume.NodeExpandVolume succeeded for volume {:?}",
                volume.name
            );
            let record = EventRecord::normal("FileSystemResizeSuccessful", message, None);
            manager.context.events.claim(claim, record.clone());
            manager.context.events.pod(&snapshot.pod, record);
            Ok(())
        }
        // The PVC was modified or deleted. No retry is needed, because the watch reports that change.
        Err(error) if error.is_conflict() || error.is_not_found() => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
