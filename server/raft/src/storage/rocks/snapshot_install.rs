//! Raft snapshots on disk: creating, reading, verifying and installing RocksDB checkpoints, which are directories of
//! hard links.
//!
//! A directory named `snapshot-N` is a completed checkpoint; the highest `N` is the current checkpoint. Directories
//! named `making-N` and `incoming-N` are incomplete, and are removed when the store is opened.

use std::any::Any;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use bytes::{Bytes, BytesMut};
use rocksdb::{AsColumnFamilyRef, IngestExternalFileOptions, Options, ReadOptions, SstFileWriter};
use trireme_sync::lock;

use super::options::options;
use super::scrub::verify_database;
use super::snapshot_io::{CheckCancelled, SnapshotIo, clean_up, submit};
use super::{
    Database, META, STATE_FAMILY_KEY, STATE_PREFIX, VERSION_FAMILY_PREFIX, missing, to_io_error,
    wal,
};
use crate::storage::engine::{Checkpoint, CheckpointFile, DiskOperation};
use crate::types::damage::damage_of;

const SNAPSHOT_PREFIX: &str = "snapshot-";
/// Size of each temporary SST file that is written to import a received Raft snapshot into the database. It matches
/// RocksDB's default file size.
const IMPORT_FILE_BYTES: u64 = 64 << 20;

static NEXT_TEMP_NUMBER: AtomicU64 = AtomicU64::new(0);

pub(crate) struct RocksCheckpoint {
    weak_self: Weak<RocksCheckpoint>,
    path: Mutex<PathBuf>,
    thread: Weak<SnapshotIo>,
    /// The [version](CheckpointFile::version) of the SST files, if they are hard links to files of the running database.
    /// All other files get a version that is unique to this checkpoint.
    sst_version: Option<u64>,
    /// Loaded before the checkpoint is handed to Raft, so that Raft never waits for the disk to describe the checkpoint.
    summary: OnceLock<Summary>,
    persistent: AtomicBool,
}

struct Summary {
    /// The contents of the meta column, which has only a few small values.
    meta: BTreeMap<Box<[u8]>, Bytes>,
    files: Vec<CheckpointFile>,
    /// The name of the column family that holds the state machine's data.
    state_family: String,
    import_bytes: u64,
}

impl RocksCheckpoint {
    pub(super) fn with_path(
        path: PathBuf,
        thread: Weak<SnapshotIo>,
        sst_version: Option<u64>,
        retained: bool,
    ) -> Arc<RocksCheckpoint> {
        Arc::new_cyclic(|weak_self| RocksCheckpoint {
            weak_self: weak_self.clone(),
            path: Mutex::new(path),
            thread,
            sst_version,
            summary: OnceLock::new(),
            persistent: AtomicBool::new(retained),
        })
    }

    /// Returns the current checkpoint of a store that is being opened, and removes all other checkpoint directories.
    pub(super) fn newest(
        directory: &Path,
        thread: &Arc<SnapshotIo>,
    ) -> io::Result<Option<Arc<RocksCheckpoint>>> {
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
        Ok(newest
            .map(|(_, path)| RocksCheckpoint::with_path(path, Arc::downgrade(thread), None, true)))
    }

    pub(super) fn create(
        directory: &Path,
        database: &Database,
        thread: &Arc<SnapshotIo>,
    ) -> io::Result<Arc<RocksCheckpoint>> {
        let path = unused_path(directory, "making-");
        rocksdb::checkpoint::Checkpoint::new(database)
            .and_then(|checkpoint| checkpoint.create_checkpoint(&path))
            .map_err(to_io_error)?;
        let sst_version = Some(thread.sst_version);
        let created = RocksCheckpoint::with_path(path, Arc::downgrade(thread), sst_version, false);
        wal::verify_checkpoint_manifest(&lock(&created.path))?;
        created.summary()?;
        Ok(created)
    }

