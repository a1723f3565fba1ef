//! Opens or creates a RocksDB store, and rejects a store that is damaged or belongs to another server.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, RwLock};

use super::lock::Lock;
use super::open_rollback::OpenRollback;
use super::options::{family_options, options, write_buffer_bytes};
use super::snapshot_install::RocksCheckpoint;
use super::snapshot_io::SnapshotIo;
use super::store_metadata::StoreMetadata;
use super::sync_marker::{MarkerContent, SyncMarker};
use super::threads::{Worker, Writer};
use super::{
    Database, Inner, LOG, META, Owner, RocksEngine, STATE_FAMILY_KEY, STATE_PREFIX, descriptors,
    free_bytes, missing, open_error, to_io_error, verify,
};
use crate::storage::engine::{Column, Engine};
use crate::storage::snapshot::{APPLIED, snapshot};
use crate::storage::store_check::{StoreBounds, check_integrity};
use crate::types::damage::damaged;

/// Minimum free disk space required to open a store.
const MIN_FREE_BYTES_TO_OPEN: u64 = 1 << 20;

/// Checks that there is enough free space to open the store. RocksDB creates files when it opens, and crashes if the
/// disk is full.
fn check_free_space(directory: &Path) -> io::Result<()> {
    let free = free_bytes(directory)?;
    if free >= MIN_FREE_BYTES_TO_OPEN {
        return Ok(());
    }
    let reason = format!(
        "the disk is full: {} KiB is free, but opening the store requires {} KiB; free up disk space",
        free >> 10,
        MIN_FREE_BYTES_TO_OPEN >> 10
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, reason))
}

/// Returns true if there is no database yet, apart from leftovers of an interrupted creation.
fn is_new(database: &Path) -> io::Result<bool> {
    if database.join("CURRENT").exists() {
        return Ok(false);
    }
    for entry in std::fs::read_dir(database)? {
        let name = entry?.file_name();
        if name.as_encoded_bytes().ends_with(b".log") || name.as_encoded_bytes().ends_with(b".sst")
        {
            return Err(damaged("db/CURRENT is missing"));
        }
    }
    Ok(true)
}

impl RocksEngine {
    /// Opens or creates the store in `directory`. A store that belongs to another server or cluster, was written by a
    /// later release, or is damaged is rejected with a specific error and left unchanged.
    pub fn open(directory: &Path, owner: &Owner) -> io::Result<RocksEngine> {
        let path = directory.join("db");
        std::fs::create_dir_all(&path)?;
        check_free_space(directory)?;
        let metadata = StoreMetadata::read(directory)?;
        if let Some(metadata) = &metadata {
            metadata.validate(owner, &path)?;
        }

        // RocksDB locks the database only while it is open. Hold a separate lock, so that no other process can open the
        // database while a failed open is being rolled back.
        let lock = Arc::new(Lock::acquire(&path)?);
        let new = is_new(&path)?;
        if new && (owner.member || metadata.is_some()) {
            return Err(damaged(
                "this server is a cluster member, but its store is empty (is its disk mounted?)",
            ));
        }

        let synced = MarkerContent::read(directory)?;
        if !new {
            verify::verify_files(&path, &synced)?;
        }

        let rollback = match new {
            true => None,
            false => Some(OpenRollback::prepare(directory, &path)?),
        };
        let opened =
            RocksEngine::recover(directory, &path, owner, metadata.is_some(), lock.clone());
        let opened = opened.and_then(|(engine, bounds)| {
            verify::verify_content(&engine.inner, &synced)?;
            Ok((engine, bounds))
        });
        let (engine, bounds) = match (opened, rollback) {
            (Ok(opened), rollback) => {
                rollback.map_or(Ok(()), OpenRollback::commit)?;
                opened
            }
            (Err(error), rollback) => {
                rollback.map_or(Ok(()), OpenRollback::roll_back)?;
                return Err(error);
            }
        };

        let inner = &engine.inner;
        let marker = SyncMarker::start(directory, &path, inner.stored_sync_counter()?)?;
        inner.sync_marker.get_or_init(|| marker);
        *trireme_sync::lock(&inner.current) = newest_checkpoint(inner, bounds.purged)?;
        inner.require_cluster_version(bounds.cluster_version)?;
        if let Some(purged) = bounds.purged {
            // Delete SST files that contain only purged Raft log entries. An earlier release or a crash may have left
            // such files behind.
            inner.delete_purged_files(&(purged + 1).to_be_bytes())?;
        }
        Ok(engine)
    }

