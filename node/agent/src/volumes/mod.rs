//! Volume manager: sets up a pod's volumes as directories under `pods/<uid>/volumes/<plugin>/<name>`.

mod annotations;
pub(crate) mod atomic;
pub(crate) mod block;
pub(crate) mod claim;
pub(crate) mod csi;
mod exclusive;
pub(crate) mod host_paths;
pub(crate) mod image;
mod iscsi;
pub(crate) mod label;
mod local_mount;
mod local_path;
mod nfs;
mod ownership;
pub(crate) mod payload;
mod project_quota;
pub(crate) mod reclaim;
pub(crate) mod remote;
pub(crate) mod usage;

use crate::context::NodeContext;
use crate::context::metrics;
use crate::context::pod_index::PodIndex;
use crate::devices::dra::{self, DraManager};
use crate::host::checkpoint::PodDirectory;
use crate::host::huge_pages::{self, PageSizeError};
use futures_util::future::join_all;
use host_paths::{HostPathError, check_host_path, translate_host_path};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, Volume};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use payload::Sources;
use remote::Remote;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use trireme_backoff::Backoff;
use trireme_model::quantity::{Quantity, QuantityError};
use trireme_node_lifecycle::{EventRecord, resources};

/// Initial delay before retrying volume removal, for example while a driver restarts. It doubles each time.
const INITIAL_REMOVE_BACKOFF: Duration = Duration::from_secs(1);
const MAX_REMOVE_BACKOFF: Duration = Duration::from_secs(30);

