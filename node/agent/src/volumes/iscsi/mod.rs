//! iSCSI volumes. The pods of a node that use one LUN share its block device, and each mounts it separately.

mod session;

use super::local_mount::LocalMount;
use super::ownership::FsGroup;
use super::{annotations, blocking, is_mounted};
use k8s_openapi::api::core::v1::{
    ISCSIPersistentVolumeSource, ISCSIVolumeSource, PersistentVolume, Pod, SecretReference,
};
use nix::mount::umount;
use serde::{Deserialize, Serialize};
use session::{SessionError, Target};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::Ipv6Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const DEFAULT_PORT: u16 = 3260;
/// The keys of a CHAP Secret, which are also the names of open-iscsi's settings. The first two are required.
const CHAP_KEYS: [&str; 4] = [
    "node.session.auth.username",
    "node.session.auth.password",
    "node.session.auth.username_in",
    "node.session.auth.password_in",
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum IscsiError {
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("the CHAP Secret has no key {0}")]
    MissingKey(&'static str),
    #[error("the value of {0} in the CHAP Secret contains a line break")]
    LineBreak(&'static str),
    #[error("another pod on this node has mounted the volume read-only")]
    MountedReadOnly,
    #[error("{} is still in use on this node, so the node stays connected to it", .0.display())]
    DeviceInUse(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A LUN, and how a pod uses it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Disk {
    /// The PersistentVolume's name, or the volume name for an inline volume.
    pub name: String,
    pub is_persistent: bool,
    pub block: bool,
    target: Target,
    lun: i32,
    chap_secret: Option<SecretReference>,
    fs_type: Option<String>,
    options: Vec<String>,
    read_only: bool,
}

impl Disk {
    pub fn inline(pod: &Pod, name: &str, source: &ISCSIVolumeSource) -> Disk {
        let source = source.clone();
        let secret_ref = source.secret_ref.map(|secret| SecretReference {
            name: Some(secret.name),
            namespace: pod.metadata.namespace.clone(),
        });
        let source = ISCSIPersistentVolumeSource {
            chap_auth_discovery: source.chap_auth_discovery,
            chap_auth_session: source.chap_auth_session,
            fs_type: source.fs_type,
            initiator_name: source.initiator_name,
            iqn: source.iqn,
            iscsi_interface: source.iscsi_interface,
            lun: source.lun,
            portals: source.portals,
            read_only: source.read_only,
            secret_ref,
            target_portal: source.target_portal,
        };
        Disk::new(name, source)
    }

    /// Returns the LUN of a PersistentVolume, or `None` if the volume has another type.
    pub fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Disk> {
        let spec = volume.spec.as_ref()?;
        let mut disk = Disk::new(volume.metadata.name.as_deref()?, spec.iscsi.clone()?);
        disk.is_persistent = true;
        disk.block = spec.volume_mode.as_deref() == Some("Block");
        disk.options = annotations::mount_options(volume);
        disk.read_only |= read_only;
        if let Some(secret) = &mut disk.chap_secret
            && secret.namespace.as_deref().is_none_or(str::is_empty)
        {
            secret.namespace = spec.claim_ref.as_ref()?.namespace.clone();
        }
        Some(disk)
    }

    fn new(name: &str, source: ISCSIPersistentVolumeSource) -> Disk {
        let non_empty = |value: Option<String>| value.filter(|value| !value.is_empty());
        let portals = [source.target_portal]
            .into_iter()
            .chain(source.portals.into_iter().flatten());
        Disk {
            name: name.to_owned(),
            is_persistent: false,
            block: false,
            target: Target {
                iqn: source.iqn,
                portals: portals.map(with_port).collect(),
                interface: non_empty(source.iscsi_interface).unwrap_or("default".to_owned()),
                initiator: non_empty(source.initiator_name),
            },
            lun: source.lun,
            chap_secret: source
                .secret_ref
                .filter(|_| source.chap_auth_session == Some(true)),
            fs_type: non_empty(source.fs_type),
            options: Vec::new(),
            read_only: source.read_only == Some(true),
        }
    }

    pub fn iqn(&self) -> &str {
        &self.target.iqn
    }

    /// Returns the Secret that a login needs, or `None` if the node is logged in.
    pub fn required_secret(&self) -> Option<&SecretReference> {
        self.chap_secret
            .as_ref()
            .filter(|_| self.target.session().is_none())
    }

    pub fn shares_session_with(&self, other: &Disk) -> bool {
        self.target.shares_session_with(&other.target)
    }

    /// Returns true if the volume's `readOnly` field, the pod or a mount option forbids writing.
    pub fn is_read_only(&self) -> bool {
        self.read_only || self.file_system(Path::new("")).is_read_only()
    }

    fn file_system(&self, device: &Path) -> LocalMount {
        LocalMount {
            path: device.to_owned(),
            fs_type: self.fs_type.clone(),
            options: self.options.clone(),
        }
    }
}

/// Returns a portal as `HOST:PORT`.
fn with_port(portal: String) -> String {
    if portal.parse::<Ipv6Addr>().is_ok() {
        format!("[{portal}]:{DEFAULT_PORT}")
    } else if portal.ends_with(']') || !portal.contains(':') {
        format!("{portal}:{DEFAULT_PORT}")
    } else {
        portal
    }
}

/// Returns the settings for CHAP in a session, given the content of a Secret.
fn chap_settings(
    mut secret: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, IscsiError> {
    secret.retain(|key, _| CHAP_KEYS.contains(&key.as_str()));
    for (index, key) in CHAP_KEYS.into_iter().enumerate() {
        match secret.get(key) {
            None if index < 2 => return Err(IscsiError::MissingKey(key)),
            // A record has one setting in each line.
            Some(value) if value.contains(['\n', '\r']) => return Err(IscsiError::LineBreak(key)),
            _ => {}
        }
    }
    secret.insert("node.session.auth.authmethod".to_owned(), "CHAP".to_owned());
    Ok(secret)
}

/// Mounts a LUN, or its device, at `path`. `secret` is the content of [`Disk::required_secret`], and `mounted` has the
/// volumes that other pods have mounted through the same session.
pub(super) async fn mount(
    disk: &Disk,
    path: &Path,
    secret: BTreeMap<String, String>,
    group: Option<FsGroup>,
    mounted: &[Disk],
) -> Result<(), IscsiError> {
    let session = match disk.target.session() {
        Some(session) => session,
        None if disk.chap_secret.is_some() => disk.target.log_in(&chap_settings(secret)?).await?,
        None => disk.target.log_in(&BTreeMap::new()).await?,
    };
    let device = session.scan(disk.lun).await?;

    let mount_point = path.to_owned();
    if disk.block {
        return Ok(blocking(move || bind_device(device, &mount_point)).await?);
    }
    let is_shared = mounted.iter().any(|other| other.lun == disk.lun);
    let file_system = disk.file_system(&device);
    let read_only = disk.is_read_only();
    blocking(move || mount_file_system(file_system, &mount_point, read_only, is_shared)).await?;
    if !read_only {
        prepare_for_writing(path.to_owned(), group, is_shared).await?;
    }
    Ok(())
}

fn bind_device(device: PathBuf, path: &Path) -> io::Result<()> {
    if is_mounted(path)? {
        return Ok(());
    }
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    File::create(path)?;
    let none = None::<&str>;
    let flags = nix::mount::MsFlags::MS_BIND;
    Ok(nix::mount::mount(Some(&device), path, none, flags, none)?)
}

/// Mounts a LUN's file system. `is_shared` is true if another pod has mounted it.
fn mount_file_system(
    file_system: LocalMount,
    path: &Path,
    read_only: bool,
    is_shared: bool,
) -> io::Result<()> {
    if !read_only {
        file_system.format_if_blank()?;
        return file_system.mount(path);
    }

    let mut protected = file_system.clone();
    protected.options.push("ro".to_owned());
    match protected.mount(path) {
        // The kernel cannot mount a file system read-only while it is also mounted for writing. The containers still get a
        // read-only mount.
        Err(_) if is_shared => {
            let mut writable = file_system;
            writable.options.push("rw".to_owned());
            writable.mount(path)
        }
        result => result,
    }
}

/// Checks that a mounted file system is writable, and applies the pod's `fsGroup`.
async fn prepare_for_writing(
    path: PathBuf,
    group: Option<FsGroup>,
    is_shared: bool,
) -> Result<(), IscsiError> {
    // mount(8) falls back to a read-only mount.
    let flags = rustix::fs::statvfs(&path).map_err(io::Error::from)?.f_flag;
    if is_shared && flags.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        blocking(move || Ok(umount(&path)?)).await?;
        return Err(IscsiError::MountedReadOnly);
    }
    if let Some(group) = group {
        blocking(move || group.apply(&path)).await?;
    }
    Ok(())
}

/// Unmounts a pod's volume. `others` has the volumes of other pods that use the same session. The last pod of a LUN
/// removes the device, and the last pod of a target ends the session, unless the host has opened it.
pub(super) async fn unmount(disk: &Disk, path: &Path, others: &[Disk]) -> Result<(), IscsiError> {
    let mounted_path = path.to_owned();
    blocking(move || {
        while is_mounted(&mounted_path)? {
            umount(&mounted_path)?;
        }
        Ok(())
    })
    .await?;
    // Removing the mount point also removes the copies of the mount in other mount namespaces.
    let _ = fs::remove_dir(path).or_else(|_| fs::remove_file(path));

    if others.iter().all(|other| other.lun != disk.lun)
        && let Some(session) = disk.target.own_session().await?
    {
        if let Some(device) = session.device(disk.lun) {
            require_unused(device).await?;
        }
        session.remove_device(disk.lun).await?;
    }
    if others.is_empty() {
        disk.target.log_out().await?;
    }
    Ok(())
}

/// Fails if a device is mounted anywhere or held by another device. Removing it would then lose writes.
async fn require_unused(device: PathBuf) -> Result<(), IscsiError> {
    let mut options = File::options();
    options.read(true).custom_flags(nix::libc::O_EXCL);
    let path = device.clone();
    match blocking(move || options.open(path)).await {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            Err(IscsiError::DeviceInUse(device))
        }
        // Any other error means that the target is gone.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portals_get_the_default_port() {
        for (portal, expected) in [
            ("nas", "nas:3260"),
            ("192.0.2.1:860", "192.0.2.1:860"),
            ("fd00::1", "[fd00::1]:3260"),
            ("[fd00::1]", "[fd00::1]:3260"),
            ("[fd00::1]:860", "[fd00::1]:860"),
        ] {
            assert_eq!(with_port(portal.to_owned()), expected);
        }
    }

    #[test]
    fn a_secret_sets_nothing_but_credentials() {
        let settings = |password: &str| {
            let secret = [
                (CHAP_KEYS[0], "user"),
                (CHAP_KEYS[1], password),
                ("node.startup", "automatic"),
            ];
            let secret = secret.map(|(key, value)| (key.to_owned(), value.to_owned()));
            chap_settings(secret.into())
        };
        assert!(!settings("secret").unwrap().contains_key("node.startup"));
        assert!(matches!(
            settings("secret\n"),
            Err(IscsiError::LineBreak(_))
        ));
        assert!(matches!(
            chap_settings(BTreeMap::new()),
            Err(IscsiError::MissingKey(_))
        ));
    }
}
