//! The RocksDB storage engine: one database with one write-ahead log (WAL).
//!
//! Durable writes are queued for a writer thread, which writes everything pending as one batch and syncs the WAL once
//! (group commit). The state machine writes on its own task without syncing, so applying continues while the next
//! entries are being synced. A second thread creates and imports checkpoints, and a third one scrubs the store.
//! A fourth thread reads and writes the files of snapshot transfers.

mod lock;
mod open;
mod open_rollback;
mod options;
mod rebuild;
mod reclaim;
mod salvage;
mod scrub;
mod snapshot_install;
mod snapshot_io;
mod store_metadata;
mod sync_marker;
mod table_properties;
mod threads;
mod verify;
mod view;
mod wal;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use bytes::Bytes;
use rocksdb::{ColumnFamilyDescriptor, DBWithThreadMode, MultiThreaded, ReadOptions, WriteBatch};
use trireme_metrics::Labels;
use trireme_state::{ClusterVersion, FIRST_CLUSTER_VERSION, View};
use trireme_sync::lock;

use crate::fault_point::FaultPoint;
use crate::storage::engine::{Checkpoint, Column, Done, Engine, IncomingCheckpoint, Tuning, Write};
use crate::types::damage::{damaged, is_io_error};
pub use lock::Lock;
use options::{disable_perf_counters, family_options, version_marker_options};
pub(crate) use salvage::DamagedStore;
pub use salvage::Loss;
use snapshot_install::RocksCheckpoint;
use snapshot_io::{CheckpointReceiver, SnapshotIo};
use store_metadata::{ShutdownState, StoreMetadata};
use sync_marker::{COUNTER_KEY, SyncMarker};
use threads::{Worker, Writer};
use view::{RocksView, Unreadable};

type Database = DBWithThreadMode<MultiThreaded>;
type Family<'a> = Arc<rocksdb::BoundColumnFamily<'a>>;

const LOG: &str = "log";
const META: &str = "meta";
/// The key in the `meta` column family whose value is the name of the column family that holds the state machine's
/// data. The name changes because installing a Raft snapshot replaces that column family.
const STATE_FAMILY_KEY: &[u8] = b"state_family";
const STATE_PREFIX: &str = "state-";
/// The name prefix of an empty marker column family. The marker stops Trireme's first release, which does not read
/// [`StoreMetadata`], from opening a store with a newer cluster version. It has a custom comparator, and RocksDB
/// refuses to open a column family whose comparator is unknown. RocksDB's error prints the comparator's name, so that
/// name states the store's cluster version.
const VERSION_FAMILY_PREFIX: &str = "level-";

/// A storage engine backed by RocksDB in a directory.
#[derive(Clone)]
pub struct RocksEngine {
    inner: Arc<Inner>,
    writer: Arc<Writer>,
    worker: Arc<Worker>,
    scrubber: Arc<Worker>,
}

pub(crate) struct Inner {
    directory: PathBuf,
    /// The writer of the `synced` file, which records how much of the database has been synced so that data loss can be
    /// detected. It is started only after the store has passed its startup checks, so that a rejected store stays
    /// unchanged.
    sync_marker: OnceLock<SyncMarker>,
    /// The snapshot thread. It is declared before `_lock`, so it finishes its work while the store is still locked.
    snapshot_io: Arc<SnapshotIo>,
    database: Database,
    /// The lock on the database directory. It is declared after `database`, so it is released after the database is
    /// closed.
    _lock: Arc<Lock>,
    /// The reason why the store no longer accepts writes. Once it is set, all writes fail with this reason, because a
    /// successful write after a failed write would leave a gap in the stored data.
    closed: RwLock<Option<String>>,
    /// Locked while a scrub creates its checkpoint. Creating it deletes WAL files, which must not happen after a clean
    /// shutdown has recorded them.
    scrub_checkpoint: Mutex<()>,
    /// The cause of the first damage that a read, a compaction or a failed snapshot has revealed.
    damage: OnceLock<String>,
    owner: Owner,
    state_family: RwLock<String>,
    write_buffer_bytes: usize,
    current: Mutex<Option<Arc<RocksCheckpoint>>>,
}

