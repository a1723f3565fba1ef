//! File systems that follow their volumes when those grow: the driver's controller enlarges a volume and says so in its
//! claim, and the node has the rest done.

use super::{Order, lock, secrets, staging};
use crate::context::pod_index::PodSeen;
use crate::host::checkpoint::PodDirectory;
use crate::host::kubelet_dir::called;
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
use trireme_node_lifecycle::drivers::{grown, is_to_grow};
use trireme_proto::csi::{CapacityRange, NodeExpandVolumeRequest};

/// Pauses before a driver that could not do it is asked again; they double.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(120);

/// Watches the claims of a pod's mounted volumes, as long as it has them.
pub(crate) fn watch(manager: &Arc<VolumeManager>, pod: &Pod) {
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
            let mut growing = lock(&manager.drivers.growing);
            growing.entry(key.clone()).or_insert_with(|| {
                let task = follow(manager.clone(), key, namespace, claim.into_owned());
                tokio::spawn(task)
            });
        }
    }
}

/// The pod gives the volume back.
pub(crate) fn forget(manager: &VolumeManager, uid: &str, volume: &str) {
    let key = (uid.to_owned(), volume.to_owned());
    if let Some(task) = lock(&manager.drivers.growing).remove(&key) {
        task.abort();
    }
}

/// The agent ends.
pub(crate) fn end(manager: &VolumeManager) {
    let all = std::mem::take(&mut *lock(&manager.drivers.growing));
    all.into_values().for_each(|task| task.abort());
}

async fn follow(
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
    let mut pause = RETRY_FIRST;
    loop {
        tokio::select! {
            change = changes.recv() => match change {
                Some(Change::Upsert(claim)) => {
                    let typed = PersistentVolumeClaim::read(claim.clone());
                    due = Some(claim).filter(|_| typed.is_ok_and(|it| is_to_grow(&it)));
                    pause = RETRY_FIRST;
                }
                Some(Change::Delete(_)) => due = None,
                Some(Change::Progress { .. }) => continue,
                None => return,
            },
            () = tokio::time::sleep(pause), if due.is_some() => pause = (pause * 2).min(RETRY_MAX),
        }
        let (Some(claim), Some(pod)) = (&due, manager.pods.get(&key.0)) else {
            continue;
        };
        let seen = pod.seen.borrow().clone();
        match grow(&manager, &seen, &key.1, claim).await {
            Ok(()) => due = None,
            Err(error) => {
                let message = format!("NodeExpandVolume failed for volume {:?} : {error}", key.1);
                let record = EventRecord::warning("FileSystemResizeFailed", message, None);
                manager.context.events.claim(claim, record.clone());
                manager.context.events.pod(&seen.pod, record);
            }
        }
    }
}

/// Has the driver enlarge the file system to the volume's capacity, and says so in the claim.
async fn grow(
    manager: &VolumeManager,
    seen: &PodSeen,
    name: &str,
    claim: &Value,
) -> Result<(), String> {
    let uid = seen.pod.metadata.uid.as_deref().unwrap_or_default();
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
        .ok_or("the volume has no capacity")?
        .0;
    let bytes = trireme_model::quantity::Quantity::parse(&capacity);
    let bytes = bytes.map_err(|error| error.to_string())?.value();
    let driver = manager.drivers.get(&volume.driver)?;
    if driver.able.expands {
        let place = entry.record.remote.place(&directory);
        let order = Order {
            manager,
            pod: &seen.pod,
            volume,
            declared: None,
            place: &place,
        };
        let _alone = manager.drivers.alone(volume).await;
        if !entry.holds() {
            return Ok(());
        }
        let node = &manager.context.config.data;
        let staging = staging(manager, &driver, volume);
        let request = NodeExpandVolumeRequest {
            volume_id: volume.handle.clone(),
            volume_path: called(node, &place),
            capacity_range: Some(CapacityRange {
                required_bytes: i64::try_from(bytes).unwrap_or(i64::MAX),
                limit_bytes: 0,
            }),
            staging_target_path: staging.map_or_else(String::new, |path| called(node, &path)),
            volume_capability: Some(order.capability(&driver)),
            secrets: secrets(manager, volume.expand_secret.as_ref()).await?,
        };
        driver.expand(request).await?;
    }
    let (kind, patch) = (kinds::PERSISTENT_VOLUME_CLAIM, grown(claim, &capacity));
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
            manager.context.events.pod(&seen.pod, record);
            Ok(())
        }
        // Another version comes by the watch.
        Err(error) if error.is_conflict() || error.is_not_found() => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
