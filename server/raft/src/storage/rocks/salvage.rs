//! Salvage: copies what is readable from a damaged store into a new store, and reports what is not.
//!
//! The damaged store is never modified. It is read in up to two ways:
//!
//! 1. *As it is.* A read that succeeds returns the current value, because RocksDB fails any read that needs a damaged
//!    block. A scan resumes after each damaged block, which leaves gaps.
//! 2. *Without its damaged files,* through a [rebuilt](super::rebuild) manifest. This fills the gaps, but may return
//!    values that were overwritten or deleted later. Each key that is found this way is therefore read again from the
//!    original, and is reported if that read fails.

use std::io;
use std::path::Path;

use bytes::Bytes;
use rocksdb::DBRawIteratorWithThreadMode;

use super::lock::Lock;
use super::options::options;
use super::rebuild::{WRITE_BUFFER_BYTES, rebuild};
use super::sync_marker::{COUNTER_KEY, MarkerContent};
use super::{
    Database, Family, LOG, META, RocksEngine, STATE_FAMILY_KEY, STATE_PREFIX, descriptors, missing,
    to_io_error, verify,
};
use crate::storage::engine::{Column, Engine, Write};

/// Size of each write batch.
const BATCH_BYTES: usize = 4 << 20;

type Cursor<'a> = DBRawIteratorWithThreadMode<'a, Database>;

/// A part of a damaged store that could not be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Store keys between these two readable keys may be missing. `None` stands for the start or the end of the store.
    Gap {
        /// The last readable key before the gap.
        after: Option<Bytes>,
        /// The first readable key after the gap.
        before: Option<Bytes>,
    },
    /// The current value of this store key is unreadable. An earlier value was salvaged instead.
    Outdated(Bytes),
    /// The most recent writes may be missing, for this reason.
    RecentWrites(String),
    /// The database cannot be opened, for this reason. Any key may be missing, outdated, or deleted long ago.
    Unverified(String),
}

/// A store that is open for salvage.
pub struct DamagedStore {
    database: Database,
    state_family: String,
    /// The database directory from which a copy can be rebuilt, or `None` if `database` is that copy.
    original: Option<std::path::PathBuf>,
    /// The directory for the rebuilt copy.
    scratch: std::path::PathBuf,
    _lock: Option<Lock>,
    pub losses: Vec<Loss>,
}

impl DamagedStore {
    /// Opens the store in `directory` read-only. `scratch` is a directory for temporary files that does not exist yet.
    pub fn open(directory: &Path, scratch: &Path) -> io::Result<DamagedStore> {
        let path = directory.join("db");
        let lock = match Lock::acquire(&path) {
            Ok(lock) => Some(lock),
            // No server can be using a disk that has become read-only.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => None,
            Err(error) => return Err(error),
        };

        let mut losses = Vec::new();
        let (database, names, original) = match open_original(directory, &mut losses) {
            Ok((database, names)) => (database, names, Some(path.clone())),
            Err(error) => {
                losses.push(Loss::Unverified(error.to_string()));
                let (database, names) = rebuild(&path, scratch)?;
                (database, names, None)
            }
        };

        Ok(DamagedStore {
            state_family: state_family(&database, &names)?,
            database,
            original,
            scratch: scratch.to_owned(),
            _lock: lock,
            losses,
        })
    }

    /// Returns a record of the Raft metadata.
    pub fn meta_record(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let family = family(&self.database, META)?;
        read_key(&self.database, &family, key)
    }

    /// Copies the consecutive log entries that begin with the index `first`.
    pub fn copy_log(&mut self, first: u64, target: &RocksEngine) -> io::Result<()> {
        let Some(family) = self.database.cf_handle(LOG) else {
            let reason = "the Raft log is missing".to_owned();
            self.losses.push(Loss::RecentWrites(reason));
            return Ok(());
        };

        let mut batch = Batch::new(target, Column::Log);
        let mut cursor = self.database.raw_iterator_cf(&family);
        let mut next = first;
        cursor.seek(next.to_be_bytes());
        while let Some((key, value)) = cursor.item()
            && key == next.to_be_bytes()
        {
            batch.put(key, value)?;
            next += 1;
            cursor.next();
        }

        if cursor.valid() || cursor.status().is_err() {
            let reason = format!("the Raft log is unreadable from entry {next} onward");
            self.losses.push(Loss::RecentWrites(reason));
        }
        batch.flush()
    }