/// The identity of the server that opens a store. A store that belongs to another server or cluster is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The server ID.
    pub server: u64,
    /// The cluster ID, if known.
    pub cluster: Option<String>,
    /// True if this server is already a cluster member, in which case an empty store is an error.
    pub member: bool,
    /// The highest cluster version that this binary can read.
    pub max_cluster_version: ClusterVersion,
}

impl Owner {
    /// Returns the identity of a server that is not in a cluster yet.
    pub fn new(server: u64) -> Owner {
        Owner {
            server,
            cluster: None,
            member: false,
            max_cluster_version: trireme_state::MAX_CLUSTER_VERSION,
        }
    }
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn descriptors(names: &[String], write_buffer_bytes: usize) -> Vec<ColumnFamilyDescriptor> {
    let descriptor = |name: &String| {
        let options = match name.strip_prefix(VERSION_FAMILY_PREFIX) {
            Some(version) => version_marker_options(version),
            None => family_options(column_of(name), write_buffer_bytes),
        };
        ColumnFamilyDescriptor::new(name, options)
    };
    names.iter().map(descriptor).collect()
}

/// Converts an error from opening the database. RocksDB's message names the affected file.
fn open_error(error: rocksdb::Error) -> io::Error {
    match is_damage(&error) {
        true => damaged(error),
        false => to_io_error(error),
    }
}

/// Returns true if the error of a read is a checksum mismatch, a missing file or an unreadable sector. RocksDB reports
/// the last two only in the error's text.
fn is_damage(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    error.kind() == rocksdb::ErrorKind::Corruption
        || text.contains("No such file or directory")
        || is_io_error(text)
}

/// Maps a RocksDB column family name to the logical `Column` that it stores. Any name other than `LOG` and `META` maps
/// to `Column::State`, because that column family gets a new name with each snapshot install.
fn column_of(family: &str) -> Column {
    match family {
        LOG => Column::Log,
        META => Column::Meta,
        _ => Column::State,
    }
}

pub(crate) fn to_io_error(error: rocksdb::Error) -> io::Error {
    io::Error::other(error.into_string())
}

fn missing(name: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("column family {name} is missing"),
    )
}

impl Inner {
    fn state_family(&self) -> String {
        trireme_sync::read(&self.state_family).clone()
    }

