//! Cache mounts (`RUN --mount=type=cache`): directories that persist between builds.
//!
//! A cache is a directory in the image store, named after its key and an instance number. A step holds an `flock` on that
//! directory. Only `sharing=private` creates more than one instance.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cache::Key;
use super::error::{MountError, StepError};
use super::pack::{self, Files};
use super::scratch::{CONTENT, Scratch};
use super::{Builder, Progress, run_blocking};
use crate::dockerfile::mount::{Mount, Sharing};
use crate::error::ImageError;
use crate::store::Inner;

const DIRECTORY: &str = "cache-mounts";
/// A step polls for a locked cache, because a blocking wait could not be interrupted.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct CacheMount {
    pub path: PathBuf,
    _lock: File,
}

/// Locks a cache, and creates it from `initial_files` if it does not exist.
pub(super) async fn acquire(
    builder: &Builder<'_>,
    key: &Key,
    mount: &Mount,
    initial_files: &Files,
) -> Result<CacheMount, StepError> {
    let store = &builder.store.inner;
    let failed = |cause| MountError::LockCache {
        id: mount.id.clone(),
        cause,
    };
    let mut instance = 0;
    let mut is_waiting = false;
    loop {
        let directory = store
            .root
            .join(DIRECTORY)
            .join(format!("{}-{instance}", key.file_name()));
        if !directory.exists() {
            let store = store.clone();
            let directory = directory.clone();
            let mount = mount.clone();
            let files = initial_files.clone();
            run_blocking(move || create(&store, &directory, &mount, &files)).await?;
        }

        let lock = File::open(&directory).map_err(failed)?;
        let locked = match mount.sharing {
            Sharing::Shared => lock.try_lock_shared(),
            Sharing::Private | Sharing::Locked => lock.try_lock(),
        };
        match locked {
            Ok(()) => {
                return Ok(CacheMount {
                    path: directory.join(CONTENT),
                    _lock: lock,
                });
            }
            Err(TryLockError::Error(error)) => return Err(failed(error).into()),
            Err(TryLockError::WouldBlock) if mount.sharing == Sharing::Private => instance += 1,
            Err(TryLockError::WouldBlock) => {
                if !std::mem::replace(&mut is_waiting, true) {
                    let message = format!(
                        "waiting for another build to release the cache {}",
                        mount.id
                    );
                    builder.executor.on_progress(Progress::Warning(&message));
                }
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
        }
    }
}

fn create(store: &Inner, directory: &Path, mount: &Mount, files: &Files) -> Result<(), StepError> {
    let scratch = Scratch::new(store)?;
    pack::extract(files, scratch.path())?;
    let publish = || {
        fs::create_dir_all(scratch.content())?;
        scratch.set_content_owner(mount.uid, mount.gid, mount.mode)?;
        fs::create_dir_all(store.root.join(DIRECTORY))?;
        fs::rename(scratch.path(), directory)
    };
    match publish() {
        Err(cause) if !directory.exists() => Err(MountError::CreateCache {
            id: mount.id.clone(),
            cause,
        }
        .into()),
        // Another build may have created the cache first.
        _ => Ok(()),
    }
}

/// Deletes all caches, and returns their size. No build may be running.
pub(crate) fn prune(store: &Inner) -> Result<u64, ImageError> {
    let directory = store.root.join(DIRECTORY);
    let trash = store.layers.temporary("trash");
    // Rename first, so that an interruption leaves no partial cache.
    match fs::rename(&directory, &trash) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        renamed => renamed.map_err(|error| ImageError::io("remove", &directory, error))?,
    }
    let bytes = size_bytes(&trash);
    fs::remove_dir_all(&trash).map_err(|error| ImageError::io("remove", &trash, error))?;
    Ok(bytes)
}

fn size_bytes(root: &Path) -> u64 {
    let mut bytes = 0;
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                metadata => bytes += metadata.map_or(0, |metadata| metadata.len()),
            }
        }
    }
    bytes
}