/// The reason that one of a pod's volumes could not be set up.
#[derive(Debug, thiserror::Error)]
enum SetUpError {
    #[error("hostPath type check failed: {0}")]
    HostPath(HostPathError),
    #[error(transparent)]
    Payload(#[from] payload::PayloadError),
    #[error("unsupported emptyDir medium {0:?}: omit it or use Memory or HugePages")]
    UnsupportedMedium(String),
    #[error(transparent)]
    PageSize(#[from] PageSizeError),
    #[error(transparent)]
    SizeLimit(#[from] QuantityError),
    #[error(transparent)]
    Claim(#[from] claim::ClaimError),
    #[error(transparent)]
    Remote(#[from] remote::RemoteError),
    #[error("this node does not support the volume type")]
    UnsupportedType,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl SetUpError {
    /// Returns the kubelet's `FailedMount` message for this error.
    fn event_message(&self, volume: &Volume) -> String {
        format!(
            "MountVolume.SetUp failed for volume {:?} : {self}",
            volume.name
        )
    }
}

/// The reason that a pod's volumes or ResourceClaims could not be released.
#[derive(Debug, thiserror::Error)]
enum TearDownError {
    #[error(transparent)]
    ResourceClaims(#[from] dra::DraError),
    #[error(transparent)]
    Remote(#[from] remote::ReleaseError),
    #[error(transparent)]
    Local(#[from] io::Error),
}

impl TearDownError {
    /// Returns the reason of the pod event that reports this error.
    fn event_reason(&self) -> &'static str {
        match self {
            TearDownError::ResourceClaims(_) => "FailedUnprepareDynamicResources",
            TearDownError::Remote(_) | TearDownError::Local(_) => "FailedUnmount",
        }
    }
}

/// Mounts and unmounts the volumes of this node's pods.
pub(crate) struct VolumeManager {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    /// The registered CSI drivers.
    pub drivers: csi::Drivers,
    /// The DRA manager. It is needed because a pod's ResourceClaims are unprepared when the pod's volumes are removed.
    pub dra: Arc<DraManager>,
}

/// Returns a volume's host path. For PVC volumes, use [`claim::resolved`] instead.
pub(crate) fn host_path(directory: &PodDirectory, volume: &Volume) -> PathBuf {
    if let Some(source) = &volume.host_path {
        return PathBuf::from(translate_host_path(directory, source).path);
    }
    if volume.csi.is_some() {
        return remote::csi_mount_path(directory, &volume.name);
    }
    if volume.nfs.is_some() {
        return remote::nfs_mount_path(directory, &volume.name);
    }
    let plugin = plugin_name(volume).replace('/', "~");
    directory.volumes().join(plugin).join(&volume.name)
}

/// Returns true if the volume is read-only regardless of the container's mount settings.
pub(crate) fn is_read_only(volume: &Volume) -> bool {
    let csi_read_only = volume.csi.as_ref().and_then(|source| source.read_only);
    let nfs_read_only = volume.nfs.as_ref().and_then(|source| source.read_only);
    let iscsi_read_only = volume.iscsi.as_ref().and_then(|source| source.read_only);
    // A volume whose content comes from the API server is read-only for containers, because only the node agent may
    // write to it.
    payload::is_api_volume(volume)
        || [csi_read_only, nfs_read_only, iscsi_read_only].contains(&Some(true))
}

/// Returns the pod's `fsGroup`.
fn fs_group(pod: &Pod) -> Option<u32> {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.security_context.as_ref())
        .and_then(|context| context.fs_group)
        .and_then(|group| u32::try_from(group).ok())
}

/// Sets up the selected volumes of a pod. Returns one error message per failed volume.
pub(crate) async fn prepare(
    manager: &VolumeManager,
    directory: &PodDirectory,
    sources: &Sources<'_>,
    selected: &[&Volume],
) -> Result<(), Vec<String>> {
    // Set up the volumes concurrently, because some of them may have to wait until they are attached to the node.
    // Host paths keep their order, because a `FileOrCreate` can need the directory of an earlier volume.
    let host_path_queue = &tokio::sync::Mutex::new(());
    let all = selected.iter().map(|volume| async move {
        let _guard = match volume.host_path {
            Some(_) => Some(host_path_queue.lock().await),
            None => None,
        };
        set_up(manager, directory, sources, volume).await
    });
    let results = join_all(all).await;
    let problems: Vec<String> = selected
        .iter()
        .zip(results)
        .filter_map(|(volume, result)| Some(result.err()?.event_message(volume)))
        .collect();
    if problems.is_empty() {
        Ok(())
    } else {
        Err(problems)
    }
}

async fn set_up(
    manager: &VolumeManager,
    directory: &PodDirectory,
    sources: &Sources<'_>,
    volume: &Volume,
) -> Result<(), SetUpError> {
    let pod = sources.pod;
    let name = &volume.name;
    let start = std::time::Instant::now();
    let result = match Remote::of_pod(pod, volume) {
        Some(remote) => {
            let mounted = remote::mount(manager, directory, pod, name, remote).await;
            mounted.map(drop).map_err(SetUpError::Remote)
        }
        None if claim::is_claim(volume) => claim::prepare(manager, directory, pod, volume)
            .await
            .map_err(SetUpError::Claim),
        // An image volume is pulled together with the image of the first container that mounts it.
        None if volume.image.is_some() => Ok(()),
        None => set_up_local(directory, volume, sources).await,
    };
    metrics::record_mount(plugin_name(volume), start, result.is_ok());
    result
}

/// Updates the ConfigMap, Secret, downward API and projected volumes.
pub(crate) async fn refresh(
    directory: &PodDirectory,
    sources: &Sources<'_>,
) -> Result<(), Vec<String>> {
    let mut problems = Vec::new();
    for volume in usage::used(sources.pod).filter(|volume| payload::is_api_volume(volume)) {
        if let Err(cause) = set_up_local(directory, volume, sources).await {
            problems.push(cause.event_message(volume));
        }
    }
    if problems.is_empty() {
        Ok(())
    } else {
        Err(problems)
    }
}

/// Defers the updates of a pod's ConfigMap, Secret, downward API and projected volumes while the returned file is open.
///
/// An update deletes the previous files. A container that is starting with one of them as its `subPath` could then not
/// mount it.
pub(crate) async fn defer_updates(directory: &PodDirectory) -> Option<std::fs::File> {
    let all_volumes = std::fs::File::open(directory.volumes()).ok()?;
    let locked =
        tokio::task::spawn_blocking(move || all_volumes.lock_shared().map(|()| all_volumes));
    locked.await.ok()?.ok()
}

pub(crate) fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
}

async fn set_up_local(
    directory: &PodDirectory,
    volume: &Volume,
    sources: &Sources<'_>,
) -> Result<(), SetUpError> {
    let path = host_path(directory, volume);
    if let Some(source) = &volume.host_path {
        // The path can be on a network file system that hangs.
        let source = translate_host_path(directory, source);
        return blocking(move || Ok(check_host_path(&source)))
            .await?
            .map_err(SetUpError::HostPath);
    }

    if payload::is_api_volume(volume) {
        let files = payload::payload(volume, sources).await?;
        let secret = payload::is_secret(volume);
        let group = fs_group(sources.pod);
        let all_volumes = directory.volumes();
        return blocking(move || {
            std::fs::create_dir_all(&path)?;
            let updating = std::fs::File::open(all_volumes)?;
            updating.lock()?;
            if secret {
                mount_tmpfs(&path, None)?;
            }
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o777))?;
            atomic::write(&path, &files, group).map(|_| ())
        })
        .await
        .map_err(SetUpError::Io);
    }

    match &volume.empty_dir {
        Some(source) => {
            let node_memory_bytes = sources.downward_values.node_memory_bytes;
            set_up_empty_dir(sources.pod, source, path, node_memory_bytes).await
        }
        None => Err(SetUpError::UnsupportedType),
    }
}

/// Returns the size of an emptyDir in memory: the smallest of its `sizeLimit`, the pod's memory limit and the node's
/// allocatable memory.
fn tmpfs_bytes(pod: &Pod, size_limit: Option<Quantity>, node_memory_bytes: i128) -> Option<u64> {
    let pod_limit = pod
        .spec
        .as_ref()
        .and_then(|spec| resources::pod_limit(spec, "memory"));
    let smallest = size_limit
        .into_iter()
        .chain(pod_limit)
        .map(|limit| limit.value())
        .chain([node_memory_bytes])
        .filter(|bytes| *bytes > 0)
        .min()?;
    u64::try_from(smallest).ok()
}

async fn set_up_empty_dir(
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    path: PathBuf,
    node_memory_bytes: i128,
) -> Result<(), SetUpError> {
    let memory = match source.medium.as_deref().unwrap_or_default() {
        "" => false,
        "Memory" => true,
        medium if medium.starts_with("HugePages") => {
            let options = format!("mode=0777,pagesize={}", huge_pages::page_size(pod, medium)?);
            return blocking(move || {
                std::fs::create_dir_all(&path)?;
                mount_once(&path, "hugetlbfs", &options)
            })
            .await
            .map_err(SetUpError::Io);
        }
        other => return Err(SetUpError::UnsupportedMedium(other.to_owned())),
    };
    let size_limit = source
        .size_limit
        .as_ref()
        .map(|quantity| Quantity::parse(&quantity.0))
        .transpose()?;
    let limit = tmpfs_bytes(pod, size_limit, node_memory_bytes);
    let group = fs_group(pod);
    blocking(move || {
        std::fs::create_dir_all(&path)?;
        if memory {
            mount_tmpfs(&path, limit)?;
        }
        // Keep the sticky bit that a tmpfs has by default.
        let mut mode = if memory { 0o1777 } else { 0o777 };
        if let Some(group) = group {
            chown(&path, None, Some(group))?;
            mode |= 0o2000;
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode))
    })
    .await
    .map_err(SetUpError::Io)
}

/// Replaces the volumes in memory that were unmounted while no agent was running, so that nothing meant for memory is
/// written to disk. Returns one message for each.
pub(crate) async fn replace_unmounted(
    directory: &PodDirectory,
    pod: &Pod,
    node_memory_bytes: i128,
) -> Vec<String> {
    let mut messages = Vec::new();
    for volume in usage::used(pod) {
        let empty_dir = volume.empty_dir.as_ref();
        let in_memory = empty_dir.filter(|source| {
            source
                .medium
                .as_ref()
                .is_some_and(|medium| !medium.is_empty())
        });
        let path = host_path(directory, volume);
        if !(in_memory.is_some() || payload::is_secret(volume))
            || is_mount_point(&path).unwrap_or(true)
        {
            continue;
        }

        // The next refresh mounts a Secret.
        if let Some(source) = in_memory
            && let Err(cause) = set_up_empty_dir(pod, source, path, node_memory_bytes).await
        {
            messages.push(cause.event_message(volume));
        }
        messages.push(format!(
            "Volume {:?} was unmounted while the node agent was not running. Running containers keep its old content without \
             updates, and restarted containers get a new volume.",
            volume.name
        ));
    }
    messages
}

/// Returns true if one of the pod's remote and disk volumes is not mounted.
pub(crate) fn has_missing_mounts(directory: &PodDirectory, pod: &Pod) -> bool {
    let entries = remote::Entry::all(directory).into_iter();
    let remote_paths = entries.map(|(_, entry)| entry.record.remote.target_path(directory));
    let disk_paths = volumes(pod)
        .filter_map(|volume| claim::resolved(directory, &volume.name))
        .filter_map(|resolved| resolved.local_mount.is_some().then_some(resolved.path));
    remote_paths.chain(disk_paths).any(|path| is_missing(&path))
}

/// Returns true if nothing is mounted at a volume's path. That is normal for a CSI driver that only writes files, but
/// publishing its volume again is harmless.
fn is_missing(path: &Path) -> bool {
    is_mounted(path).is_ok_and(|is_mounted| !is_mounted)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

/// Mounts a tmpfs at the path, unless the path is already a mount point.
fn mount_tmpfs(path: &Path, limit_bytes: Option<u64>) -> io::Result<()> {
    let options = match limit_bytes {
        Some(bytes) => format!("size={bytes},mode=0777"),
        None => "mode=0777".to_owned(),
    };
    mount_once(path, "tmpfs", &options)
}

fn mount_once(path: &Path, kind: &str, options: &str) -> io::Result<()> {
    if is_mount_point(path)? {
        return Ok(());
    }
    mount(
        Some(kind),
        path,
        Some(kind),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some(options),
    )
    .map_err(io::Error::from)
}

fn is_mount_point(path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let here = std::fs::metadata(path)?;
    let parent = std::fs::metadata(path.parent().unwrap_or(path))?;
    Ok(here.dev() != parent.dev())
}

/// Returns true if anything is mounted at or below a path. Reads only the mount table and never accesses the path,
/// because the access would block on a network file system whose server is down.
fn is_mounted(path: &Path) -> io::Result<bool> {
    let mut mounts = trireme_container::mount_points()?.into_iter();
    Ok(mounts.any(|mount| mount.path.starts_with(path)))
}

/// Removes a terminated pod's volumes and releases its ResourceClaims, retrying until the drivers succeed.
pub(crate) async fn tear_down(
    manager: &VolumeManager,
    pod: Option<&Pod>,
    directory: &PodDirectory,
) {
    let mut last_error = String::new();
    let mut backoff = Backoff::new(INITIAL_REMOVE_BACKOFF, MAX_REMOVE_BACKOFF);
    loop {
        // Attempt to release both the DRA claims and the CSI volumes before checking for errors. A failing DRA driver
        // then does not block the release of CSI volumes, and vice versa.
        let Err(failure) = try_tear_down(manager, directory).await else {
            return;
        };
        let error = failure.to_string();
        let uid = directory.uid();
        tracing::warn!(uid, error, "failed to remove a pod's volumes; retrying");
        if let Some(pod) = pod
            && last_error != error
        {
            let record = EventRecord::warning(failure.event_reason(), error.clone(), None);
            manager.context.events.pod(pod, record);
        }
        last_error = error;
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Makes one attempt to release a pod's ResourceClaims and volumes.
async fn try_tear_down(
    manager: &VolumeManager,
    directory: &PodDirectory,
) -> Result<(), TearDownError> {
    // A failing DRA driver must not keep the remote volumes mounted.
    let unprepared = dra::release(&manager.dra, directory).await;
    let unmounted = remote::release(manager, directory).await;
    unprepared?;
    unmounted?;

    let directory = directory.clone();
    blocking(move || remove(&directory)).await?;
    Ok(())
}

/// Deletes a pod's volume directories on this node. Fails while the pod still has remote mounts or prepared
/// ResourceClaims. The data of hostPath and PersistentVolumeClaim volumes is kept.
pub(crate) fn remove(directory: &PodDirectory) -> io::Result<()> {
    if !remote::Entry::all(directory).is_empty() || dra::has_claims(directory) {
        return Err(io::Error::other(
            "the pod still has remote volumes or prepared ResourceClaims",
        ));
    }
    for record_dir in [
        directory.claims(),
        directory.mounts(),
        directory.exclusive_claims(),
    ] {
        remove_tree(&record_dir)?;
    }
    let root = directory.volumes();
    // Unmount first, so that no file is deleted through a mount.
    let mounts = trireme_container::mount_points()?;
    for mount in mounts
        .iter()
        .rev()
        .filter(|mount| mount.path.starts_with(&root))
    {
        // Ignore errors. The path may already be unmounted, and the check below finds any mount that remains.
        let _ = umount2(&mount.path, MntFlags::MNT_DETACH);
    }
    if is_mounted(&root)? {
        return Err(io::Error::other(
            "the pod's volume directory still contains a mount",
        ));
    }
    remove_tree(&root)
}

fn remove_tree(root: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(root) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the name of the kubelet's plugin for a volume. All claims share one name, whatever backs them.
pub(crate) fn plugin_name(volume: &Volume) -> &'static str {
    let plugins = [
        (volume.config_map.is_some(), "kubernetes.io/configmap"),
        (volume.secret.is_some(), "kubernetes.io/secret"),
        (volume.downward_api.is_some(), "kubernetes.io/downward-api"),
        (volume.projected.is_some(), "kubernetes.io/projected"),
        (volume.host_path.is_some(), "kubernetes.io/host-path"),
        (volume.csi.is_some(), "kubernetes.io/csi"),
        (volume.nfs.is_some(), "kubernetes.io/nfs"),
        (volume.iscsi.is_some(), "kubernetes.io/iscsi"),
        (claim::is_claim(volume), "persistentvolumeclaim"),
    ];
    plugins
        .into_iter()
        .find(|(applies, _)| *applies)
        .map_or("kubernetes.io/empty-dir", |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_empty_dir_gets_the_smallest_limit() {
        let spec =
            serde_json::json!({"resources": {"limits": {"memory": "200"}}, "containers": []});
        let limited: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
        let size_limit = |text: &str| Quantity::parse(text).ok();
        assert_eq!(tmpfs_bytes(&Pod::default(), None, 900), Some(900));
        assert_eq!(tmpfs_bytes(&limited, size_limit("0"), 900), Some(200));
        assert_eq!(tmpfs_bytes(&limited, size_limit("300"), 900), Some(200));
        assert_eq!(tmpfs_bytes(&limited, size_limit("100"), 900), Some(100));
    }
}
