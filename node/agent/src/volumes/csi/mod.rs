//! Container Storage Interface (CSI): mounts volumes through drivers that run in pods on this node.
//!
//! `registration` tracks the drivers and reports them to the API server, and `driver` is the gRPC client. This module
//! runs the steps for a volume in order: the driver's controller attaches the volume to the node, the volume is staged
//! once on the node, and it is then published to each pod. CSI calls are idempotent, so they are repeated whenever the
//! outcome is uncertain.

mod attachment;
mod csi_node;
mod driver;
mod error;
pub(crate) mod expand;
pub(crate) mod registration;
pub(crate) mod republish;
mod volume_data;

pub(super) use attachment::wait_until_attached;
pub(crate) use error::CsiError;

use super::block;
use super::ownership::FsGroup;
use super::remote::{self, Entry, Step};
use super::{blocking, is_mounted};
use crate::context::object_cache::{self, ReferenceKind};
use crate::context::token::Tokens;
use crate::host::kubelet_dir::driver_path;
use crate::host::machine;
use crate::volumes::VolumeManager;
use driver::Driver;
use error::{ReadError, is_rejection};
use k8s_openapi::api::core::v1::{Pod, SecretReference, ServiceAccountTokenProjection};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use serde_json::{Map, json};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::task::JoinHandle;
use trireme_model::kinds;
use trireme_model::typed::Typed;
use trireme_model::volumes::{digest, status_name};
use trireme_node_lifecycle::EventRecord;
use trireme_node_lifecycle::csi::CsiVolume;
use trireme_proto::csi::volume_capability::access_mode::Mode;
use trireme_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use trireme_proto::csi::{
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest, VolumeCapability,
};
use trireme_sync::lock;

/// If a step of mounting a CSI volume, such as waiting for attachment, takes longer than this, a warning event is
/// recorded on the pod.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_secs(15);
/// How long volume cleanup waits for a driver to register again after a reboot. When the timeout expires, cleanup
/// proceeds without the driver, which is safe because no mount survives a reboot.
const REREGISTRATION_TIMEOUT: Duration = Duration::from_secs(300);
/// The key under which a CSI driver receives the pod's service account tokens in a `NodePublishVolume` request.
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// This node's CSI drivers and the state of their volume operations.
pub(crate) struct Drivers {
    registered: Mutex<BTreeMap<String, Arc<Driver>>>,
    /// Node info that was fetched after an attachment exceeded the node's limit, until the registry publishes it.
    refreshed_infos: Mutex<csi_node::DriverInfos>,
    /// A lock for each CSI volume, which serializes the operations on it. The key is the name that the volume has in
    /// the Node's `volumesInUse`.
    volume_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// The tasks that watch PVCs for expansion, by pod UID and volume name.
    expansion_watches: Mutex<BTreeMap<(String, String), JoinHandle<()>>>,
    /// The volumes that the Node's `status.volumesInUse` is known to list. Each maps to the resource version of the
    /// first Node status that listed it.
    reported: watch::Sender<BTreeMap<String, u64>>,
    /// Service account tokens for the drivers' `tokenRequests`. A driver that sets `requiresRepublish` receives renewed
    /// tokens when its volumes are republished.
    pub(super) tokens: Tokens,
    started_at: Instant,
}

impl Drivers {
    pub fn new(tokens: Tokens) -> Self {
        Drivers {
            registered: Mutex::default(),
            refreshed_infos: Mutex::default(),
            volume_locks: Mutex::default(),
            expansion_watches: Mutex::default(),
            reported: watch::Sender::default(),
            tokens,
            started_at: Instant::now(),
        }
    }

    /// Returns `volumesInUse` for the next node status. The attach/detach controller may detach any volume that this
    /// list omits. A volume that was omitted therefore must not be mounted until a later node status lists the volume
    /// again.
    pub fn in_use(&self, node: &Path) -> BTreeSet<String> {
        let mut used = BTreeSet::new();
        // Compute the new `volumesInUse` list and update the set of already reported volumes under the same lock.
        // Otherwise, a pending mount could see its volume as reported and proceed, although the new list omits that
        // volume.
        self.reported.send_modify(|reported| {
            used = remote::in_use(node);
            reported.retain(|name, _| used.contains(name));
        });
        used
    }

    /// Records that a node status listing the volumes in `used` was written to the API server at resource version
    /// `version`.
    pub fn reported(&self, used: BTreeSet<String>, version: u64) {
        self.reported.send_modify(|reported| {
            for name in used {
                reported.entry(name).or_insert(version);
            }
        });
    }

