//! PersistentVolumeClaim volumes. A claim is resolved once, during pod setup, and checkpointed with the pod, so that
//! deleting the claim does not affect a pod that already uses it.

use super::host_paths::{check_host_path, translate_host_path};
use super::local_mount::LocalMount;
use super::local_path::{self, Records};
use super::ownership::FsGroup;
use super::remote::{self, Entry, Remote, RemoteError};
use super::{annotations, block, exclusive};
use super::{blocking, is_mounted};
use crate::host::checkpoint::{self, PodDirectory};
use crate::volumes::VolumeManager;
use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod, Volume,
};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use trireme_model::kinds;
use trireme_model::typed::Typed;
use trireme_model::volumes::{LOCAL_PATH, NODE_LABEL, PROVISIONED_BY, claim_of};
use trireme_node_lifecycle::EventRecord;

/// The reason that the volume of a PersistentVolumeClaim could not be set up.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("failed to fetch PVC {namespace}/{name} from API server: {cause}")]
    FetchClaim {
        namespace: String,
        name: String,
        cause: trireme_client::Error,
    },
    #[error("failed to fetch PV {name:?} from API server: {cause}")]
    FetchVolume {
        name: String,
        cause: trireme_client::Error,
    },
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("PVC is being deleted")]
    ClaimDeleted,
    #[error("PVC was not created for the pod (pod is not owner)")]
    NotOwner,
    #[error("PVC has non-bound phase ({phase:?}) or empty pvc.Spec.VolumeName ({volume:?})")]
    NotBound { phase: String, volume: String },
    #[error("the PersistentVolume has no spec")]
    NoSpec,
    #[error("the volume is bound to another claim")]
    BoundToOtherClaim,
    #[error("the volume is being deleted")]
    VolumeDeleted,
    #[error("the volume's directory is on another node, {0:?}")]
    OnOtherNode(String),
    #[error("only local, CSI and iSCSI volumes support volumeMode Block")]
    UnsupportedBlockMode,
    #[error("Mount options are not supported for volume type")]
    UnsupportedMountOptions,
    #[error("this node does not support the volume type")]
    UnsupportedType,
    #[error(transparent)]
    Usage(#[from] block::VolumeUsageError),
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error(transparent)]
    Provision(#[from] local_path::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The location of a claim's volume on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResolvedVolume {
    pub path: PathBuf,
    pub read_only: bool,
    /// True for a raw block device.
    #[serde(default)]
    pub block: bool,
    /// True if the volume's files must be given the pod's SELinux label.
    #[serde(default)]
    pub takes_labels: bool,
    /// The name of the PersistentVolume, if it is a local directory.
    #[serde(default)]
    pub local_volume: Option<String>,
    /// The block device or directory that is mounted at `path`.
    #[serde(default, rename = "device")]
    pub local_mount: Option<LocalMount>,
    /// True for a local directory or raw device that the node has not provisioned.
    #[serde(default)]
    pub is_static: bool,
    /// The supplemental group that the volume gives to the pod's containers.
    #[serde(default)]
    pub group: Option<u32>,
}

impl ResolvedVolume {
    /// Bind-mounts a local volume at the kubelet's path, where backup agents look for it.
    fn expose(&self, directory: &PodDirectory) -> io::Result<()> {
        let Some(name) = self
            .local_volume
            .as_ref()
            .filter(|_| self.local_mount.is_none() && self.path.is_dir())
        else {
            return Ok(());
        };
        let target = local_mount_path(directory, name);
        let none = None::<&str>;
        if !is_mounted(&target)? {
            std::fs::create_dir_all(&target)?;
            mount(Some(&self.path), &target, none, MsFlags::MS_BIND, none)?;
        }
        // Unmounts below the pod's directory must not propagate to the volume's own directory.
        Ok(mount(none, &target, none, MsFlags::MS_SLAVE, none)?)
    }
}

fn local_mount_path(directory: &PodDirectory, volume: &str) -> PathBuf {
    directory
        .volumes()
        .join("kubernetes.io~local-volume")
        .join(volume)
}

fn record(directory: &PodDirectory, volume: &str) -> PathBuf {
    directory.claims().join(format!("{volume}.json"))
}

pub(crate) fn is_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

/// Returns the location of a pod's PersistentVolumeClaim volume on this node, as checkpointed during pod setup. Returns
/// `None` if the volume has not been set up.
pub(crate) fn resolved(directory: &PodDirectory, volume: &str) -> Option<ResolvedVolume> {
    checkpoint::read_json(&record(directory, volume))
}

