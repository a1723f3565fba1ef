//! The snapshot thread, which reads, writes, verifies and deletes the files of snapshot transfers.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use tokio::sync::oneshot;
use trireme_sync::lock;

use super::snapshot_install::{RocksCheckpoint, unused_path, validate_file_name};
use super::threads::Worker;
use crate::storage::engine::{Checkpoint, DiskOperation, IncomingCheckpoint};

pub(super) struct SnapshotIo {
    worker: Worker,
    /// The [version](crate::engine::CheckpointFile::version) of the running database's SST files. RocksDB never changes
    /// an SST file or reuses its name while the database is open.
    pub(super) sst_version: u64,
}

impl SnapshotIo {
    pub(super) fn start() -> io::Result<Arc<SnapshotIo>> {
        Ok(Arc::new(SnapshotIo {
            worker: Worker::start("snapshot")?,
            sst_version: rand::random(),
        }))
    }
}

/// A function that returns an error once nothing waits for the result of a job.
pub(super) type CheckCancelled<'a> = &'a dyn Fn() -> io::Result<()>;

/// Queues a job on the snapshot thread. Jobs run in order, even if the returned future is dropped.
pub(super) fn submit<T: Send + 'static>(
    thread: &Weak<SnapshotIo>,
    job: impl FnOnce(CheckCancelled<'_>) -> io::Result<T> + Send + 'static,
) -> DiskOperation<T> {
    let (done, result) = oneshot::channel();
    if let Some(thread) = thread.upgrade() {
        thread.worker.run(Box::new(move || {
            let result = job(&|| match done.is_closed() {
                true => Err(io::ErrorKind::Interrupted.into()),
                false => Ok(()),
            });
            done.send(result).ok();
        }));
    }
    Box::pin(async move {
        let closed = |_| Err(io::Error::other("the storage engine was closed"));
        result.await.unwrap_or_else(closed)
    })
}

/// Runs a cleanup job on the snapshot thread, or on the calling thread if the store has been closed.
pub(super) fn clean_up(thread: &Weak<SnapshotIo>, job: impl FnOnce() + Send + 'static) {
    match thread.upgrade() {
        Some(thread) => thread.worker.run(Box::new(job)),
        None => job(),
    }
}

/// A checkpoint that is being received from another replica, one file at a time.
pub(super) struct CheckpointReceiver {
    thread: Weak<SnapshotIo>,
    files: Arc<Mutex<IncomingFiles>>,
}

/// The directory of an incoming checkpoint. Only the snapshot thread accesses it.
struct IncomingFiles {
    store: PathBuf,
    /// The directory, which the first write creates.
    path: Option<PathBuf>,
    /// The file that is being written. All other files have been synced.
    open: Option<(String, File)>,
    /// Set after a failed sync. The kernel reports that failure only once, and possibly to a cancelled write.
    has_failed_sync: bool,
}

impl CheckpointReceiver {
    pub(super) fn new(store: PathBuf, thread: &Arc<SnapshotIo>) -> CheckpointReceiver {
        CheckpointReceiver {
            thread: Arc::downgrade(thread),
            files: Arc::new(Mutex::new(IncomingFiles {
                store,
                path: None,
                open: None,
                has_failed_sync: false,
            })),
        }
    }
}

impl IncomingFiles {
    fn directory(&mut self) -> io::Result<PathBuf> {
        if let Some(path) = &self.path {
            return Ok(path.clone());
        }
        let path = unused_path(&self.store, "incoming-");
        std::fs::create_dir(&path)?;
        Ok(self.path.insert(path).clone())
    }

    fn sync_open_file(&mut self) -> io::Result<()> {
        if self.has_failed_sync {
            return Err(io::Error::other("an earlier sync failed"));
        }
        let synced = self
            .open
            .take()
            .map_or(Ok(()), |(_, file)| file.sync_data());
        self.has_failed_sync = synced.is_err();
        synced
    }

    fn write(&mut self, name: String, offset: u64, data: &[u8]) -> io::Result<()> {
        if let Some((_, file)) = self.open.as_ref().filter(|(open, _)| *open == name) {
            return file.write_all_at(data, offset);
        }
        self.sync_open_file()?;
        let path = self.directory()?.join(validate_file_name(&name)?);
        let mut options = File::options();
        let file = options
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)?;
        let (_, file) = self.open.insert((name, file));
        file.write_all_at(data, offset)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open.take_if(|(open, _)| open == name);
        let Some(path) = &self.path else {
            return Ok(());
        };
        match std::fs::remove_file(path.join(validate_file_name(name)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

impl IncomingCheckpoint for CheckpointReceiver {
    fn write(&mut self, file: &str, offset: u64, data: Bytes) -> DiskOperation<()> {
        let files = self.files.clone();
        let name = file.to_owned();
        submit(&self.thread, move |_| {
            lock(&files).write(name, offset, &data)
        })
    }

    fn remove(&mut self, file: &str) -> DiskOperation<()> {
        let files = self.files.clone();
        let name = file.to_owned();
        submit(&self.thread, move |_| lock(&files).remove(&name))
    }

    fn finish(self: Box<Self>) -> DiskOperation<Arc<dyn Checkpoint>> {
        let files = self.files.clone();
        let thread = self.thread.clone();
        submit(&self.thread, move |check_cancelled| {
            let mut files = lock(&files);
            files.sync_open_file()?;
            let path = files.directory()?;
            File::open(&path)?.sync_all()?;
            // From here on, the checkpoint is responsible for deleting the directory.
            files.path = None;
            let checkpoint = RocksCheckpoint::with_path(path, thread, None, false);
            checkpoint.verify_files(check_cancelled)?;
            Ok(checkpoint as Arc<dyn Checkpoint>)
        })
    }
}

impl Drop for CheckpointReceiver {
    fn drop(&mut self) {
        let files = self.files.clone();
        clean_up(&self.thread, move || {
            let mut files = lock(&files);
            files.open = None;
            if let Some(path) = files.path.take() {
                std::fs::remove_dir_all(path).ok();
            }
        });
    }
}
