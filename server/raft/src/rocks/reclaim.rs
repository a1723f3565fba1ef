//! Disk space of the purged log.
//!
//! RocksDB frees what was deleted when it compacts the files that hold it. Compaction follows writes, and nothing is ever
//! written again where the log was purged: its files would stay for good. So they are removed as a whole.

use std::io;

use super::{Inner, to_io_error};
use crate::engine::Column;

impl Inner {
    /// Removes the files that hold nothing but entries before the key `end`, which were purged, and that on the disk.
    pub(super) fn delete_purged_files(&self, end: &[u8]) -> io::Result<()> {
        // RocksDB counts the last key in, and `end` may be the oldest entry that is left.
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

/// The key of the entry before: keys are eight bytes, the most significant first.
fn previous_key(key: &[u8]) -> Option<[u8; 8]> {
    let index = u64::from_be_bytes(key.try_into().ok()?);
    Some(index.checked_sub(1)?.to_be_bytes())
}