    /// Copies the state machine's data.
    pub fn copy_state(&mut self, target: &RocksEngine) -> io::Result<()> {
        let mut batch = Batch::new(target, Column::State);
        let gaps = self.copy_readable(&mut batch)?;
        let outdated = self.fill_gaps(&gaps, &mut batch)?;

        let gaps = gaps.into_iter();
        self.losses
            .extend(gaps.map(|Gap { after, before }| Loss::Gap { after, before }));
        self.losses.extend(outdated.into_iter().map(Loss::Outdated));
        batch.flush()
    }

    /// Copies the keys that a scan can reach, and returns the ranges that it had to skip.
    fn copy_readable(&self, batch: &mut Batch<'_>) -> io::Result<Vec<Gap>> {
        let family = family(&self.database, &self.state_family)?;
        let new_cursor = || self.database.raw_iterator_cf(&family);
        let mut gaps = Vec::new();
        let mut last_key: Option<Bytes> = None;

        let mut cursor = new_cursor();
        cursor.seek_to_first();
        loop {
            while let Some((key, value)) = cursor.item() {
                last_key = Some(batch.put(key, value)?);
                cursor.next();
            }
            if cursor.status().is_ok() {
                return Ok(gaps);
            }

            let resumed = resume_after(last_key.as_deref().unwrap_or_default(), &new_cursor);
            let next_key = resumed.as_ref().and_then(|cursor| cursor.key());
            gaps.push(Gap {
                after: last_key.clone(),
                before: next_key.map(Bytes::copy_from_slice),
            });
            match resumed {
                Some(resumed) => cursor = resumed,
                None => return Ok(gaps),
            }
        }
    }

    /// Copies the keys that the intact files have in the gaps. Returns the keys whose current value is unreadable.
    fn fill_gaps(&self, gaps: &[Gap], batch: &mut Batch<'_>) -> io::Result<Vec<Bytes>> {
        let mut outdated = Vec::new();
        let Some(original) = self.original.as_ref().filter(|_| !gaps.is_empty()) else {
            return Ok(outdated);
        };
        let (rebuilt, _) = rebuild(original, &self.scratch)?;
        let Some(rebuilt_family) = rebuilt.cf_handle(&self.state_family) else {
            return Ok(outdated);
        };
        let family = family(&self.database, &self.state_family)?;

        for gap in gaps {
            let mut cursor = rebuilt.raw_iterator_cf(&rebuilt_family);
            cursor.seek(gap.after.as_deref().unwrap_or_default());
            while let Some((key, earlier_value)) = cursor.item()
                && gap.before.as_deref().is_none_or(|before| key < before)
            {
                match self.database.get_cf(&family, key) {
                    Ok(Some(value)) => drop(batch.put(key, &value)?),
                    Ok(None) => {}
                    Err(_) => outdated.push(batch.put(key, earlier_value)?),
                }
                cursor.next();
            }
        }
        Ok(outdated)
    }
}

/// The keys between two readable keys.
struct Gap {
    after: Option<Bytes>,
    before: Option<Bytes>,
}

/// Returns a cursor at the first readable key after the damage that follows `last_key`, or `None` if there is none.
fn resume_after<'a>(last_key: &[u8], new_cursor: &dyn Fn() -> Cursor<'a>) -> Option<Cursor<'a>> {
    let mut cursor = successors(last_key).find_map(|start| {
        let mut cursor = new_cursor();
        cursor.seek(start);
        cursor.status().is_ok().then_some(cursor)
    })?;
    if !cursor.valid() {
        cursor.seek_to_last();
    }

    // The seek may have skipped readable keys, so go back to the end of the damage. A key that can be read backwards
    // must also be reachable by a seek, which may have to read other blocks.
    let mut skipped = Vec::new();
    while let Some(key) = cursor.key().filter(|key| *key > last_key) {
        skipped.push(key.to_vec());
        cursor.prev();
    }
    skipped.into_iter().rev().find_map(|key| {
        let mut cursor = new_cursor();
        cursor.seek(key);
        cursor.valid().then_some(cursor)
    })
}

/// Returns keys that sort after `key` at increasing distances: `abd`, `abe`, ..., `ac`, `ad`, ..., `b`, `c` for `abc`.
fn successors(key: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let key = match key.is_empty() {
        true => vec![0],
        false => key.to_vec(),
    };
    (0..key.len()).rev().flat_map(move |position| {
        let prefix = key[..position].to_vec();
        let greater_bytes = (key[position]..=u8::MAX).skip(1);
        greater_bytes.map(move |byte| [&prefix[..], &[byte]].concat())
    })
}

