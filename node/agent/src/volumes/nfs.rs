//! NFS volumes, mounted with the `mount.nfs` helper.

use super::{blocking, is_mounted};
use nix::mount::{MntFlags, umount2};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const HELPER: &str = "mount.nfs";
/// Mount timeout. Without it, the kernel would wait minutes for an unresponsive NFS server. During that time, the pod
/// would report no error and could not be deleted.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// Unmount timeout. When the last mount of an NFS server is removed, the unmount call blocks until the kernel has
/// closed its session with that server. Closing the session takes minutes if the server is down. The mount itself
/// disappears immediately, so the agent stops waiting for the call after this timeout.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// A failure to mount an NFS export. `export` has the format `server:path`.
#[derive(Debug, thiserror::Error)]
pub(super) enum NfsError {
    #[error(transparent)]
    MountPoint(#[from] io::Error),
    #[error(
        "failed to mount {export}: {HELPER} is not installed on this node; install nfs-common or nfs-utils"
    )]
    HelperMissing { export: String },
    #[error("{HELPER} {export}: {cause}")]
    RunHelper { export: String, cause: io::Error },
    #[error("{HELPER} {export}: the server did not respond within {} s", MOUNT_TIMEOUT.as_secs())]
    Timeout { export: String },
    #[error("{HELPER} {export}: {stderr}")]
    HelperFailed { export: String, stderr: String },
    #[error("this node's kernel has no NFS client to mount {export}: {stderr}")]
    NoKernelClient { export: String, stderr: String },
}

/// An NFS export to mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Export {
    /// The PersistentVolume's name, or the volume name for an inline volume.
    pub name: String,
    pub server: String,
    pub path: String,
    pub options: Vec<String>,
}

impl Export {
    /// Returns the source argument for `mount.nfs`: `server:/path`, with brackets around an IPv6 address.
    fn source(&self) -> String {
        match self.server.contains(':') && !self.server.starts_with('[') {
            true => format!("[{}]:{}", self.server, self.path),
            false => format!("{}:{}", self.server, self.path),
        }
    }

    /// Returns the mount options, adjusted so that `mount.nfs` makes a single attempt in the foreground. The agent
    /// retries and reports errors itself. The `bg` option is removed: with `bg`, `mount.nfs` reports success before the
    /// volume is mounted, and the pod would then write to the node's local disk.
    fn mount_options(&self) -> String {
        let all = self.options.iter().flat_map(|list| list.split(','));
        let options = all.filter(|option| *option != "bg" && !option.starts_with("retry="));
        options.chain(["retry=0"]).collect::<Vec<_>>().join(",")
    }

    pub fn read_only(mut self, read_only: bool) -> Export {
        if read_only {
            self.options.push("ro".to_owned());
        }
        self
    }
}

/// Returns true if `/proc/filesystems` lists an NFS client.
fn has_client(file_systems: &str) -> bool {
    let mut names = file_systems
        .lines()
        .filter_map(|line| line.split('\t').nth(1));
    // Do not match `nfsd`, which is the NFS server.
    names.any(|name| matches!(name, "nfs" | "nfs4"))
}

pub(super) async fn mount(export: &Export, target: &Path) -> Result<(), NfsError> {
    let path = target.to_owned();
    blocking(move || std::fs::create_dir_all(path)).await?;
    if is_mounted(target)? {
        return Ok(());
    }

    let mut command = Command::new(HELPER);
    command.arg(export.source()).arg(target);
    command.arg("-o").arg(export.mount_options());
    command.stdin(Stdio::null()).kill_on_drop(true);
    let export = export.source();
    let output = match tokio::time::timeout(MOUNT_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Err(NfsError::HelperMissing { export });
        }
        Ok(Err(cause)) => return Err(NfsError::RunHelper { export, cause }),
        Err(_) => return Err(NfsError::Timeout { export }),
    };
    if output.status.success() {
        return Ok(());
    }

    // `mount.nfs` makes the kernel load its NFS module. If `/proc/filesystems` still lists no NFS client afterwards,
    // the kernel does not support NFS mounts.
    let file_systems = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim().replace('\n', "; ");
    Err(match has_client(&file_systems) {
        true => NfsError::HelperFailed { export, stderr },
        false => NfsError::NoKernelClient { export, stderr },
    })
}

/// Unmounts lazily, which works even if the NFS server is down. The pod's writes were already flushed when the pod
/// closed its files.
pub(super) async fn unmount(target: &Path) -> io::Result<()> {
    let (sender, done) = tokio::sync::oneshot::channel();
    let path = target.to_owned();
    let work = move || -> io::Result<()> {
        while is_mounted(&path)? {
            umount2(&path, MntFlags::MNT_DETACH)?;
        }
        Ok(())
    };
    // Use a plain thread instead of `spawn_blocking`. The unmount can block for minutes, and tokio waits for its
    // blocking threads when the agent shuts down.
    std::thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    match tokio::time::timeout(UNMOUNT_TIMEOUT, done).await {
        Ok(Ok(unmounted)) => unmounted,
        _ => is_mounted(target).and_then(|still_mounted| match still_mounted {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => Ok(()),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_mount_source() {
        let source = |server: &str| {
            let export = Export {
                name: "v".to_owned(),
                server: server.to_owned(),
                path: "/data".to_owned(),
                options: Vec::new(),
            };
            export.source()
        };
        assert_eq!(source("files.example"), "files.example:/data");
        assert_eq!(source("fd00::1"), "[fd00::1]:/data");
        assert_eq!(source("[fd00::1]"), "[fd00::1]:/data");
    }

    #[test]
    fn mounts_once_in_foreground() {
        let export = Export {
            name: "v".to_owned(),
            server: "s".to_owned(),
            path: "/".to_owned(),
            options: vec!["hard,bg".to_owned(), "retry=9".to_owned()],
        };
        assert_eq!(export.read_only(true).mount_options(), "hard,ro,retry=0");
    }

    #[test]
    fn detects_kernel_nfs_client() {
        assert!(has_client("nodev\tsysfs\n\text4\nnodev\tnfs4\n"));
        assert!(!has_client("nodev\tnfsd\n\text4\n"));
    }
}