    /// Renames the checkpoint to `snapshot-N`, so that it survives a restart.
    pub(super) fn persist(&self, directory: &Path) -> io::Result<()> {
        if self.persistent.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut path = lock(&self.path);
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

    /// Opens the checkpoint as a read-only RocksDB database.
    fn open(&self) -> io::Result<Database> {
        let path = lock(&self.path).clone();
        if let Some(corruption) = wal::find_corruption(&path)? {
            let message = format!("snapshot {}: {corruption}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let mut options = options();
        options.set_max_file_opening_threads(1);
        let mut names = Database::list_cf(&options, &path).map_err(to_io_error)?;
        // Do not open the column family that only marks the store's cluster version. It is empty, and opening it would
        // require its custom comparator.
        names.retain(|name| !name.starts_with(VERSION_FAMILY_PREFIX));
        Database::open_cf_for_read_only(&options, &path, names, false).map_err(to_io_error)
    }

    fn summary(&self) -> io::Result<&Summary> {
        if let Some(summary) = self.summary.get() {
            return Ok(summary);
        }
        let summary = self.read_summary()?;
        Ok(self.summary.get_or_init(|| summary))
    }

    fn read_summary(&self) -> io::Result<Summary> {
        let database = self.open()?;
        let family = database.cf_handle(META).ok_or_else(|| missing(META))?;
        let mut meta = BTreeMap::new();
        for pair in database.iterator_cf(&family, rocksdb::IteratorMode::Start) {
            let (key, value) = pair.map_err(to_io_error)?;
            meta.insert(key, Bytes::from(value));
        }
        let state_family = match meta.get(STATE_FAMILY_KEY) {
            Some(name) => String::from_utf8_lossy(name).into_owned(),
            None => format!("{STATE_PREFIX}0"),
        };
        let files = self.list_files()?;
        // An import rewrites the state column, which consists of its SST files and the writes that are only in the WAL.
        let tables = database.live_files().map_err(to_io_error)?.into_iter();
        let tables = tables.filter(|table| table.column_family_name == state_family);
        let wals = files.iter().filter(|file| file.name.ends_with(".log"));
        let sizes = tables.map(|table| table.size as u64);
        let import_bytes = sizes.chain(wals.map(|file| file.size)).sum();
        Ok(Summary {
            meta,
            files,
            state_family,
            import_bytes,
        })
    }

    fn list_files(&self) -> io::Result<Vec<CheckpointFile>> {
        let unique_version = rand::random();
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&*lock(&self.path))? {
            let entry = entry?;
            // RocksDB's `LOG` and `LOCK` files are not part of the snapshot.
            if let Ok(name) = entry.file_name().into_string()
                && !name.starts_with("LO")
            {
                let sst_version = self.sst_version.filter(|_| name.ends_with(".sst"));
                files.push(CheckpointFile {
                    name,
                    size: entry.metadata()?.len(),
                    version: sst_version.unwrap_or(unique_version),
                });
            }
        }
        files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(files)
    }

    /// Reads every block of the checkpoint. Any failure is reported as `InvalidData`.
    pub(super) fn verify_files(&self, check_cancelled: CheckCancelled<'_>) -> io::Result<()> {
        let verify = || {
            let path = lock(&self.path).clone();
            verify_database(&path, &mut |_| check_cancelled())?;
            // A truncated WAL or manifest has valid checksums, but makes the checkpoint open at an earlier state.
            let found = self.read_summary()?;
            let meta = found.meta.clone();
            match self.summary.get_or_init(|| found).meta == meta {
                true => Ok(()),
                false => Err(io::Error::other("the checkpoint has lost writes")),
            }
        };
        verify().map_err(|error| {
            let cause = damage_of(&error).unwrap_or_else(|| error.to_string());
            io::Error::new(io::ErrorKind::InvalidData, cause)
        })
    }

    /// Imports the checkpoint's state column into an empty column family of another database. `options` are the options
    /// of that column family.
    pub(super) fn import(
        &self,
        directory: &Path,
        into: &Database,
        family: &impl AsColumnFamilyRef,
        options: &Options,
    ) -> io::Result<()> {
        let from = self.open()?;
        let name = &self.summary()?.state_family;
        let state = from.cf_handle(name).ok_or_else(|| missing(name))?;
        let scratch = unused_path(directory, "import-");
        std::fs::create_dir_all(&scratch)?;

        let result = (|| {
            // Each block is read once, so caching would only fill RocksDB's default cache of up to 32 MiB.
            let mut read = ReadOptions::default();
            read.fill_cache(false);
            let mut iterator = from.raw_iterator_cf_opt(&state, read);
            iterator.seek_to_first();
            let mut files = Vec::new();
            while iterator.valid() {
                let file = scratch.join(format!("{}.sst", files.len()));
                let mut writer = SstFileWriter::create(options);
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

impl RocksCheckpoint {
    /// Runs a job with this checkpoint on the snapshot thread.
    fn submit<T: Send + 'static>(
        &self,
        job: impl FnOnce(&RocksCheckpoint, CheckCancelled<'_>) -> io::Result<T> + Send + 'static,
    ) -> DiskOperation<T> {
        let checkpoint = self.share();
        submit(&self.thread, move |check_cancelled| {
            let checkpoint = checkpoint.ok_or(io::ErrorKind::NotFound)?;
            job(&checkpoint, check_cancelled)
        })
    }
}

impl Checkpoint for RocksCheckpoint {
    fn meta(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.summary()?.meta.get(key).cloned())
    }

    fn files(&self) -> io::Result<Vec<CheckpointFile>> {
        Ok(self.summary()?.files.clone())
    }

    fn import_bytes(&self) -> io::Result<u64> {
        Ok(self.summary()?.import_bytes)
    }

    fn read(&self, file: &str, offset: u64, limit: usize) -> DiskOperation<Bytes> {
        let file = file.to_owned();
        self.submit(move |checkpoint, _| {
            let path = lock(&checkpoint.path).join(validate_file_name(&file)?);
            let mut buffer = BytesMut::zeroed(limit);
            let length = File::open(path)?.read_at(&mut buffer, offset)?;
            buffer.truncate(length);
            Ok(buffer.freeze())
        })
    }

    fn verify(&self) -> DiskOperation<()> {
        self.submit(|checkpoint, check_cancelled| checkpoint.verify_files(check_cancelled))
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

impl Drop for RocksCheckpoint {
    fn drop(&mut self) {
        if !self.persistent.load(Ordering::Acquire) {
            let path = lock(&self.path).clone();
            clean_up(&self.thread, move || {
                std::fs::remove_dir_all(path).ok();
            });
        }
    }
}

/// Validates a file name received from another replica, to prevent path traversal.
pub(super) fn validate_file_name(file: &str) -> io::Result<&str> {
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
