//! Keeps the other files that a server writes, such as backups and the audit log, out of the space that its store needs.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::storage::contents::{entries, size_of};

/// The store needs this much free space in addition to its own size, which a compaction or a snapshot can take again. It
/// is four times the space below which the store rejects writes, so that the store can grow between two checks.
const RESERVE_BYTES: u64 = 256 << 20;
/// Two directories share a pool if their free space differs by less than this between two measurements.
const POOL_TOLERANCE_BYTES: u64 = 16 << 20;

/// The disk space that a store needs.
#[derive(Clone, Debug)]
pub struct StoreSpace {
    store: PathBuf,
    reserve_bytes: u64,
}

struct FileSystem {
    device: u64,
    size_bytes: u64,
    free_bytes: u64,
}

impl FileSystem {
    fn of(path: &Path) -> io::Result<FileSystem> {
        let disk = rustix::fs::statvfs(path)?;
        Ok(FileSystem {
            device: path.metadata()?.dev(),
            size_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        })
    }

    /// The subvolumes of Btrfs are different devices with one pool of space.
    fn shares_space_with(&self, other: &FileSystem) -> bool {
        let has_same_pool = self.size_bytes == other.size_bytes
            && self.free_bytes.abs_diff(other.free_bytes) < POOL_TOLERANCE_BYTES;
        self.device == other.device || has_same_pool
    }
}

impl StoreSpace {
    pub fn of(store: PathBuf) -> StoreSpace {
        StoreSpace {
            store,
            reserve_bytes: RESERVE_BYTES,
        }
    }

    /// Returns a store for which the disk of `store` never has enough space.
    #[cfg(test)]
    pub fn exhausted(store: &Path) -> StoreSpace {
        StoreSpace {
            store: store.to_owned(),
            reserve_bytes: u64::MAX,
        }
    }

    /// Fails if `path` is on the store's disk, and that disk has no more free space than the store needs.
    pub fn check(&self, path: &Path) -> io::Result<()> {
        // A write to a path that cannot be examined reports its own error.
        let (Ok(disk), Ok(other)) = (FileSystem::of(&self.store), FileSystem::of(path)) else {
            return Ok(());
        };
        if !disk.shares_space_with(&other) {
            return Ok(());
        }

        // RocksDB can delete a file at any time.
        let files = entries(&self.store.join("db"), &[]).unwrap_or_default();
        let store_bytes: u64 = files.iter().filter_map(|file| size_of(file).ok()).sum();
        let required_bytes = self.reserve_bytes.saturating_add(store_bytes);
        if disk.free_bytes >= required_bytes {
            return Ok(());
        }
        let message = format!(
            "{} is on the store's disk, which has {} MiB free, and the store needs {} MiB; free some space, or use another disk",
            path.display(),
            disk.free_bytes >> 20,
            required_bytes >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }
}