    /// Opens the database, which replays the WAL, and checks the integrity of the result.
    fn recover(
        directory: &Path,
        path: &Path,
        owner: &Owner,
        has_metadata: bool,
        lock: Arc<Lock>,
    ) -> io::Result<(RocksEngine, StoreBounds)> {
        let write_buffer_bytes = write_buffer_bytes(owner.server);
        let mut options = options();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let mut names: Vec<String> = match path.join("CURRENT").exists() {
            true => Database::list_cf(&options, path).map_err(open_error)?,
            false => Vec::new(),
        };
        for name in ["default", LOG, META] {
            if !names.iter().any(|present| present == name) {
                if has_data(path)? {
                    return Err(damaged(format!("column family {name} is missing")));
                }
                names.push(name.to_owned());
            }
        }

        let families = descriptors(&names, write_buffer_bytes);
        let database =
            Database::open_cf_descriptors(&options, path, families).map_err(open_error)?;
        let state_family = choose_state_family(&database, &names, write_buffer_bytes)?;
        let never_installed = state_family == format!("{STATE_PREFIX}0");
        let inner = Arc::new(Inner {
            directory: directory.to_owned(),
            sync_marker: OnceLock::new(),
            snapshot_io: SnapshotIo::start()?,
            database,
            _lock: lock,
            closed: RwLock::default(),
            scrub_checkpoint: Mutex::default(),
            damage: OnceLock::new(),
            owner: owner.clone(),
            state_family: RwLock::new(state_family),
            write_buffer_bytes,
            current: Mutex::default(),
        });

        let engine = RocksEngine {
            writer: Arc::new(Writer::start(inner.clone())?),
            worker: Arc::new(Worker::start("checkpoint")?),
            scrubber: Arc::new(Worker::start("scrub")?),
            inner,
        };

        // A read can also fail for a reason that leaves the store intact, such as too many open files.
        let bounds =
            check_integrity(&engine).map_err(|error| engine.damage().map_or(error, damaged))?;
        // The applied state can be ahead of the log only after a snapshot install. Stores from Trireme's first release
        // are exempt from this check, because that release could apply entries before writing them to the log. Those
        // stores have no metadata file.
        if has_metadata && never_installed && bounds.applied > bounds.last {
            return Err(damaged("the Raft log ends before the last applied entry"));
        }

        if owner.member && bounds.last.max(bounds.applied).is_none() {
            return Err(damaged(
                "this server is a cluster member, but its store is empty",
            ));
        }

        if bounds.cluster_version > owner.max_cluster_version {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "the store was written by a newer release (cluster version {}; this binary supports up to {}): \
                     start the release that the other servers run",
                    bounds.cluster_version, owner.max_cluster_version
                ),
            ));
        }
        Ok((engine, bounds))
    }
}

/// Returns the newest RocksDB checkpoint of the store, which is the current Raft snapshot. A damaged checkpoint is
/// discarded, and a new one is later created from the state machine's data.
fn newest_checkpoint(
    inner: &Inner,
    purged: Option<u64>,
) -> io::Result<Option<Arc<RocksCheckpoint>>> {
    let Some(newest) = RocksCheckpoint::newest(&inner.directory, &inner.snapshot_io)? else {
        return Ok(None);
    };
    match snapshot(newest.clone()) {
        Ok(found) if found.meta.last_log_id.map(|id| id.index) >= purged => {
            return Ok(Some(newest));
        }
        Ok(_) => tracing::info!(
            "discarding a Raft snapshot that ends before the first retained log entry"
        ),
        Err(error) => {
            tracing::warn!(reason = %error, "discarding a damaged Raft snapshot; it will be rebuilt")
        }
    }
    newest.discard();
    Ok(None)
}

/// Returns true if the files of a database show that it has ever been written to.
fn has_data(path: &Path) -> io::Result<bool> {
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.as_encoded_bytes();
        if name.ends_with(b".sst") || (name.ends_with(b".log") && entry.metadata()?.len() > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name of the active state column family, which is recorded in the meta column. Drops all other state
/// column families, which are leftovers of an interrupted snapshot install.
fn choose_state_family(
    database: &Database,
    names: &[String],
    write_buffer_bytes: usize,
) -> io::Result<String> {
    let meta = database.cf_handle(META).ok_or_else(|| missing(META))?;
    let stored_name = database
        .get_cf(&meta, STATE_FAMILY_KEY)
        .map_err(open_error)?;
    let chosen = match stored_name {
        Some(name) => String::from_utf8(name)
            .map_err(|_| damaged("the name of the state column family is not valid UTF-8"))?,
        None => format!("{STATE_PREFIX}0"),
    };
    for name in names {
        if name.starts_with(STATE_PREFIX) && *name != chosen {
            database.drop_cf(name).map_err(to_io_error)?;
        }
    }

    if !names.contains(&chosen) {
        if database
            .get_cf(&meta, APPLIED)
            .map_err(open_error)?
            .is_some()
        {
            return Err(damaged(format!("column family {chosen} is missing")));
        }
        database
            .create_cf(&chosen, &family_options(Column::State, write_buffer_bytes))
            .map_err(to_io_error)?;
    }
    Ok(chosen)
}