/// Returns the supplemental groups that a pod gets from its PersistentVolumes.
pub(crate) fn supplemental_groups(directory: &PodDirectory, pod: &Pod) -> Vec<u32> {
    super::volumes(pod)
        .filter(|volume| is_claim(volume))
        .filter_map(|volume| resolved(directory, &volume.name)?.group)
        .collect()
}

/// Returns the host paths of all of a pod's claims.
pub(super) fn volume_paths(directory: &PodDirectory) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory.claims()).into_iter().flatten();
    let records = entries.flatten().map(|entry| entry.path());
    records
        .filter_map(|path| checkpoint::read_json::<ResolvedVolume>(&path))
        .map(|found| found.path)
        .collect()
}

/// Resolves a claim's volume and, where necessary, creates its directory or mounts it.
pub(super) async fn prepare(
    manager: &VolumeManager,
    directory: &PodDirectory,
    pod: &Pod,
    volume: &Volume,
) -> Result<(), ClaimError> {
    if let Some(found) = resolved(directory, &volume.name) {
        // The claim was already resolved. After a reboot, remount the volume from the checkpoint, regardless of the
        // current state of the PVC.
        return match Entry::read(directory, &volume.name) {
            Some(entry) => {
                let remote = entry.record.remote;
                let mounted = remote::mount(manager, directory, pod, &volume.name, remote).await;
                mounted.map(drop).map_err(ClaimError::Remote)
            }
            None => {
                let directory = directory.clone();
                blocking(move || {
                    if let Some(mount) = &found.local_mount {
                        return mount.mount(&found.path);
                    }
                    Source::Local(found.path.clone()).set_up()?;
                    found.expose(&directory)
                })
                .await
                .map_err(ClaimError::Io)
            }
        };
    }

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = claim_of(pod.metadata.name.as_deref().unwrap_or_default(), volume);
    let name = name.unwrap_or_default();
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let claim = manager.context.client.get(kind, namespace, &name).await;
    let claim = claim.map_err(|cause| ClaimError::FetchClaim {
        namespace: namespace.to_owned(),
        name: name.to_string(),
        cause,
    })?;
    let claim = PersistentVolumeClaim::read(claim)?;
    let bound = bound_volume(pod, volume, &claim)?;
    let kind = kinds::PERSISTENT_VOLUME;
    let persistent = manager.context.client.get(kind, "", bound).await;
    let persistent = persistent.map_err(|cause| ClaimError::FetchVolume {
        name: bound.to_owned(),
        cause,
    })?;
    let persistent = PersistentVolume::read(persistent)?;
    check(&persistent, &claim)?;

    let block = is_block(&persistent);
    block::check(pod, &volume.name, block)?;
    if exclusive::is_exclusive(&claim) {
        let directory = directory.clone();
        let uid = claim.metadata.uid.clone();
        blocking(move || exclusive::reserve(&directory, &uid.unwrap_or_default())).await?;
    }

    let own = volume.persistent_volume_claim.as_ref();
    let mut read_only = own.is_some_and(|own| own.read_only == Some(true));
    let mut local_mount = None;
    let mut is_static = false;
    let path = match Remote::of_claim(&persistent, read_only) {
        Some(remote) => {
            read_only |= matches!(&remote, Remote::Iscsi(disk) if disk.is_read_only());
            remote::mount(manager, directory, pod, &volume.name, remote).await?
        }
        None => {
            let source = source(&persistent, directory, &manager.context.config.name)?;
            let path = source.path().to_owned();
            if let Source::Provisioned(_) = source {
                provision(manager, pod, &claim, &persistent, &path).await?;
            }
            if let Source::Mount(mount, _) = &source {
                read_only |= mount.is_read_only();
                local_mount = Some(mount.clone());
            }
            is_static = matches!(source, Source::Local(_) | Source::Device(_));
            let group = FsGroup::of(pod);
            let directory = directory.clone();
            let name = bound.to_owned();
            let warning = blocking(move || match read_only {
                true => source.set_up().map(|()| None),
                false => source.set_up_for_writing(&directory, &name, group),
            });
            if let Some(warning) = warning.await? {
                manager.context.events.pod(pod, warning);
            }
            path
        }
    };

    let spec = persistent.spec.as_ref();
    let is_relabelable =
        spec.is_some_and(|spec| spec.csi.is_some() || spec.iscsi.is_some() || spec.local.is_some());
    let found = ResolvedVolume {
        path,
        read_only,
        local_mount,
        is_static,
        group: annotations::group(&persistent),
        block,
        takes_labels: is_relabelable && !read_only && !block,
        local_volume: spec
            .filter(|spec| spec.local.is_some() && !block)
            .map(|_| bound.to_owned()),
    };

    let record = record(directory, &volume.name);
    let directory = directory.clone();
    blocking(move || {
        std::fs::create_dir_all(record.parent().unwrap_or(Path::new("/")))?;
        let bytes = serde_json::to_vec(&found).map_err(io::Error::other)?;
        // Write the volume's resolved location to disk durably, because the pod's containers need it when they restart
        // after a power failure.
        trireme_atomic_file::replace(&record, &bytes)?;
        found.expose(&directory)
    })
    .await
    .map_err(ClaimError::Io)
}

