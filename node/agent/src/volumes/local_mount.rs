//! `local` volumes in Filesystem mode that need a mount of their own: a block device, or a directory with mount options.
//! As with the kubelet, a blank device is formatted.

use super::is_mounted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use trireme_sync::lock;

/// The exit code of `blkid` if it finds no signature, and also if it cannot read the device.
const NO_SIGNATURE: i32 = 2;
/// The start of a device, which holds the signatures of the common file systems.
const SIGNATURE_BYTES: u64 = 1 << 20;

/// The devices that are being probed or formatted. Two pods can use one claim.
static BUSY: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The mount of a block device's file system, or the bind mount of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalMount {
    pub path: PathBuf,
    pub fs_type: Option<String>,
    pub options: Vec<String>,
}

impl LocalMount {
    /// Returns the bind mount of a directory. It is a slave mount, so that unmounts below the pod's directory do not
    /// propagate to the volume's own directory.
    pub(super) fn bind(path: PathBuf, mut options: Vec<String>) -> LocalMount {
        options.extend(["bind", "slave"].map(str::to_owned));
        LocalMount {
            path,
            fs_type: Some("none".to_owned()),
            options,
        }
    }

    fn is_bind(&self) -> bool {
        self.options.iter().any(|option| option == "bind")
    }

    /// Returns true if the mount options make the volume read-only. As in mount(8), the last one wins.
    pub(super) fn is_read_only(&self) -> bool {
        let mut options = self.options.iter().flat_map(|list| list.split(','));
        options.rfind(|option| matches!(*option, "ro" | "rw")) == Some("ro")
    }

    /// Creates a file system if the device has no signature of any kind, such as a partition table.
    pub(super) fn format_if_blank(&self) -> io::Result<()> {
        if self.is_bind() {
            return Ok(());
        }
        let device = self.path.canonicalize()?;
        if !lock(&BUSY).insert(device.clone()) {
            return Err(io::Error::other(
                "the device is being prepared for another pod",
            ));
        }
        let result = self.probe_and_format(&device);
        lock(&BUSY).remove(&device);
        result
    }

    fn probe_and_format(&self, device: &Path) -> io::Result<()> {
        io::copy(
            &mut File::open(device)?.take(SIGNATURE_BYTES),
            &mut io::sink(),
        )?;
        let probed = output(Command::new("blkid").arg("-p").arg(device))?;
        if probed.status.code() != Some(NO_SIGNATURE) || !probed.stderr.is_empty() {
            return Ok(());
        }
        let fs_type = self.fs_type.as_deref().unwrap_or("ext4");
        if !fs_type
            .chars()
            .all(|character| character.is_ascii_alphanumeric())
        {
            return Err(io::Error::other(format!("invalid fsType {fs_type:?}")));
        }
        tracing::info!(device = %device.display(), fs_type, "formatting a blank volume");
        run(Command::new(format!("mkfs.{fs_type}")).arg(device))
    }

    pub(super) fn mount(&self, target: &Path) -> io::Result<()> {
        if is_mounted(target)? {
            return Ok(());
        }
        std::fs::create_dir_all(target)?;
        let mut command = Command::new("mount");
        command
            .args(["-t", self.fs_type.as_deref().unwrap_or("auto")])
            .args(
                self.options
                    .iter()
                    .flat_map(|option| ["-o", option.as_str()]),
            );
        run(command.arg("--").arg(&self.path).arg(target))
    }

    /// Grows the file system that is mounted at `target` to the size of the device.
    pub(super) fn grow(&self, target: &Path) -> io::Result<()> {
        if self.is_bind() {
            return Ok(());
        }
        let probed = output(
            Command::new("blkid")
                .args(["-p", "-s", "TYPE", "-o", "value"])
                .arg(&self.path),
        )?;
        match String::from_utf8_lossy(&probed.stdout).trim() {
            "ext3" | "ext4" => run(Command::new("resize2fs").arg(&self.path)),
            "xfs" => run(Command::new("xfs_growfs").arg("-d").arg(target)),
            "btrfs" => run(Command::new("btrfs")
                .args(["filesystem", "resize", "max"])
                .arg(target)),
            other => Err(io::Error::other(format!(
                "cannot resize a file system of type {other:?}"
            ))),
        }
    }
}

fn output(command: &mut Command) -> io::Result<Output> {
    command
        .output()
        .map_err(|error| io::Error::other(format!("failed to run {command:?}: {error}")))
}

fn run(command: &mut Command) -> io::Result<()> {
    let result = output(command)?;
    let stderr = String::from_utf8_lossy(&result.stderr);
    match result.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "{command:?} failed: {}",
            stderr.trim()
        ))),
    }
}
