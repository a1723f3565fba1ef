//! Startup checks that a store still contains everything that it has synced.
//!
//! A server that has lost a vote or an acknowledged entry could help to elect a leader that lacks committed writes.
//! Such a server must therefore not start.

use std::io;
use std::path::Path;

use rocksdb::ReadOptions;

use super::options::options;
use super::store_metadata::{ShutdownState as FileSizes, current_manifest};
use super::sync_marker::MarkerContent;
use super::{Database, Inner, damaged, descriptors, open_error, wal};
use crate::storage::engine::Column;

/// Checks the database files. This must run before RocksDB's recovery, which rewrites them.
pub(super) fn verify_files(database: &Path, synced: &MarkerContent) -> io::Result<()> {
    if let Some(corruption) = wal::find_corruption(database)? {
        return Err(damaged(corruption));
    }

    let manifest = current_manifest(database)?;
    let synced_bytes = synced
        .sizes
        .as_ref()
        .and_then(|sizes| sizes.files.get(&manifest));
    wal::verify_manifest(database, synced_bytes.copied().unwrap_or(0))?;

    match &synced.sizes {
        // Compare the file sizes that were recorded in the `synced` file only if they refer to the current RocksDB
        // manifest. Every open starts a new manifest, so sizes recorded with another manifest predate the last recovery
        // and do not apply.
        Some(sizes) if sizes.manifest == manifest => verify_file_sizes(database, sizes),
        _ => Ok(()),
    }
}

fn verify_file_sizes(database: &Path, sizes: &FileSizes) -> io::Result<()> {
    let mut newest_missing = None;
    for (name, synced) in &sizes.files {
        match std::fs::metadata(database.join(name)) {
            Ok(file) if file.len() >= *synced => {}
            Ok(file) => {
                let size = file.len();
                let loss = format!(
                    "db/{name} has {size} bytes, but {synced} bytes were previously synced to disk"
                );
                return Err(damaged(loss));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let number = name.strip_suffix(".log").and_then(|stem| stem.parse().ok());
                newest_missing = newest_missing.max(Some((number.unwrap_or(u64::MAX), name)));
            }
            Err(error) => return Err(error),
        }
    }
    match newest_missing {
        // RocksDB deletes a WAL file once its content is in SST files, so a missing WAL file is an error only if
        // recovery still needs it.
        Some((number, name)) if number == u64::MAX || number >= oldest_needed_wal(database)? => {
            Err(damaged(format!("db/{name} is missing")))
        }
        _ => Ok(()),
    }
}

/// Returns the number of the oldest WAL that the manifest requires for recovery.
fn oldest_needed_wal(path: &Path) -> io::Result<u64> {
    const PROPERTY: &str = "rocksdb.min-log-number-to-keep";
    let options = options();
    let names = Database::list_cf(&options, path).map_err(open_error)?;
    let families = descriptors(&names, 0);
    let database = Database::open_cf_descriptors_read_only(&options, path, families, false);
    let number = database.map_err(open_error)?.property_int_value(PROPERTY);
    let number = number.map_err(open_error)?;
    number.ok_or_else(|| {
        io::Error::other(format!("RocksDB returned no value for property {PROPERTY}"))
    })
}

/// Checks that the recovered database contains as many synced commits as the `synced` file has recorded. Also reads the
/// data to verify the checksum of every block.
pub(super) fn verify_content(store: &Inner, synced: &MarkerContent) -> io::Result<()> {
    let lost = synced.counter.unwrap_or(0);
    let lost = lost.saturating_sub(store.stored_sync_counter()?);
    if lost > 0 {
        return Err(damaged(format!(
            "the write-ahead log in db/ has lost its last {lost} synced commits"
        )));
    }
    // Skip the log column, which `check_integrity` already reads.
    for column in [Column::Meta, Column::State] {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let family = store.family(column)?;
        let mut iterator = store.database.raw_iterator_cf_opt(&family, options);
        iterator.seek_to_first();
        while iterator.valid() {
            iterator.next();
        }
        iterator.status().map_err(open_error)?;
    }
    Ok(())
}