/// Creates the directory of a new `local-path` volume. If the volume was used before and its directory is now missing,
/// the data is lost. In that case, the function records an event on the claim and fails.
async fn provision(
    manager: &VolumeManager,
    pod: &Pod,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    path: &Path,
) -> Result<(), ClaimError> {
    let records = Records::of(&manager.context.config.data);
    let pod = pod.clone();
    let volume = volume.clone();
    let path = path.to_owned();
    let ensured = tokio::task::spawn_blocking(move || records.ensure(&volume, &pod, &path)).await?;
    if let Err(error @ local_path::Error::Missing { .. }) = &ensured {
        let metadata = &claim.metadata;
        let claim = serde_json::json!({"metadata": {
            "namespace": metadata.namespace,
            "name": metadata.name,
            "uid": metadata.uid,
            "resourceVersion": metadata.resource_version,
        }});
        let event = EventRecord::warning("VolumeDirectoryMissing", error.to_string(), None);
        manager.context.events.claim(&claim, event);
    }
    ensured.map_err(ClaimError::Provision)
}

/// Returns the name of the PersistentVolume that the claim is bound to.
fn bound_volume<'a>(
    pod: &Pod,
    volume: &Volume,
    claim: &'a PersistentVolumeClaim,
) -> Result<&'a str, ClaimError> {
    let metadata = &claim.metadata;
    if metadata.deletion_timestamp.is_some() {
        return Err(ClaimError::ClaimDeleted);
    }
    let mut owners = metadata.owner_references.iter().flatten();
    if volume.ephemeral.is_some()
        && !owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
    {
        return Err(ClaimError::NotOwner);
    }
    let phase = claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let name = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_deref());
    let phase = phase.unwrap_or_default();
    let name = name.unwrap_or_default();
    if phase != "Bound" || name.is_empty() {
        return Err(ClaimError::NotBound {
            phase: phase.to_owned(),
            volume: name.to_owned(),
        });
    }
    Ok(name)
}

#[derive(Debug)]
enum Source {
    /// The directory of a `local-path` PersistentVolume, which this node creates on first use. See [`local_path`].
    Provisioned(PathBuf),
    /// An existing local directory.
    Local(PathBuf),
    /// A local block device.
    Device(PathBuf),
    /// A local block device with a file system, or a directory with mount options, and its mount point.
    Mount(LocalMount, PathBuf),
    Host(HostPathVolumeSource, PathBuf),
}

impl Source {
    fn path(&self) -> &Path {
        match self {
            Source::Provisioned(path)
            | Source::Local(path)
            | Source::Device(path)
            | Source::Mount(_, path)
            | Source::Host(_, path) => path,
        }
    }

    fn set_up(&self) -> io::Result<()> {
        match self {
            Source::Provisioned(path) | Source::Local(path) if !path.try_exists()? => {
                let message = format!("path {:?} does not exist", path.display().to_string());
                Err(io::Error::new(io::ErrorKind::NotFound, message))
            }
            Source::Provisioned(_) | Source::Local(_) => Ok(()),
            Source::Mount(mount, target) => mount.mount(target),
            Source::Device(path) => block::require_block_device(path),
            Source::Host(source, _) => check_host_path(source)
                .map_err(|error| io::Error::other(format!("hostPath type check failed: {error}"))),
        }
    }

