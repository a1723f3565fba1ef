//! Opens the intact files of a database whose manifest is damaged or refers to a damaged file.
//!
//! RocksDB's own `RepairDB` cannot do this. In release 7.8, it fails if the sequence numbers of two files overlap,
//! which is usual in a busy store. It also drops the files that were imported from a snapshot. This module therefore
//! writes a manifest that puts all files in level 0. Iterators merge such files by the sequence numbers of their keys.
//! Point lookups trust the order of the files instead, and must not be used.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rocksdb::DBRecoveryMode;

use super::options::options;
use super::table_properties::{TableFamily, family_of};
use super::{Database, LOG, META, STATE_PREFIX, descriptors, to_io_error, wal};
use crate::protocol::codec::Codec;

/// Write buffer size for a database that is opened read-only, and must hold the content of its WAL.
pub const WRITE_BUFFER_BYTES: usize = 4 << 20;
const MANIFEST: &str = "MANIFEST-000001";
/// RocksDB's highest sequence number. As the last one of an imported file, it means that the file states its own.
const MAX_SEQUENCE: u64 = (1 << 56) - 1;
/// A sequence number and a file number that no store reaches.
const UNREACHED_NUMBER: u64 = 1 << 55;

/// The tags of the fields of a manifest record, from RocksDB's `db/version_edit.h`.
mod tag {
    pub const LOG_NUMBER: u64 = 2;
    pub const NEXT_FILE_NUMBER: u64 = 3;
    pub const LAST_SEQUENCE: u64 = 4;
    pub const NEW_FILE: u64 = 100;
    pub const FAMILY: u64 = 200;
    pub const ADD_FAMILY: u64 = 201;
}

/// An SST file.
#[derive(Clone)]
struct Table {
    path: PathBuf,
    number: u64,
    size_bytes: u64,
    family: TableFamily,
}

/// Opens the WAL and the intact SST files of the database in `path`, through links in the new directory `scratch`.
/// Returns the database and the names of its column families.
pub fn rebuild(path: &Path, scratch: &Path) -> io::Result<(Database, Vec<String>)> {
    let mut tables = Vec::new();
    let mut wals = Vec::new();
    for entry in std::fs::read_dir(path.canonicalize()?)? {
        let file = entry?.path();
        match file.extension().and_then(|suffix| suffix.to_str()) {
            Some("sst") => tables.extend(Table::read(file)),
            // An unreadable file would keep the database from opening.
            Some("log") if std::fs::read(&file).is_ok() => wals.push(file),
            _ => {}
        }
    }

    tables.sort_by_key(|table| table.number);
    tables.retain(|table| table.is_intact(&scratch.join(table.number.to_string())));
    open(&tables, &wals, &scratch.join("all"))
}

impl Table {
    fn read(path: PathBuf) -> Option<Table> {
        Some(Table {
            number: path.file_stem()?.to_str()?.parse().ok()?,
            size_bytes: path.metadata().ok()?.len(),
            family: family_of(&path)?,
            path,
        })
    }

    /// Returns true if every block is readable. `scratch` is a new directory.
    fn is_intact(&self, scratch: &Path) -> bool {
        let Ok((database, names)) = open(std::slice::from_ref(self), &[], scratch) else {
            return false;
        };
        let mut families = names.iter().filter_map(|name| database.cf_handle(name));
        families.all(|family| {
            let mut cursor = database.raw_iterator_cf(&family);
            cursor.seek_to_first();
            while cursor.valid() {
                cursor.next();
            }
            cursor.status().is_ok()
        })
    }
}

fn open(
    tables: &[Table],
    wals: &[PathBuf],
    directory: &Path,
) -> io::Result<(Database, Vec<String>)> {
    std::fs::create_dir_all(directory)?;
    for file in tables.iter().map(|table| &table.path).chain(wals) {
        symlink(file, directory.join(file.file_name().unwrap_or_default()))?;
    }
    let families = families_of(tables);
    std::fs::write(directory.join(MANIFEST), manifest(&families, tables))?;
    std::fs::write(directory.join("CURRENT"), format!("{MANIFEST}\n"))?;

    let mut options = options();
    options.set_wal_recovery_mode(DBRecoveryMode::SkipAnyCorruptedRecord);
    let names: Vec<String> = families.into_values().collect();
    let descriptors = descriptors(&names, WRITE_BUFFER_BYTES);
    let database = Database::open_cf_descriptors_read_only(&options, directory, descriptors, false);
    Ok((database.map_err(to_io_error)?, names))
}

/// Returns the names of the column families by ID. The WAL refers to them by ID.
fn families_of(tables: &[Table]) -> BTreeMap<u64, String> {
    let mut families = BTreeMap::new();
    for TableFamily { id, name } in tables.iter().map(|table| &table.family) {
        if name.starts_with(STATE_PREFIX) && !families.values().any(|known| known == name) {
            families.insert(*id, name.clone());
        }
    }

    // A new store creates its column families in this order.
    if families.is_empty() {
        families.insert(3, format!("{STATE_PREFIX}0"));
    }
    families.extend([(1, LOG.to_owned()), (2, META.to_owned())]);
    families
}

fn manifest(families: &BTreeMap<u64, String>, tables: &[Table]) -> Vec<u8> {
    let mut manifest = Vec::new();
    for (id, name) in families {
        let mut record = numbers(&[tag::FAMILY, *id, tag::LOG_NUMBER, 0, tag::ADD_FAMILY]);
        name.put(&mut record);
        wal::append_record(&mut manifest, &record);
    }

    // Only the state is imported, and its current column family is the newest one.
    let newest_family = families.keys().next_back().copied();
    for table in tables {
        let family = match table.family.name.is_empty() {
            true => newest_family,
            false => Some(table.family.id).filter(|id| families.contains_key(id)),
        };
        if let Some(family) = family {
            wal::append_record(&mut manifest, &new_file_record(family, table));
        }
    }

    let counters = [
        [tag::LOG_NUMBER, 0],
        [tag::NEXT_FILE_NUMBER, UNREACHED_NUMBER],
        [tag::LAST_SEQUENCE, UNREACHED_NUMBER],
    ];
    wal::append_record(&mut manifest, &numbers(counters.as_flattened()));
    manifest
}

/// Returns the record that adds a file to level 0, with a key range that contains all keys.
fn new_file_record(family: u64, table: &Table) -> Vec<u8> {
    const LEVEL: u64 = 0;
    const LAST_KEY: [u8; 16] = [0xFF; 16];

    let mut record = numbers(&[tag::FAMILY, family, tag::NEW_FILE, LEVEL]);
    record.extend(numbers(&[table.number, table.size_bytes]));
    internal_key(&[], MAX_SEQUENCE).put(&mut record);
    internal_key(&LAST_KEY, 0).put(&mut record);
    // RocksDB only requires the files of level 0 to differ in their first sequence number.
    record.extend(numbers(&[table.number, MAX_SEQUENCE]));
    record
}

/// Returns a key with its sequence number and the type of a value.
fn internal_key(key: &[u8], sequence: u64) -> bytes::Bytes {
    const VALUE_TYPE: u64 = 1;

    let trailer = (sequence << 8) | VALUE_TYPE;
    [key, &trailer.to_le_bytes()].concat().into()
}

/// Encodes numbers as varints.
fn numbers(values: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for value in values {
        value.put(&mut bytes);
    }
    bytes
}
