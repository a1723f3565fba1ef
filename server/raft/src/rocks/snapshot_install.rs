//! Raft snapshots on disk: creating, sending, receiving and installing RocksDB checkpoints, which are directories of
//! hard links.
//!
//! A directory named `snapshot-N` is a completed checkpoint; the highest `N` is the current checkpoint. Directories
//! named `making-N` and `incoming-N` are incomplete, and are removed when the store is opened.

use std::any::Any;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use bytes::{Bytes, BytesMut};
use rocksdb::{AsColumnFamilyRef, IngestExternalFileOptions, Options, SstFileWriter};

use super::{
    Database, META, STATE_FAMILY_KEY, STATE_PREFIX, VERSION_FAMILY_PREFIX, locked, missing,
    to_io_error, wal,
};
use crate::engine::{Checkpoint, IncomingCheckpoint};

const SNAPSHOT_PREFIX: &str = "snapshot-";
/// Size of each temporary SST file that is written to import a received Raft snapshot into the database. It matches
/// RocksDB's default file size.
const IMPORT_FILE_BYTES: u64 = 64 << 20;

static NEXT_TEMP_NUMBER: AtomicU64 = AtomicU64::new(0);

pub(crate) struct RocksCheckpoint {
    weak_self: Weak<RocksCheckpoint>,
    path: Mutex<PathBuf>,
    /// The checkpoint, opened as a read-only RocksDB database. It is opened lazily, because most checkpoints are never
    /// sent to another replica.
    database: Mutex<Option<Arc<Database>>>,
    persistent: AtomicBool,
}

impl RocksCheckpoint {
    fn with_path(path: PathBuf, retained: bool) -> Arc<RocksCheckpoint> {
        Arc::new_cyclic(|weak_self| RocksCheckpoint {
            weak_self: weak_self.clone(),
            path: Mutex::new(path),
            database: Mutex::default(),
            persistent: AtomicBool::new(retained),
        })
    }