    /// Sets up the PersistentVolume `name`, and applies the pod's `fsGroup`. If that could lock another pod out of the
    /// volume, returns a warning instead.
    fn set_up_for_writing(
        &self,
        directory: &PodDirectory,
        name: &str,
        group: Option<FsGroup>,
    ) -> io::Result<Option<EventRecord>> {
        // `fsGroup` does not apply to hostPath volumes, which belong to the host, or to block devices.
        let group = group.filter(|_| !matches!(self, Source::Host(..) | Source::Device(..)));
        // Check before mounting, so that two pods that start together cannot both defer to the other. A provisioned
        // directory is writable by every user, whatever its group.
        let keeps_group = group.is_some()
            && !matches!(self, Source::Provisioned(_))
            && is_mounted_by_other_pod(directory, name)?;
        if let Source::Mount(mount, _) = self {
            mount.format_if_blank()?;
        }
        self.set_up()?;

        let Some(group) = group else {
            return Ok(None);
        };
        let current = std::fs::metadata(self.path())?.gid();
        if keeps_group && current != group.id {
            let message = format!(
                "The requested fsGroup is {}, but the volume {name} has GID {current}. The volume may not be shareable.",
                group.id
            );
            return Ok(Some(EventRecord::warning(
                "AlreadyMountedVolume",
                message,
                None,
            )));
        }
        group.apply(self.path())?;
        Ok(None)
    }
}

