//! Protects the data on a disk that is mounted while the server is running.
//!
//! A server that started without its disk uses the directory underneath the mount point. After a mount, the same paths
//! lead to another store, whose files RocksDB would delete as obsolete. The store is therefore opened through a file
//! descriptor, and the server restarts as soon as it notices the mount.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::storage::directory::Directory;

/// Interval between checks for a mount.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The error with which a server stops so that it can start again from the disk that is mounted now.
#[derive(Debug, thiserror::Error)]
#[error("a disk was mounted or unmounted at {} while the server was running; the server must restart", .0.display())]
pub struct Remounted(pub PathBuf);

/// A directory that stays reachable when a disk is mounted over it.
pub struct PinnedDirectory {
    path: PathBuf,
    handle: File,
}

impl PinnedDirectory {
    /// Opens a directory, and creates it if necessary.
    pub fn open(path: &Path) -> io::Result<PinnedDirectory> {
        std::fs::create_dir_all(path)?;
        Ok(PinnedDirectory {
            path: path.to_owned(),
            handle: File::open(path)?,
        })
    }

    /// Returns a path that leads to this directory for as long as this value exists.
    pub fn stable_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd()).into()
    }

    /// Replaces [`stable_path`](Self::stable_path) in a message by the path that the operator knows.
    pub fn with_real_path(&self, message: &str) -> String {
        let stable = format!("{}/", self.stable_path().display());
        message.replace(&stable, &format!("{}/", self.path.display()))
    }

    /// Returns true if the directory's path now leads to another directory.
    pub fn is_hidden(&self) -> bool {
        match (self.handle.metadata(), self.path.metadata()) {
            (Ok(own), Ok(visible)) => (own.dev(), own.ino()) != (visible.dev(), visible.ino()),
            _ => false,
        }
    }
}

/// Waits until another directory has taken the place of the data directory or of the store.
pub async fn wait_for_remount(directory: &Directory, store: &PinnedDirectory) -> Remounted {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if directory.is_hidden() {
            return Remounted(directory.root().to_owned());
        }
        if store.is_hidden() {
            return Remounted(directory.store());
        }
    }
}
