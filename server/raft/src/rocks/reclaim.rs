//! Reclaims the disk space of purged log entries.
//!
//! RocksDB frees deleted data only when it compacts the files that contain the data. Compaction is driven by writes,
//! and a purged key range is never written again, so its files would remain forever. This module therefore deletes
//! those files directly.

use std::io;

use super::{Inner, to_io_error};
use crate::engine::Column;

impl Inner {
    /// Deletes the SST files that contain only log entries before the key `end`. The purge of those entries must
    /// already be durable.
    pub(super) fn delete_purged_files(&self, end: &[u8]) -> io::Result<()> {
        // RocksDB's range includes its upper bound, but `end` may be the oldest entry that must be kept. Use the
        // preceding key as the bound.
        let Some(last) = previous_key(end) else {
            return Ok(());
        };
        let log = self.family(Column::Log)?;
        let first = [0; 8];
        self.database
            .delete_file_in_range_cf(&log, first, last)
            .map_err(to_io_error)
    }
}

/// Returns the key of the previous log entry. Keys are big-endian 64-bit indexes.
fn previous_key(key: &[u8]) -> Option<[u8; 8]> {
    let index = u64::from_be_bytes(key.try_into().ok()?);
    Some(index.checked_sub(1)?.to_be_bytes())
}
