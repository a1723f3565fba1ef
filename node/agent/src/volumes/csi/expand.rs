//! Node-side volume expansion. After the CSI controller has expanded a volume and updated its PVC, the node calls
//! `NodeExpandVolume` to resize the file system. The node resizes the file system of a local block device itself.

use super::error::{CsiError, final_code};
use super::{MountRequest, secrets, staging};
use crate::context::pod_index::PodSnapshot;
use crate::host::checkpoint::PodDirectory;
use crate::host::kubelet_dir::driver_path;
use crate::plugin_client::PluginError;
use crate::volumes::claim::{ResolvedVolume, resolved};
use crate::volumes::remote::{Entry, Remote};
use crate::volumes::{VolumeManager, blocking, project_quota, volumes};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tonic::Code;
use trireme_backoff::exponential;
use trireme_client::{Change, Informer, InformerOptions, PatchType};
use trireme_model::quantity::{Quantity, QuantityError};
use trireme_model::typed::Typed;
use trireme_model::volumes::claim_of;
use trireme_model::{kinds, meta};
use trireme_node_lifecycle::EventRecord;
use trireme_node_lifecycle::csi::{
    expanded_status_patch, expansion_failure_patch, needs_node_expansion,
};
use trireme_proto::csi::{CapacityRange, NodeExpandVolumeRequest};
use trireme_sync::lock;

/// Initial delay before retrying a failed expansion. It doubles each time.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(120);