    fn family_by_name(&self, name: &str) -> io::Result<Family<'_>> {
        self.database.cf_handle(name).ok_or_else(|| missing(name))
    }

    fn family(&self, column: Column) -> io::Result<Family<'_>> {
        match column {
            Column::Log => self.family_by_name(LOG),
            Column::Meta => self.family_by_name(META),
            Column::State => {
                let name = trireme_sync::read(&self.state_family);
                self.family_by_name(&name)
            }
        }
    }

    fn batch(&self, writes: Vec<Write>) -> io::Result<WriteBatch> {
        let log = self.family(Column::Log)?;
        let meta = self.family(Column::Meta)?;
        let state = self.family(Column::State)?;
        let of = |column| match column {
            Column::Log => &log,
            Column::Meta => &meta,
            Column::State => &state,
        };
        let mut batch = WriteBatch::default();
        for write in writes {
            match write {
                Write::Put { column, key, value } => batch.put_cf(of(column), key, value),
                Write::Delete { column, key } => batch.delete_cf(of(column), key),
                Write::DeleteRange { column, start, end } => {
                    batch.delete_range_cf(of(column), start, end)
                }
            }
        }
        Ok(batch)
    }

    pub(crate) fn write(&self, writes: Vec<Write>) -> io::Result<()> {
        let start = std::time::Instant::now();
        disable_perf_counters();
        let batch = self.batch(writes)?;
        let written = {
            let closed = trireme_sync::read(&self.closed);
            match &*closed {
                Some(reason) => return Err(io::Error::other(reason.clone())),
                None => self
                    .database
                    .write(batch)
                    .map_err(|error| self.write_failed(error)),
            }
        };
        crate::metrics::COMMIT_DURATION.observe(&Labels::new(), start.elapsed().as_secs_f64());
        self.close_on_error(written)
    }

    /// Converts the error of a failed write. After a compaction has found a corrupt file, RocksDB fails all writes with
    /// that error.
    fn write_failed(&self, error: rocksdb::Error) -> io::Error {
        if error.kind() == rocksdb::ErrorKind::Corruption {
            self.damage.get_or_init(|| error.to_string());
        }
        to_io_error(error)
    }

    /// Returns an error if the store no longer accepts writes.
    fn check_open(&self) -> io::Result<()> {
        match &*trireme_sync::read(&self.closed) {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok(()),
        }
    }

    fn close_on_error(&self, written: io::Result<()>) -> io::Result<()> {
        if let Err(error) = &written {
            let mut closed = trireme_sync::write(&self.closed);
            closed.get_or_insert_with(|| format!("an earlier write failed: {error}"));
        }
        written
    }

    /// Converts the error of a failed read. If the error shows damage, also makes all later writes fail,
    /// which stops the replica. A replica whose store has lost data must not vote or acknowledge entries.
    fn read_failed(&self, error: rocksdb::Error) -> io::Error {
        if is_damage(&error) {
            self.damage.get_or_init(|| error.to_string());
            let mut closed = trireme_sync::write(&self.closed);
            closed.get_or_insert_with(|| damaged(&error).to_string());
        }
        to_io_error(error)
    }

    /// Returns the sync counter that is stored in the database, which is incremented with each batch of synced writes
    /// (group commit). Returns 0 if the database has only been written by releases without this counter.
    fn stored_sync_counter(&self) -> io::Result<u64> {
        let stored = self
            .database
            .get_cf(&self.family_by_name(META)?, COUNTER_KEY);
        let classify = match FaultPoint::MisreportMetaDamage.fires() {
            true => to_io_error,
            false => open_error,
        };
        let Some(bytes) = stored.map_err(classify)? else {
            return Ok(0);
        };
        let counter = bytes.try_into().map(u64::from_be_bytes);
        counter.map_err(|_| damaged("the store's counter of synced commits is malformed"))
    }

    /// Syncs the write-ahead log, which makes the batch of writes numbered `counter` durable. Then records `counter` in
    /// the `synced` file, which is used at startup to detect lost writes.
    fn sync_commit(&self, counter: u64) -> io::Result<()> {
        self.sync_now()?;
        let marker = self.sync_marker.get();
        self.close_on_error(marker.map_or(Ok(()), |marker| marker.advance(counter)))
    }

    /// Records on disk that the store requires at least this cluster version.
    fn require_cluster_version(&self, version: ClusterVersion) -> io::Result<()> {
        let before = StoreMetadata::read(&self.directory)?;
        let version = version.max(
            before
                .as_ref()
                .map_or(FIRST_CLUSTER_VERSION, |metadata| metadata.level),
        );
        let metadata = StoreMetadata::new(&self.owner, version);
        if before.as_ref() != Some(&metadata) {
            metadata.write(&self.directory)?;
        }
        let name = format!("{VERSION_FAMILY_PREFIX}{version}");
        if version > FIRST_CLUSTER_VERSION && self.database.cf_handle(&name).is_none() {
            let options = version_marker_options(&version.to_string());
            self.database
                .create_cf(&name, &options)
                .map_err(to_io_error)?;
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        let _no_scrub_checkpoint =
            (!FaultPoint::CloseDuringScrub.fires()).then(|| lock(&self.scrub_checkpoint));
        let mut closed = trireme_sync::write(&self.closed);
        if let Some(reason) = closed.replace("the store is closed".to_owned()) {
            return Err(io::Error::other(reason));
        }
        self.database.flush_wal(true).map_err(to_io_error)?;
        self.database.cancel_all_background_work(true);
        let metadata = StoreMetadata::read(&self.directory)?;
        let metadata = metadata
            .ok_or_else(|| io::Error::other("the store's metadata file store.json is missing"))?;
        let files = ShutdownState::measure(&self.directory.join("db"))?;
        StoreMetadata {
            closed: Some(files),
            ..metadata
        }
        .write(&self.directory)
    }

    pub(crate) fn sync_now(&self) -> io::Result<()> {
        let synced = self.database.flush_wal(true).map_err(to_io_error);
        self.close_on_error(synced)
    }

    fn checkpoint(&self) -> io::Result<Arc<RocksCheckpoint>> {
        self.check_open()?;
        let created = RocksCheckpoint::create(&self.directory, &self.database, &self.snapshot_io)?;
        self.set_current_checkpoint(created.clone())?;
        Ok(created)
    }

    fn set_current_checkpoint(&self, checkpoint: Arc<RocksCheckpoint>) -> io::Result<()> {
        checkpoint.persist(&self.directory)?;
        let replaced = lock(&self.current).replace(checkpoint.clone());
        if let Some(replaced) = replaced
            && !Arc::ptr_eq(&replaced, &checkpoint)
        {
            replaced.discard();
        }
        Ok(())
    }

    fn install(&self, checkpoint: Arc<RocksCheckpoint>, with: Vec<Write>) -> io::Result<()> {
        self.check_open()?;
        let old = self.state_family();
        let number: u64 = old
            .strip_prefix(STATE_PREFIX)
            .and_then(|number| number.parse().ok())
            .ok_or_else(|| missing(&old))?;
        let new = format!("{STATE_PREFIX}{}", number + 1);
        if self.database.cf_handle(&new).is_some() {
            // A column family with the new name already exists, so it is a leftover of a failed snapshot install. Drop
            // it before importing the snapshot.
            self.database.drop_cf(&new).map_err(to_io_error)?;
        }

        self.database
            .create_cf(
                &new,
                &family_options(Column::State, self.write_buffer_bytes),
            )
            .map_err(to_io_error)?;

        let options = family_options(Column::State, self.write_buffer_bytes);
        checkpoint.import(
            &self.directory,
            &self.database,
            &self.family_by_name(&new)?,
            &options,
        )?;
        {
            // Switch the state machine to the imported column family. Hold the write lock on its name, so that nothing
            // writes to the old column family during the switch.
            let mut name = trireme_sync::write(&self.state_family);
            let meta = self.family_by_name(META)?;
            let log = self.family_by_name(LOG)?;
            let mut batch = WriteBatch::default();
            for write in with {
                match write {
                    Write::Put {
                        column: Column::Meta,
                        key,
                        value,
                    } => batch.put_cf(&meta, key, value),
                    Write::Put {
                        column: Column::Log,
                        key,
                        value,
                    } => batch.put_cf(&log, key, value),
                    _ => {
                        let message = "only Raft metadata and log entries can be written in the same batch as a snapshot installation";
                        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
                    }
                }
            }
            batch.put_cf(&meta, STATE_FAMILY_KEY, &new);
            self.database.write(batch).map_err(to_io_error)?;
            *name = new;
        }

        // Sync after releasing the lock on the column family's name, which every read and write needs.
        self.sync_now()?;
        self.database.drop_cf(&old).map_err(to_io_error)?;
        self.set_current_checkpoint(checkpoint)
    }
}