    fn get(&self, name: &str) -> Result<Arc<Driver>, CsiError> {
        let driver_entry = lock(&self.registered).get(name).cloned();
        driver_entry.ok_or_else(|| CsiError::DriverNotRegistered(name.to_owned()))
    }

    /// Locks a volume against other operations until the guard is dropped.
    async fn lock_volume(&self, volume: &CsiVolume) -> OwnedMutexGuard<()> {
        self.lock(status_name(&volume.driver, &volume.handle)).await
    }

    /// Takes the lock of a CSI volume or an iSCSI target.
    pub(super) async fn lock(&self, name: String) -> OwnedMutexGuard<()> {
        let volume_lock = {
            let mut busy = lock(&self.volume_locks);
            busy.retain(|_, volume_lock| Arc::strong_count(volume_lock) > 1);
            busy.entry(name).or_default().clone()
        };
        volume_lock.lock_owned().await
    }
}

/// Returns the spec of a driver's CSIDriver object, or `None` if the driver has no CSIDriver object.
pub(super) async fn driver_spec(
    manager: &VolumeManager,
    name: &str,
) -> Result<Option<CSIDriverSpec>, CsiError> {
    let failed = |cause| CsiError::ReadDriverObject {
        name: name.to_owned(),
        cause,
    };
    match manager
        .context
        .client
        .get(kinds::CSI_DRIVER, "", name)
        .await
    {
        Ok(object) => match CSIDriver::read(object) {
            Ok(driver) => Ok(Some(driver.spec)),
            Err(error) => Err(failed(ReadError::Decode(error))),
        },
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(failed(ReadError::Api(error))),
    }
}

/// Returns a volume's staging path, or `None` if the volume is not staged.
fn staging(manager: &VolumeManager, driver: &Driver, volume: &CsiVolume) -> Option<PathBuf> {
    let node = &manager.context.config.data;
    let path = || match volume.block {
        true => block::staging_path(node, &volume.name),
        false => {
            let drivers = node.join("plugins/kubernetes.io/csi");
            let volume_dir = drivers.join(&volume.driver).join(digest(&volume.handle));
            volume_dir.join("globalmount")
        }
    };
    (driver.capabilities.stages && !volume.inline).then(path)
}

/// Fetches the Secret that a volume refers to.
pub(super) async fn secrets(
    manager: &VolumeManager,
    reference: Option<&SecretReference>,
) -> Result<BTreeMap<String, String>, CsiError> {
    let Some(reference) = reference else {
        return Ok(BTreeMap::new());
    };
    let namespace = reference.namespace.as_deref().unwrap_or_default();
    let name = reference.name.as_deref().unwrap_or_default();
    let secret = manager
        .context
        .client
        .get(kinds::SECRET, namespace, name)
        .await;
    let secret = secret.map_err(|cause| CsiError::ReadSecret {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        cause,
    })?;
    let content = object_cache::content(ReferenceKind::Secret, &secret).into_iter();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(content.map(|(key, bytes)| (key, text(bytes))).collect())
}

/// A request to mount a CSI volume for a pod.
pub(super) struct MountRequest<'a> {
    pub manager: &'a VolumeManager,
    pub pod: &'a Pod,
    pub volume: &'a CsiVolume,
    pub driver_spec: Option<&'a CSIDriverSpec>,
    pub target: &'a Path,
}