fn is_mounted_by_other_pod(directory: &PodDirectory, volume: &str) -> io::Result<bool> {
    for uid in checkpoint::pod_uids(directory.data())? {
        let other = PodDirectory::new(directory.data(), &uid);
        let target = local_mount_path(&other, volume);
        if uid != directory.uid() && target.exists() && is_mounted(&target)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_block(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.as_ref();
    spec.is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
}

/// Checks that the volume is bound to this claim and that its volume mode is supported.
fn check(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), ClaimError> {
    let spec = volume.spec.as_ref().ok_or(ClaimError::NoSpec)?;
    let holder = spec
        .claim_ref
        .as_ref()
        .and_then(|claim_ref| claim_ref.uid.as_deref());
    if holder != claim.metadata.uid.as_deref() {
        return Err(ClaimError::BoundToOtherClaim);
    }
    if is_block(volume) && spec.csi.is_none() && spec.iscsi.is_none() && spec.local.is_none() {
        return Err(ClaimError::UnsupportedBlockMode);
    }
    Ok(())
}

/// Returns the source of a hostPath or local PersistentVolume.
fn source(
    volume: &PersistentVolume,
    directory: &PodDirectory,
    node: &str,
) -> Result<Source, ClaimError> {
    let metadata = &volume.metadata;
    let spec = volume.spec.as_ref().ok_or(ClaimError::NoSpec)?;
    let lookup = |map: &Option<BTreeMap<String, String>>, name: &str| {
        map.as_ref().and_then(|map| map.get(name)).cloned()
    };
    let is_provisioned =
        lookup(&metadata.annotations, PROVISIONED_BY).as_deref() == Some(LOCAL_PATH);
    let options = annotations::mount_options(volume);
    let mount_path = local_mount_path(directory, metadata.name.as_deref().unwrap_or_default());

    let local = spec.local.as_ref().filter(|_| !is_block(volume));
    if let Some(local) =
        local.filter(|local| block::require_block_device(Path::new(&local.path)).is_ok())
    {
        let mount = LocalMount {
            path: PathBuf::from(&local.path),
            fs_type: local.fs_type.clone().filter(|fs_type| !fs_type.is_empty()),
            options,
        };
        return Ok(Source::Mount(mount, mount_path));
    }

    if let Some(local) = local
        && !is_provisioned
        && !options.is_empty()
    {
        let bind = LocalMount::bind(PathBuf::from(&local.path), options);
        return Ok(Source::Mount(bind, mount_path));
    }

    // The remaining types take no mount options. They ignore the annotation, because existing volumes that have it must
    // stay mountable.
    let spec_options = spec.mount_options.as_deref().unwrap_or_default();
    if !spec_options.is_empty() {
        return Err(ClaimError::UnsupportedMountOptions);
    }
    if let Some(source) = &spec.host_path {
        let source = translate_host_path(directory, source);
        let path = PathBuf::from(&source.path);
        return Ok(Source::Host(source, path));
    }

    let Some(local) = &spec.local else {
        return Err(ClaimError::UnsupportedType);
    };
    let path = PathBuf::from(&local.path);
    if is_block(volume) {
        return Ok(Source::Device(path));
    }

    if !is_provisioned {
        return Ok(Source::Local(path));
    }
    if metadata.deletion_timestamp.is_some() {
        return Err(ClaimError::VolumeDeleted);
    }

    match lookup(&metadata.labels, NODE_LABEL) {
        Some(owner_node) if owner_node == node => Ok(Source::Provisioned(path)),
        owner_node => Err(ClaimError::OnOtherNode(owner_node.unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn claim() -> PersistentVolumeClaim {
        let claim = json!({"metadata": {"name": "data", "uid": "c"},
            "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        PersistentVolumeClaim::read(claim).unwrap()
    }

    fn volume(metadata: &Value, spec: &Value) -> PersistentVolume {
        let mut volume = json!({"metadata": metadata, "spec": {"claimRef": {"uid": "c"}}});
        for (field, value) in spec.as_object().unwrap() {
            volume["spec"][field] = value.clone();
        }
        PersistentVolume::read(volume).unwrap()
    }

    #[test]
    fn mounts_only_existing_directories_of_this_node() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("volumes/v");
        let spec = json!({"local": {"path": path}});
        let own = |node: &str| json!({"labels": {NODE_LABEL: node}, "annotations": {PROVISIONED_BY: LOCAL_PATH}});
        let pod = PodDirectory::new(root.path(), "u");
        let source = |metadata: &Value| source(&volume(metadata, &spec), &pod, "a");
        let error = source(&own("b")).unwrap_err().to_string();
        assert_eq!(error, "the volume's directory is on another node, \"b\"");
        let static_volume = source(&json!({})).unwrap();
        assert!(static_volume.set_up().is_err());
        let provisioned = source(&own("a")).unwrap();
        assert!(provisioned.set_up().is_err());
        std::fs::create_dir_all(&path).unwrap();
        std::fs::write(path.join("file"), "kept").unwrap();
        provisioned.set_up().unwrap();
        static_volume.set_up().unwrap();
        assert_eq!(std::fs::read_to_string(path.join("file")).unwrap(), "kept");
    }

    #[test]
    fn volume_without_mount_options_ignores_the_annotation_and_rejects_the_field() {
        let pod = PodDirectory::new(Path::new("/n"), "u");
        let metadata = json!({
            "labels": {NODE_LABEL: "a"},
            "annotations": {PROVISIONED_BY: LOCAL_PATH, "volume.beta.kubernetes.io/mount-options": "noexec"},
        });
        for mut spec in [
            json!({"hostPath": {"path": "/data"}}),
            json!({"local": {"path": "/data"}}),
            json!({"local": {"path": "/data"}, "volumeMode": "Block"}),
        ] {
            let annotated = source(&volume(&metadata, &spec), &pod, "a").unwrap();
            assert_eq!(annotated.path(), Path::new("/data"));

            spec["mountOptions"] = json!(["noexec"]);
            let result = source(&volume(&metadata, &spec), &pod, "a");
            assert!(matches!(result, Err(ClaimError::UnsupportedMountOptions)));
        }
    }

    #[test]
    fn only_bound_claim_mounts_volume() {
        let mut other = claim();
        other.metadata.uid = Some("d".to_owned());
        let spec = json!({"hostPath": {"path": "/data"}});
        let here = volume(&json!({}), &spec);
        check(&here, &claim()).unwrap();
        assert!(check(&here, &other).is_err());
        let block = json!({"hostPath": {"path": "/dev/sdb"}, "volumeMode": "Block"});
        assert!(check(&volume(&json!({}), &block), &claim()).is_err());
        let disk = volume(
            &json!({}),
            &json!({"local": {"path": "/dev/null"}, "volumeMode": "Block"}),
        );
        check(&disk, &claim()).unwrap();
        let source = source(&disk, &PodDirectory::new(Path::new("/n"), "u"), "a").unwrap();
        let error = source.set_up().unwrap_err().to_string();
        assert_eq!(error, "/dev/null: not a block device");
    }

    #[test]
    fn kubelet_dir_paths_map_to_data_dir() {
        let pod = PodDirectory::new(Path::new("/data/node-1"), "u");
        let of = |path: &str| {
            let volume = volume(&json!({}), &json!({"hostPath": {"path": path}}));
            source(&volume, &pod, "a").unwrap().path().to_owned()
        };
        assert_eq!(of("/data"), Path::new("/data"));
        assert_eq!(of("/var/lib/kubelet/x"), Path::new("/data/node-1/x"));
    }
}