/// Opens the store in `directory` with its own manifest, and adds lost recent writes to `losses`. Fails if the manifest
/// is damaged. A truncated one opens without an error, but omits files or column families.
fn open_original(directory: &Path, losses: &mut Vec<Loss>) -> io::Result<(Database, Vec<String>)> {
    let path = directory.join("db");
    let (database, names) = open_read_only(&path)?;
    if !names.iter().any(|name| name.starts_with(STATE_PREFIX)) {
        return Err(missing("state"));
    }

    if let Err(error) = check_recent_writes(directory, &database) {
        if has_unlisted_table(&path, &database)? {
            return Err(error);
        }
        losses.push(Loss::RecentWrites(error.to_string()));
    }
    Ok((database, names))
}

/// Returns true if the directory has an SST file that the manifest does not list. A crash can leave one too.
fn has_unlisted_table(path: &Path, database: &Database) -> io::Result<bool> {
    let listed = database.live_files().map_err(to_io_error)?.len();
    let mut present = 0;
    for entry in std::fs::read_dir(path)? {
        present += usize::from(entry?.file_name().as_encoded_bytes().ends_with(b".sst"));
    }
    Ok(present > listed)
}

fn open_read_only(path: &Path) -> io::Result<(Database, Vec<String>)> {
    let names = Database::list_cf(&options(), path).map_err(to_io_error)?;
    let families = descriptors(&names, WRITE_BUFFER_BYTES);
    let database = Database::open_cf_descriptors_read_only(&options(), path, families, false);
    let database = database.map_err(to_io_error)?;

    // RocksDB can abort the process when it reads a truncated file.
    super::scrub::verify_sizes(path, &database)?;
    Ok((database, names))
}

/// Reads a key with an iterator, because a rebuilt database does not support point lookups. Falls back to one, because
/// in the original database it needs fewer blocks to be intact.
fn read_key(database: &Database, family: &Family<'_>, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut cursor = database.raw_iterator_cf(family);
    cursor.seek(key);
    if cursor.status().is_err() {
        return database.get_cf(family, key).map_err(to_io_error);
    }
    let found = cursor.item().filter(|(found, _)| *found == key);
    Ok(found.map(|(_, value)| value.to_vec()))
}

/// Fails if the WAL or the manifest has lost writes that were synced.
fn check_recent_writes(directory: &Path, database: &Database) -> io::Result<()> {
    let synced = MarkerContent::read(directory)?;
    let stored = database.get_cf(&family(database, META)?, COUNTER_KEY);
    let stored = stored.map_err(to_io_error)?.unwrap_or_default();
    let stored = stored.try_into().map_or(0, u64::from_be_bytes);
    let lost = synced.counter.unwrap_or(0).saturating_sub(stored);
    if lost > 0 {
        let message = format!("the write-ahead log has lost its last {lost} synced commits");
        return Err(io::Error::other(message));
    }
    verify::verify_files(&directory.join("db"), &synced)
}

/// Returns the name of the state column family. If the record of that name is unreadable, chooses the oldest family,
/// because a newer one belongs to a snapshot install that may be incomplete.
fn state_family(database: &Database, names: &[String]) -> io::Result<String> {
    let recorded = database
        .cf_handle(META)
        .and_then(|meta| read_key(database, &meta, STATE_FAMILY_KEY).ok()?)
        .and_then(|name| String::from_utf8(name).ok())
        .filter(|name| names.contains(name));
    let oldest = names.iter().find(|name| name.starts_with(STATE_PREFIX));
    recorded
        .or_else(|| oldest.cloned())
        .ok_or_else(|| io::Error::other("the store has no readable objects"))
}

fn family<'a>(database: &'a Database, name: &str) -> io::Result<Family<'a>> {
    database.cf_handle(name).ok_or_else(|| missing(name))
}

/// Collects the writes to one column of the new store.
struct Batch<'a> {
    target: &'a RocksEngine,
    column: Column,
    writes: Vec<Write>,
    bytes: usize,
}

impl<'a> Batch<'a> {
    fn new(target: &'a RocksEngine, column: Column) -> Self {
        Self {
            target,
            column,
            writes: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds a key and its value, and returns a copy of the key.
    fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<Bytes> {
        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len() + value.len();
        self.writes.push(Write::Put {
            column: self.column,
            key: key.clone(),
            value: Bytes::copy_from_slice(value),
        });
        if self.bytes >= BATCH_BYTES {
            self.flush()?;
        }
        Ok(key)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.bytes = 0;
        self.target.write(std::mem::take(&mut self.writes))
    }
}