impl MountRequest<'_> {
    pub async fn mount(&self, entry: &mut Entry) -> Result<(), CsiError> {
        let manager = self.manager;
        let volume = self.volume;
        let driver = manager.drivers.get(&volume.driver)?;
        let publish_context = match entry.record.attached {
            true => attachment::wait(self).await?,
            false => BTreeMap::new(),
        };
        let _guard = manager.drivers.lock_volume(volume).await;
        let previous_step = entry.record.step;
        entry.set_step(Step::Begun)?;

        let node = &manager.context.config.data;
        let others = entry.others(node);
        if let Some(staging) = staging(manager, &driver, volume)
            && !others.iter().any(|other| other.is_mounted())
        {
            let path = staging.clone();
            blocking(move || std::fs::create_dir_all(path)).await?;
            volume_data::write(node, volume, &staging).await;
            let request = NodeStageVolumeRequest {
                volume_id: volume.handle.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: driver_path(node, &staging),
                volume_capability: Some(self.capability(&driver)),
                secrets: secrets(manager, volume.stage_secret.as_ref()).await?,
                volume_context: volume.attributes.clone(),
            };
            let staged = self
                .warn_if_slow(driver.stage(request), || {
                    format!("waiting for driver {} to stage the volume", volume.driver)
                })
                .await;
            // A rejected call needs no `NodeUnstageVolume`, unless an earlier call may have staged the volume.
            if staged.as_ref().is_err_and(is_rejection)
                && previous_step == Step::Wanted
                && others.iter().all(|other| other.step == Step::Wanted)
                && require_unmounted(&staging).is_ok()
            {
                remove_staging_directory(node, volume, &staging);
                entry.set_step(Step::Wanted)?;
            }
            staged?;
        }

        volume_data::write(node, volume, self.target).await;
        self.publish(&driver, publish_context).await?;
        if volume.block {
            block::require_block_device(self.target)?;
        }
        let group = FsGroup::of(self.pod).filter(|_| {
            !driver.capabilities.applies_fs_group && volume.needs_fs_group(self.driver_spec)
        });
        if let Some(group) = group {
            let path = self.target.to_owned();
            let applied = blocking(move || group.apply(&path)).await;
            applied.map_err(CsiError::FsGroup)?;
        }

        // Record the mount as `Mounted` only after `NodeStageVolume` has succeeded. Other pods that use the volume take
        // a `Mounted` record as proof that it is staged, and skip staging.
        entry.set_step(Step::Mounted)?;
        Ok(())
    }

    /// Publishes a mounted volume again, for drivers that set `requiresRepublish`.
    async fn republish(&self, entry: &Entry) -> Result<(), CsiError> {
        let driver = self.manager.drivers.get(&self.volume.driver)?;
        let publish_context = match entry.record.attached {
            true => attachment::publish_context(self).await?,
            false => BTreeMap::new(),
        };
        let _guard = self.manager.drivers.lock_volume(self.volume).await;
        match entry.exists() {
            true => self.publish(&driver, publish_context).await,
            false => Ok(()),
        }
    }

    async fn publish(
        &self,
        driver: &Driver,
        publish_context: BTreeMap<String, String>,
    ) -> Result<(), CsiError> {
        let manager = self.manager;
        let volume = self.volume;
        let node = &manager.context.config.data;
        let mut secrets = secrets(manager, volume.publish_secret.as_ref()).await?;
        let mut context = volume.volume_context(self.pod, self.driver_spec);
        if let Some(tokens) = self.tokens().await? {
            add_tokens(self.driver_spec, tokens, &mut secrets, &mut context);
        }

        // Create only the parent, because the driver creates the target path.
        let parent = self.target.parent().unwrap_or(self.target).to_owned();
        blocking(move || std::fs::create_dir_all(parent)).await?;
        let staging = staging(manager, driver, volume);
        let request = NodePublishVolumeRequest {
            volume_id: volume.handle.clone(),
            publish_context,
            staging_target_path: staging.map_or_else(String::new, |path| driver_path(node, &path)),
            target_path: driver_path(node, self.target),
            volume_capability: Some(self.capability(driver)),
            readonly: volume.read_only,
            secrets,
            volume_context: context,
        };
        self.warn_if_slow(driver.publish(request), || {
            format!("waiting for driver {} to publish the volume", volume.driver)
        })
        .await?;
        Ok(())
    }

    fn capability(&self, driver: &Driver) -> VolumeCapability {
        let access = self
            .volume
            .access_mode(driver.capabilities.single_node_multi_writer);
        let group = FsGroup::of(self.pod).filter(|_| driver.capabilities.applies_fs_group);
        let files = || MountVolume {
            fs_type: self.volume.fs_type.clone(),
            mount_flags: self.volume.mount_options.clone(),
            volume_mount_group: group.map_or_else(String::new, |group| group.id.to_string()),
        };
        VolumeCapability {
            access_mode: Some(AccessMode {
                mode: Mode::from_str_name(access).unwrap_or_default().into(),
            }),
            access_type: Some(match self.volume.block {
                true => AccessType::Block(BlockVolume {}),
                false => AccessType::Mount(files()),
            }),
        }
    }

    /// Returns the pod's tokens for the driver's `tokenRequests`, as JSON keyed by audience.
    async fn tokens(&self) -> Result<Option<String>, CsiError> {
        let requests = self
            .driver_spec
            .and_then(|spec| spec.token_requests.as_ref());
        let mut tokens = Map::new();
        for request in requests.into_iter().flatten() {
            let projection = ServiceAccountTokenProjection {
                audience: Some(request.audience.clone()),
                expiration_seconds: request.expiration_seconds,
                path: request.audience.clone(),
            };
            let token_cache = &self.manager.drivers.tokens;
            let pending = token_cache.get_with_expiry(self.pod, &self.volume.name, &projection);
            let (token, end) = pending.await?;
            let end = trireme_model::meta::timestamp(end);
            let token = json!({"token": token, "expirationTimestamp": end});
            tokens.insert(request.audience.clone(), token);
        }
        Ok((!tokens.is_empty()).then(|| json!(tokens).to_string()))
    }

    /// Awaits one step of mounting a CSI volume. If it takes longer than `SLOW_STEP_THRESHOLD`, records a warning event
    /// on the pod. `waiting` describes the step for that event.
    async fn warn_if_slow<T>(
        &self,
        work: impl Future<Output = T>,
        waiting: impl FnOnce() -> String,
    ) -> T {
        let mut work = std::pin::pin!(work);
        if let Ok(result) = tokio::time::timeout(SLOW_STEP_THRESHOLD, &mut work).await {
            return result;
        }
        let name = &self.volume.name;
        let message = format!(
            "MountVolume.SetUp for volume {name:?} is still in progress: {}",
            waiting()
        );
        let record = EventRecord::warning("FailedMount", message, None);
        self.manager.context.events.pod(self.pod, record);
        work.await
    }
}