/// The reason that a volume could not be expanded on this node.
#[derive(Debug, thiserror::Error)]
enum ExpandError {
    #[error(transparent)]
    Api(#[from] trireme_client::Error),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("the PersistentVolume does not specify spec.capacity.storage")]
    CapacityUnspecified,
    #[error(transparent)]
    InvalidCapacity(#[from] QuantityError),
    #[error("the PersistentVolume has no capacity")]
    NoLocalCapacity,
    #[error(transparent)]
    Csi(#[from] CsiError),
    #[error(transparent)]
    Driver(#[from] PluginError),
    #[error(transparent)]
    ResizeLocalVolume(#[from] std::io::Error),
}

/// Starts a watch on the PersistentVolumeClaim of each CSI volume that the pod has mounted, to detect volume expansion.
/// A watch runs until its volume is unmounted.
pub(crate) fn watch_claims(manager: &Arc<VolumeManager>, pod: &Pod) {
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, &uid);
    for volume in volumes(pod) {
        let claim = claim_of(pod.metadata.name.as_deref().unwrap_or_default(), volume);
        let entry = Entry::read(&directory, &volume.name).filter(|entry| entry.record.is_mounted());
        let Some(claim) = claim else { continue };
        let is_local = resolved(&directory, &volume.name)
            .as_ref()
            .is_some_and(is_resized_by_node);
        if is_local || entry.is_some_and(|entry| matches!(entry.record.remote, Remote::Driver(_))) {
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

/// Stops watching the PVCs of a pod that is releasing its volumes.
pub(crate) fn stop_watches(manager: &VolumeManager, uid: &str) {
    lock(&manager.drivers.expansion_watches).retain(|key, task| {
        if key.0 == uid {
            task.abort();
        }
        key.0 != uid
    });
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
    let directory = PodDirectory::new(&manager.context.config.data, &key.0);
    let local = resolved(&directory, &key.1).filter(is_resized_by_node);
    let mut due: Option<Value> = None;
    let mut retries = 0_u32;
    loop {
        let backoff = exponential(INITIAL_BACKOFF, MAX_BACKOFF, retries);
        tokio::select! {
            change = changes.recv() => match change {
                Some(Change::Upsert(claim)) => {
                    let typed = PersistentVolumeClaim::read(claim.clone());
                    let is_due = match &local {
                        // The controller reports a provisioned directory's new capacity at once, so any change can require a new quota.
                        Some(volume) if !is_sized_by_administrator(volume) => true,
                        Some(_) => storage_bytes(&claim["spec"]["resources"]["requests"]) > storage_bytes(&claim["status"]["capacity"]),
                        None => typed.is_ok_and(|claim| needs_node_expansion(&claim)),
                    };
                    due = is_due.then_some(claim);
                    retries = 0;
                }
                Some(Change::Delete(_)) => due = None,
                Some(Change::Progress { .. }) => continue,
                None => return,
            },
            () = tokio::time::sleep(backoff), if due.is_some() => retries = retries.saturating_add(1),
        }

        let Some(claim) = &due else { continue };
        let Some(pod) = manager.pods.get(&key.0) else {
            continue;
        };
        let snapshot = pod.snapshot.borrow().clone();
        let expanded = match &local {
            Some(volume) => expand_local_volume(&manager, &snapshot, volume.clone(), claim).await,
            None => expand_volume(&manager, &snapshot, &key.1, claim)
                .await
                .map(|()| true),
        };
        match expanded {
            Ok(true) => due = None,
            Ok(false) => {}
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
) -> Result<(), ExpandError> {
    let uid = snapshot.pod.metadata.uid.as_deref().unwrap_or_default();
    let directory = PodDirectory::new(&manager.context.config.data, uid);
    let Some(entry) = Entry::read(&directory, name) else {
        return Ok(());
    };
    let Remote::Driver(volume) = &entry.record.remote else {
        return Ok(());
    };

    let kind = kinds::PERSISTENT_VOLUME;
    let persistent = manager.context.client.get(kind, "", &volume.name).await?;
    let capacity = PersistentVolume::read(persistent)?
        .spec
        .and_then(|spec| spec.capacity?.remove("storage"))
        .ok_or(ExpandError::CapacityUnspecified)?
        .0;
    let bytes = Quantity::parse(&capacity)?.value();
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
        if let Err(error) = driver.expand(request).await {
            report_failure(manager, claim, &error).await;
            return Err(error.into());
        }
    }
    report_expanded(manager, snapshot, claim, &capacity).await
}

/// Records a final error of `NodeExpandVolume` in the PVC status.
async fn report_failure(manager: &VolumeManager, claim: &Value, error: &PluginError) {
    let is_infeasible = match final_code(error) {
        // `FailedPrecondition` means that the driver cannot expand the volume while it is in use.
        None | Some(Code::FailedPrecondition) => return,
        Some(Code::InvalidArgument | Code::OutOfRange | Code::NotFound) => true,
        // The resizer accepts a lowered request only after the node has given up on the previous size.
        Some(_) => {
            storage_bytes(&claim["spec"]["resources"]["requests"])
                < storage_bytes(&claim["status"]["allocatedResources"])
        }
    };
    let message = error.to_string();
    let Some(patch) =
        expansion_failure_patch(claim, is_infeasible, &message, trireme_client::now())
    else {
        return;
    };

    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let namespace = meta::namespace(claim);
    let name = meta::name(claim);
    let client = &manager.context.client;
    let patched = client
        .patch(kind, namespace, name, "status", PatchType::Merge, &patch)
        .await;
    if let Err(error) = patched {
        tracing::warn!(namespace, claim = name, %error, "failed to record an expansion failure in a PVC");
    }
}

/// Returns true if the volume grows when an administrator enlarges it and raises the PersistentVolume's capacity.
fn is_sized_by_administrator(volume: &ResolvedVolume) -> bool {
    volume.is_static || volume.local_mount.is_some()
}

fn is_resized_by_node(volume: &ResolvedVolume) -> bool {
    is_sized_by_administrator(volume)
        || (volume.local_volume.is_some() && project_quota::is_limited(&volume.path))
}

fn storage_bytes(resources: &Value) -> Option<i128> {
    Some(
        Quantity::parse(resources["storage"].as_str()?)
            .ok()?
            .value(),
    )
}

/// Raises the quota of a provisioned directory. For other local volumes, returns false until an administrator has raised
/// the PersistentVolume's capacity, and then grows the file system of a device and reports the new capacity.
async fn expand_local_volume(
    manager: &VolumeManager,
    snapshot: &PodSnapshot,
    volume: ResolvedVolume,
    claim: &Value,
) -> Result<bool, ExpandError> {
    let name = claim["spec"]["volumeName"].as_str().unwrap_or_default();
    let persistent = manager
        .context
        .client
        .get(kinds::PERSISTENT_VOLUME, "", name)
        .await;
    let capacity = persistent?["spec"]["capacity"].take();
    if !is_sized_by_administrator(&volume) {
        let bytes = storage_bytes(&capacity)
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or(ExpandError::NoLocalCapacity)?;
        blocking(move || project_quota::limit(&volume.path, bytes)).await?;
        return Ok(true);
    }

    if storage_bytes(&capacity) <= storage_bytes(&claim["status"]["capacity"]) {
        return Ok(false);
    }
    blocking(move || {
        volume
            .local_mount
            .iter()
            .try_for_each(|mount| mount.grow(&volume.path))
    })
    .await?;
    report_expanded(
        manager,
        snapshot,
        claim,
        capacity["storage"].as_str().unwrap_or_default(),
    )
    .await?;
    Ok(true)
}

async fn report_expanded(
    manager: &VolumeManager,
    snapshot: &PodSnapshot,
    claim: &Value,
    capacity: &str,
) -> Result<(), ExpandError> {
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let patch = expanded_status_patch(claim, capacity);
    let namespace = meta::namespace(claim);
    let name = meta::name(claim);
    let client = &manager.context.client;
    match client
        .patch(kind, namespace, name, "status", PatchType::Merge, &patch)
        .await
    {
        Ok(_) => {
            let message = format!(
                "MountVolume.NodeExpandVolume succeeded for volume {}",
                claim["spec"]["volumeName"]
            );
            let record = EventRecord::normal("FileSystemResizeSuccessful", message, None);
            manager.context.events.claim(claim, record.clone());
            manager.context.events.pod(&snapshot.pod, record);
            Ok(())
        }
        // The PVC was modified or deleted. No retry is needed, because the watch reports that change.
        Err(error) if error.is_conflict() || error.is_not_found() => Ok(()),
        Err(error) => Err(error.into()),
    }
}