    /// Returns the current checkpoint of a store that is being opened, and removes all other checkpoint directories.
    pub(super) fn newest(directory: &Path) -> io::Result<Option<Arc<RocksCheckpoint>>> {
        let mut retained: Vec<(u64, PathBuf)> = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            if let Some(number) = name
                .strip_prefix(SNAPSHOT_PREFIX)
                .and_then(|number| number.parse().ok())
            {
                retained.push((number, entry.path()));
            } else if name.starts_with("making-")
                || name.starts_with("incoming-")
                || name.starts_with("import-")
            {
                std::fs::remove_dir_all(entry.path())?;
            }
        }
        retained.sort();
        let newest = retained.pop();
        for (_, path) in retained {
            std::fs::remove_dir_all(path)?;
        }
        Ok(newest.map(|(_, path)| RocksCheckpoint::with_path(path, true)))
    }

    pub(super) fn create(
        directory: &Path,
        database: &Database,
    ) -> io::Result<Arc<RocksCheckpoint>> {
        let path = unused_path(directory, "making-");
        rocksdb::checkpoint::Checkpoint::new(database)
            .and_then(|checkpoint| checkpoint.create_checkpoint(&path))
            .map_err(to_io_error)?;
        Ok(RocksCheckpoint::with_path(path, false))
    }

    /// Renames the checkpoint to `snapshot-N`, so that it survives a restart.
    pub(super) fn persist(&self, directory: &Path) -> io::Result<()> {
        if self.persistent.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut path = locked(&self.path);
        // RocksDB refers to files by path, so the database must be reopened after the rename.
        locked(&self.database).take();
        let next = 1 + snapshot_numbers(directory)?.into_iter().max().unwrap_or(0);
        let retained = directory.join(format!("{SNAPSHOT_PREFIX}{next}"));
        std::fs::rename(&*path, &retained)?;
        File::open(directory)?.sync_all()?;
        *path = retained;
        self.persistent.store(true, Ordering::Release);
        Ok(())
    }

    /// Marks this checkpoint as no longer needed. Its directory is deleted when the last reference to the checkpoint is
    /// dropped.
    pub(super) fn discard(&self) {
        self.persistent.store(false, Ordering::Release);
    }

    /// Returns a new strong reference to this checkpoint.
    pub(super) fn share(&self) -> Option<Arc<RocksCheckpoint>> {
        self.weak_self.upgrade()
    }

    fn open(&self) -> io::Result<Arc<Database>> {
        let mut database = locked(&self.database);
        if let Some(open) = &*database {
            return Ok(open.clone());
        }
        let path = locked(&self.path).clone();
        if let Some(corruption) = wal::find_corruption(&path)? {
            let message = format!("snapshot {}: {corruption}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let options = Options::default();
        let mut names = Database::list_cf(&options, &path).map_err(to_io_error)?;
        // Do not open the column family that only marks the store's cluster version. It is empty, and opening it would
        // require its custom comparator.
        names.retain(|name| !name.starts_with(VERSION_FAMILY_PREFIX));
        let opened =
            Database::open_cf_for_read_only(&options, &path, names, false).map_err(to_io_error)?;
        let opened = Arc::new(opened);
        *database = Some(opened.clone());
        Ok(opened)
    }

    /// Imports the checkpoint's state column into an empty column family of another database.
    pub(super) fn import(
        &self,
        directory: &Path,
        into: &Database,
        family: &impl AsColumnFamilyRef,
    ) -> io::Result<()> {
        let from = self.open()?;
        let meta = from.cf_handle(META).ok_or_else(|| missing(META))?;
        let name = from.get_cf(&meta, STATE_FAMILY_KEY).map_err(to_io_error)?;
        let name = name
            .and_then(|name| String::from_utf8(name).ok())
            .unwrap_or_else(|| format!("{STATE_PREFIX}0"));
        let state = from.cf_handle(&name).ok_or_else(|| missing(&name))?;
        let scratch = unused_path(directory, "import-");
        std::fs::create_dir_all(&scratch)?;
        let result = (|| {
            let options = Options::default();
            let mut iterator = from.raw_iterator_cf(&state);
            iterator.seek_to_first();
            let mut files = Vec::new();
            while iterator.valid() {
                let file = scratch.join(format!("{}.sst", files.len()));
                let mut writer = SstFileWriter::create(&options);
                writer.open(&file).map_err(to_io_error)?;
                while let Some((key, value)) = iterator.item() {
                    writer.put(key, value).map_err(to_io_error)?;
                    iterator.next();
                    if writer.file_size() >= IMPORT_FILE_BYTES {
                        break;
                    }
                }
                writer.finish().map_err(to_io_error)?;
                files.push(file);
            }
            iterator.status().map_err(to_io_error)?;
            if files.is_empty() {
                return Ok(());
            }
            let mut ingest = IngestExternalFileOptions::default();
            ingest.set_move_files(true);
            into.ingest_external_file_cf_opts(family, &ingest, files)
                .map_err(to_io_error)
        })();
        std::fs::remove_dir_all(&scratch)?;
        result
    }
}

impl Checkpoint for RocksCheckpoint {
    fn meta(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let database = self.open()?;
        let meta = database.cf_handle(META).ok_or_else(|| missing(META))?;
        Ok(database
            .get_cf(&meta, key)
            .map_err(to_io_error)?
            .map(Bytes::from))
    }

    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&*locked(&self.path))? {
            let entry = entry?;
            // RocksDB's `LOG` and `LOCK` files are not part of the snapshot.
            if let Ok(name) = entry.file_name().into_string()
                && !name.starts_with("LO")
            {
                files.push((name, entry.metadata()?.len()));
            }
        }
        files.sort();
        Ok(files)
    }

    fn read(&self, file: &str, offset: u64, limit: usize) -> io::Result<Bytes> {
        let path = locked(&self.path).join(validate_file_name(file)?);
        let mut buffer = BytesMut::zeroed(limit);
        let length = File::open(path)?.read_at(&mut buffer, offset)?;
        buffer.truncate(length);
        Ok(buffer.freeze())
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

impl Drop for RocksCheckpoint {
    fn drop(&mut self) {
        locked(&self.database).take();
        if !self.persistent.load(Ordering::Acquire) {
            std::fs::remove_dir_all(&*locked(&self.path)).ok();
        }
    }
}

/// A checkpoint that is being received from another replica, one file at a time.
pub(super) struct CheckpointReceiver {
    path: PathBuf,
    open: Option<(String, File)>,
    finished: bool,
}

impl CheckpointReceiver {
    pub(super) fn begin(directory: &Path) -> io::Result<CheckpointReceiver> {
        let path = unused_path(directory, "incoming-");
        std::fs::create_dir(&path)?;
        Ok(CheckpointReceiver {
            path,
            open: None,
            finished: false,
        })
    }
}

impl IncomingCheckpoint for CheckpointReceiver {
    fn write(&mut self, file: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.open.as_ref().is_none_or(|(name, _)| name != file) {
            if let Some((_, done)) = self.open.take() {
                done.sync_data()?;
            }
            let path = self.path.join(validate_file_name(file)?);
            let opened = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(path)?;
            self.open = Some((file.to_owned(), opened));
        }
        match &self.open {
            Some((_, open)) => open.write_all_at(data, offset),
            None => Ok(()),
        }
    }

    fn finish(mut self: Box<Self>) -> io::Result<Arc<dyn Checkpoint>> {
        if let Some((_, done)) = self.open.take() {
            done.sync_data()?;
        }
        File::open(&self.path)?.sync_all()?;
        self.finished = true;
        let checkpoint = RocksCheckpoint::with_path(self.path.clone(), false);
        // Opening the checkpoint verifies that it is complete.
        checkpoint.open()?;
        Ok(checkpoint)
    }
}

impl Drop for CheckpointReceiver {
    fn drop(&mut self) {
        if !self.finished {
            std::fs::remove_dir_all(&self.path).ok();
        }
    }
}

/// Validates a file name received from another replica, to prevent path traversal.
fn validate_file_name(file: &str) -> io::Result<&str> {
    if file.is_empty() || file.contains('/') || file.contains('\0') || file.starts_with('.') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("invalid snapshot file name {file:?}"),
        ));
    }
    Ok(file)
}

pub(super) fn unused_path(directory: &Path, prefix: &str) -> PathBuf {
    loop {
        let path = directory.join(format!(
            "{prefix}{}",
            NEXT_TEMP_NUMBER.fetch_add(1, Ordering::Relaxed)
        ));
        if !path.exists() {
            return path;
        }
    }
}

fn snapshot_numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix(SNAPSHOT_PREFIX))
            .map(str::parse::<u64>);
        numbers.extend(number.and_then(Result::ok));
    }
    Ok(numbers)
}
