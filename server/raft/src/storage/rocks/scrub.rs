//! The scrub: verifies the files of a running store, so that damage is found while the other replicas are still intact.
//!
//! Reads by the running database cannot do this, because they are served from its caches. A scrub instead creates a
//! checkpoint, opens the checkpoint as a separate database, and reads all of it from the disk. The checkpoint consists of
//! hard links to the SST files and a copy of the manifest. Creating it flushes the write buffers, which makes the older
//! WAL files obsolete, so damage to those files is healed rather than reported.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use rocksdb::{BlockBasedOptions, ColumnFamilyDescriptor, ReadOptions};
use trireme_sync::lock;

use super::options::{options, version_marker_options};
use super::snapshot_install::unused_path;
use super::store_metadata::{StoreMetadata, current_manifest};
use super::{Database, Inner, VERSION_FAMILY_PREFIX, open_error, to_io_error, wal};
use crate::types::damage::{damage_of, damaged, is_io_error};

/// Maximum read rate of a scrub, which leaves most of the disk's bandwidth to the Raft log.
const BYTES_PER_SECOND: u64 = 32 << 20;
/// Number of bytes that are read between two calls of the pacing callback.
const STEP_BYTES: u64 = 1 << 20;
/// Size of one read from the disk. Direct reads get no readahead from the kernel. Each uncompacted file has a
/// buffer of this size.
const READ_BYTES: usize = 128 << 10;

impl Inner {
    /// Verifies all files of the store. Damage is reported only if a second pass confirms it, because a pass can also
    /// fail when a snapshot install replaces the state in the meantime.
    pub(super) fn scrub(&self) -> io::Result<()> {
        match self.scrub_once() {
            Err(error) if damage_of(&error).is_some() => self.scrub_once(),
            result => result,
        }
    }

    /// Scrubs the store after an operation has failed. If damage is the cause, the server must repair itself instead of
    /// exiting. The error alone does not tell, because it can also concern a received snapshot or a new file.
    pub(super) fn diagnose(&self) {
        if self.check_reserve().is_ok()
            && let Err(error) = self.scrub()
            && let Some(cause) = damage_of(&error)
        {
            self.damage.get_or_init(|| cause);
        }
    }

    fn scrub_once(&self) -> io::Result<()> {
        let database = self.directory.join("db");
        StoreMetadata::read(&self.directory)?;
        let manifest = current_manifest(&database)?;
        if !database.join(&manifest).exists() {
            return Err(damaged(format!("db/{manifest} is missing")));
        }
        let path = unused_path(&self.directory, "making-");
        let created = {
            let _creating = lock(&self.scrub_checkpoint);
            self.check_open()?;
            rocksdb::checkpoint::Checkpoint::new(&self.database)
                .and_then(|checkpoint| checkpoint.create_checkpoint(&path))
        };
        // Creating a checkpoint mostly writes, and a failed write says nothing about the stored data.
        created.map_err(|error| match is_io_error(error.as_ref()) {
            true => to_io_error(error),
            false => open_error(error),
        })?;
        let start = Instant::now();
        let verified = verify_database(&path, &mut |bytes| {
            let due = Duration::from_millis(bytes.saturating_mul(1000) / BYTES_PER_SECOND);
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            self.check_reserve()?;
            self.check_open()
        });
        std::fs::remove_dir_all(&path)?;
        verified
    }
}

/// Reads every block of a checkpoint, which verifies the block checksums. Calls `pace` regularly with the
/// number of bytes read so far, and stops if `pace` returns an error.
pub(super) fn verify_database(
    path: &Path,
    pace: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    wal::verify_checkpoint_manifest(path)?;
    let names = Database::list_cf(&options(), path).map_err(open_error)?;
    verify_sizes(
        path,
        &open_uncached(path, &names, false).map_err(open_error)?,
    )?;

    // Bypass the page cache, which may still hold an intact copy of a damaged block. Not every file system supports
    // direct reads.
    let database = open_uncached(path, &names, true)
        .or_else(|_| open_uncached(path, &names, false))
        .map_err(open_error)?;
    let mut bytes = 0;
    let mut next_step = STEP_BYTES;
    for family in names.iter().filter_map(|name| database.cf_handle(name)) {
        let mut read = ReadOptions::default();
        read.set_readahead_size(READ_BYTES);
        let mut iterator = database.raw_iterator_cf_opt(&family, read);
        iterator.seek_to_first();
        while let Some((key, value)) = iterator.item() {
            bytes += (key.len() + value.len()) as u64;
            if bytes >= next_step {
                next_step = bytes + STEP_BYTES;
                pace(bytes)?;
            }
            iterator.next();
        }
        iterator.status().map_err(open_error)?;
    }
    Ok(())
}

/// Checks that no SST file has been truncated. RocksDB aborts the process if a direct read ends before the expected end
/// of a file, so this check must come first.
pub(super) fn verify_sizes(path: &Path, database: &Database) -> io::Result<()> {
    for file in database.live_files().map_err(open_error)? {
        let name = file.name.trim_start_matches('/');
        let size = std::fs::metadata(path.join(name))?.len();
        if size < file.size as u64 {
            let expected = file.size;
            return Err(damaged(format!(
                "{name} has {size} bytes instead of {expected}"
            )));
        }
    }
    Ok(())
}

fn open_uncached(path: &Path, names: &[String], direct: bool) -> Result<Database, rocksdb::Error> {
    let mut database = options();
    database.set_use_direct_reads(direct);
    database.set_max_file_opening_threads(1);
    let families = names.iter().map(|name| {
        let mut family = match name.strip_prefix(VERSION_FAMILY_PREFIX) {
            Some(version) => version_marker_options(version),
            None => rocksdb::Options::default(),
        };
        let mut table = BlockBasedOptions::default();
        table.disable_cache();
        // A file's filter block is read, and therefore verified, only if a filter is configured.
        table.set_bloom_filter(10.0, false);
        family.set_block_based_table_factory(&table);
        ColumnFamilyDescriptor::new(name, family)
    });
    Database::open_cf_descriptors_read_only(&database, path, families, false)
}