impl RocksEngine {
    /// Runs a job whose failure stops the replica. The store is checked for damage before a failure is reported.
    fn run_on_worker<T: 'static>(
        &self,
        done: Done<T>,
        job: impl FnOnce(&Inner) -> io::Result<T> + Send + 'static,
    ) {
        let inner = self.inner.clone();
        self.worker.run(Box::new(move || {
            done(job(&inner).inspect_err(|_| inner.diagnose()))
        }));
    }
}

impl Engine for RocksEngine {
    fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>> {
        let family = self.inner.family(column)?;
        let found = self
            .inner
            .database
            .get_pinned_cf(&family, key)
            .map_err(|error| self.inner.read_failed(error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let family = self.inner.family(column)?;
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        let mut iterator = self.inner.database.raw_iterator_cf_opt(&family, options);
        iterator.seek(start);
        while let (Some(key), Some(value)) = (iterator.key(), iterator.value()) {
            if !visit(key, value) {
                return Ok(());
            }
            iterator.next();
        }
        iterator
            .status()
            .map_err(|error| self.inner.read_failed(error))
    }

    fn last(&self, column: Column) -> io::Result<Option<(Bytes, Bytes)>> {
        let family = self.inner.family(column)?;
        let mut iterator = self.inner.database.raw_iterator_cf(&family);
        iterator.seek_to_last();
        let last = iterator
            .item()
            .map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        iterator
            .status()
            .map_err(|error| self.inner.read_failed(error))?;
        Ok(last)
    }

    fn write(&self, batch: Vec<Write>) -> io::Result<()> {
        self.writer.write(batch)
    }

    fn persist(&self, batch: Vec<Write>, done: Done) {
        self.writer.enqueue(batch, done);
    }

    fn with_state(&self, read: &mut dyn FnMut(&dyn View)) {
        disable_perf_counters();
        match self.inner.family(Column::State) {
            Ok(family) => RocksView::with_snapshot(&self.inner, family, read),
            Err(error) => read(&Unreadable(error.to_string())),
        }
    }

    fn checkpoint(&self, done: Done<Arc<dyn Checkpoint>>) {
        self.run_on_worker(done, |inner| Ok(inner.checkpoint()? as Arc<dyn Checkpoint>));
    }

    fn current_checkpoint(&self) -> Option<Arc<dyn Checkpoint>> {
        lock(&self.inner.current)
            .clone()
            .map(|current| current as Arc<dyn Checkpoint>)
    }

    fn receive(&self) -> io::Result<Box<dyn IncomingCheckpoint>> {
        let store = self.inner.directory.clone();
        let thread = &self.inner.snapshot_io;
        Ok(Box::new(CheckpointReceiver::new(store, thread)))
    }

    fn install(&self, checkpoint: Arc<dyn Checkpoint>, with: Vec<Write>, done: Done) {
        self.run_on_worker(done, move |inner| {
            let rocks_checkpoint = checkpoint
                .as_any()
                .downcast_ref::<RocksCheckpoint>()
                .and_then(|checkpoint| checkpoint.share());
            match rocks_checkpoint {
                Some(rocks_checkpoint) => inner.install(rocks_checkpoint, with),
                None => Err(io::Error::other(
                    "cannot install a snapshot checkpoint that was created by a different storage engine",
                )),
            }
        });
    }

    fn require_cluster_version(&self, version: ClusterVersion, done: Done) {
        self.run_on_worker(done, move |inner| inner.require_cluster_version(version));
    }

    fn close(&self, done: Done) {
        let inner = self.inner.clone();
        self.worker.run(Box::new(move || done(inner.close())));
    }

    fn scrub(&self, done: Done) {
        let inner = self.inner.clone();
        self.scrubber.run(Box::new(move || done(inner.scrub())));
    }

    fn damage(&self) -> Option<String> {
        self.inner.damage.get().cloned()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(&self.inner.directory)
    }

    fn state_bytes(&self) -> Option<u64> {
        Some(self.inner.state_bytes())
    }

    fn compact(&self, column: Column, start: Bytes, step_bytes: u64, done: Done<Option<Bytes>>) {
        let inner = self.inner.clone();
        let job = move || done(inner.compact(column, &start, step_bytes));
        self.worker.run(Box::new(job));
    }

    fn tune(&self, tuning: Tuning, done: Done) {
        let inner = self.inner.clone();
        let job = move || done(inner.tune(tuning));
        self.worker.run(Box::new(job));
    }
}