/// Unpublishes a pod's volume, unstages it if no other pod uses it, and removes its mount record.
pub(super) async fn unmount(
    manager: &VolumeManager,
    volume: &CsiVolume,
    entry: &Entry,
    path: &Path,
) -> Result<(), CsiError> {
    let driver = match manager.drivers.get(&volume.driver) {
        Ok(driver) => driver,
        Err(missing) => {
            let is_from_previous_boot = entry.record.boot != machine::boot_id();
            return match is_from_previous_boot
                && manager.drivers.started_at.elapsed() > REREGISTRATION_TIMEOUT
            {
                true => Ok(entry.remove()?),
                false => Err(missing),
            };
        }
    };

    let node = &manager.context.config.data;
    let _guard = manager.drivers.lock_volume(volume).await;
    let request = NodeUnpublishVolumeRequest {
        volume_id: volume.handle.clone(),
        target_path: driver_path(node, path),
    };
    driver.unpublish(request).await?;
    require_unmounted(path)?;
    if volume.block {
        block::remove_publish_path(path);
    }

    let others = entry.others(node);
    let is_last_user = !others.iter().any(|other| other.step >= Step::Begun);
    if let Some(staging) = staging(manager, &driver, volume)
        && is_last_user
    {
        // A full disk must not keep the volume mounted.
        if let Err(error) = entry.mark_unstaging() {
            tracing::warn!(%error, "failed to record that a CSI volume is being unstaged");
        }
        let request = NodeUnstageVolumeRequest {
            volume_id: volume.handle.clone(),
            staging_target_path: driver_path(node, &staging),
        };
        driver.unstage(request).await?;
        require_unmounted(&staging)?;
        remove_staging_directory(node, volume, &staging);
    }
    if is_last_user {
        volume_data::remove(node, volume, path);
    }

    entry.remove()?;
    Ok(())
}

/// Removes a staging directory and its parent only if they are empty, so that files left by the driver are not deleted.
fn remove_staging_directory(node: &Path, volume: &CsiVolume, staging: &Path) {
    volume_data::remove(node, volume, staging);
    let _ = std::fs::remove_dir(staging);
    let _ = staging.parent().map(std::fs::remove_dir);
}

/// Fails if the path is still mounted. Some drivers report success without unmounting.
fn require_unmounted(path: &Path) -> Result<(), CsiError> {
    match is_mounted(path)? {
        true => Err(CsiError::StillMounted(path.to_owned())),
        false => Ok(()),
    }
}

/// Adds a pod's service account tokens to the secrets of a `NodePublishVolume` request if the driver sets
/// `serviceAccountTokenInSecrets`, and otherwise to its volume context.
fn add_tokens(
    driver: Option<&CSIDriverSpec>,
    tokens: String,
    secrets: &mut BTreeMap<String, String>,
    volume_context: &mut BTreeMap<String, String>,
) {
    let use_secrets = driver.and_then(|spec| spec.service_account_token_in_secrets) == Some(true);
    let destination = if use_secrets { secrets } else { volume_context };
    destination.insert(TOKENS_KEY.to_owned(), tokens);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_either_in_the_secrets_or_in_the_volume_context() {
        for use_secrets in [false, true] {
            let driver = CSIDriverSpec {
                service_account_token_in_secrets: Some(use_secrets),
                ..CSIDriverSpec::default()
            };
            let mut secrets = BTreeMap::new();
            let mut context = BTreeMap::new();
            add_tokens(Some(&driver), "{}".to_owned(), &mut secrets, &mut context);
            assert_eq!(secrets.contains_key(TOKENS_KEY), use_secrets);
            assert_eq!(context.contains_key(TOKENS_KEY), !use_secrets);
        }
    }
}
