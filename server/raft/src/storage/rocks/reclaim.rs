//! Reclaims the disk space of purged log entries and deleted values.
//!
//! RocksDB frees deleted data only when it compacts the files that contain the data. Compaction is driven by writes, so
//! those files remain if a key range is not written again. This module deletes or compacts such files directly.

use std::io;

use bytes::Bytes;
use rocksdb::CompactOptions;

use super::options::compaction_options;
use super::{Inner, LOG, META, free_bytes, to_io_error};
use crate::storage::disk_space::RESERVE_BYTES;
use crate::storage::engine::{Column, Tuning};

impl Inner {
    /// Deletes the SST files that contain only log entries before the key `end`. The purge of those entries must
    /// already be durable.
    pub(super) fn delete_purged_files(&self, end: &[u8]) -> io::Result<()> {
        // RocksDB's range includes its upper bound, but `end` may be the oldest entry that must be kept. Use the
        // preceding key as the bound.
        let Some(last) = previous_key(end) else {
            return Ok(());
        };
        // The deletion writes to the manifest, whose size a clean shutdown records. The next open deletes the files
        // instead.
        let closed = trireme_sync::read(&self.closed);
        if closed.is_some() {
            return Ok(());
        }

        let log = self.family(Column::Log)?;
        let first = [0; 8];
        self.database
            .delete_file_in_range_cf(&log, first, last)
            .map_err(to_io_error)
    }

    /// Returns the size of the state column family's SST files and write buffers.
    pub(super) fn state_bytes(&self) -> u64 {
        let Ok(family) = self.family(Column::State) else {
            return 0;
        };
        let properties = [
            "rocksdb.live-sst-files-size",
            "rocksdb.cur-size-all-mem-tables",
        ];
        let size = |name: &str| self.database.property_int_value_cf(&family, name).ok()?;
        properties.into_iter().filter_map(size).sum()
    }

    /// Compacts about `step_bytes` of a column's files from the key `start`, and returns the key at which to continue.
    /// RocksDB rewrites a file of the last level only if newer data or tombstones overlap it.
    pub(super) fn compact(
        &self,
        column: Column,
        start: &[u8],
        step_bytes: u64,
    ) -> io::Result<Option<Bytes>> {
        self.check_open()?;
        let name = match column {
            Column::Log => LOG.to_owned(),
            Column::Meta => META.to_owned(),
            Column::State => self.state_family(),
        };
        let files = self.database.live_files().map_err(to_io_error)?.into_iter();
        let mut files: Vec<(Vec<u8>, u64)> = files
            .filter(|file| file.column_family_name == name)
            .filter_map(|file| Some((file.end_key?, file.size as u64)))
            .filter(|(last_key, _)| last_key.as_slice() >= start)
            .collect();
        files.sort();

        let mut bytes = 0;
        let end = files.into_iter().find_map(|(last_key, size)| {
            bytes += size;
            (bytes >= step_bytes).then_some(last_key)
        });
        let mut options = CompactOptions::default();

        // Let automatic compactions continue, because writes stall if those fall behind.
        options.set_exclusive_manual_compaction(false);
        let family = self.family_by_name(&name)?;
        self.database
            .compact_range_cf_opt(&family, Some(start), end.as_ref(), &options);
        Ok(end.map(|end| [&end[..], &[0]].concat().into()))
    }

    /// Sets the size of the write buffers and compactions of the log and state column families.
    pub(super) fn tune(&self, tuning: Tuning) -> io::Result<()> {
        self.check_open()?;
        for column in [Column::Log, Column::State] {
            let options = compaction_options(column, tuning, self.write_buffer_bytes)
                .map(|(name, value)| (name, value.to_string()));
            let options = options
                .each_ref()
                .map(|(name, value)| (*name, value.as_str()));
            self.database
                .set_options_cf(&self.family(column)?, &options)
                .map_err(to_io_error)?;
        }
        Ok(())
    }

    /// Returns an error if the disk is full. A scrub must then end, because its checkpoint keeps replaced files on disk.
    pub(super) fn check_reserve(&self) -> io::Result<()> {
        match free_bytes(&self.directory)? < RESERVE_BYTES {
            true => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk is full",
            )),
            false => Ok(()),
        }
    }
}

/// Returns the key of the previous log entry. Keys are big-endian 64-bit indexes.
fn previous_key(key: &[u8]) -> Option<[u8; 8]> {
    let index = u64::from_be_bytes(key.try_into().ok()?);
    Some(index.checked_sub(1)?.to_be_bytes())
}
