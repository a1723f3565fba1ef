//! Per-process staging directories. The node agent and the `trireme image` commands can share a store, so each process
//! keeps its incomplete work in a private directory. The directory stays locked while the process is running.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{FlockOperation, flock};

/// A directory that is private to this process and removed on drop.
#[derive(Debug)]
pub struct StagingDir {
    path: PathBuf,
    _lock: File,
}

impl StagingDir {
    /// Creates a staging directory in `parent`, creating `parent` if necessary.
    pub fn new(parent: &Path) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        fs::create_dir_all(parent)?;
        // Lock the parent directory while the staging directory is created and locked. Otherwise another process could
        // find the new directory still unlocked and remove it as abandoned.
        let _parent_lock = flock_exclusive(parent)?;
        loop {
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = parent.join(format!("{}-{number}", std::process::id()));
            match fs::create_dir(&path) {
                Ok(()) => {
                    let lock = flock_exclusive(&path)?;
                    return Ok(StagingDir { path, _lock: lock });
                }
                // An earlier process with the same PID left a directory with this name. Try the next number.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Claims the directories in `parent` that were left behind by processes that have exited. Each directory is
    /// removed when its returned `StagingDir` is dropped.
    pub fn abandoned(parent: &Path) -> io::Result<Vec<Self>> {
        if !parent.exists() {
            return Ok(Vec::new());
        }
        let _parent_lock = flock_exclusive(parent)?;
        let mut found = Vec::new();
        for entry in fs::read_dir(parent)?.flatten() {
            let path = entry.path();
            if !path.is_dir() {
                // Remove any plain file. Earlier releases kept their temporary files directly in `parent` instead of in
                // per-process subdirectories.
                fs::remove_file(&path)?;
                continue;
            }
            let lock = File::open(&path)?;
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
                found.push(StagingDir { path, _lock: lock });
            }
        }
        Ok(found)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        // Ignore a failure to remove the staging directory. The next process that opens the image store removes
        // abandoned directories.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Takes an exclusive `flock` on a directory, blocking until the lock is available. Dropping the returned file releases
/// the lock.
pub(crate) fn flock_exclusive(directory: &Path) -> io::Result<File> {
    let handle = File::open(directory)?;
    loop {
        match flock(&handle, FlockOperation::LockExclusive) {
            Err(rustix::io::Errno::INTR) => {}
            result => return result.map(|()| handle).map_err(io::Error::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_directory_is_not_abandoned() {
        let parent = tempfile::tempdir().expect("directory");
        let staging =
            StagingDir::new(parent.path()).expect("failed to create the staging directory");
        fs::write(staging.path().join("file"), "x").expect("write");
        fs::create_dir(parent.path().join("1-0")).expect("directory");
        fs::write(parent.path().join("blob-1-0"), "x").expect("write");
        let abandoned =
            StagingDir::abandoned(parent.path()).expect("failed to list abandoned directories");
        assert_eq!(abandoned.len(), 1);
        assert_eq!(abandoned[0].path(), parent.path().join("1-0"));
        drop(abandoned);
        assert_eq!(fs::read_dir(parent.path()).expect("list").count(), 1);
        drop(staging);
        assert_eq!(fs::read_dir(parent.path()).expect("list").count(), 0);
    }
}
