//! Tracks the size of the revision history, and of the history that compaction has deleted.
//!
//! RocksDB cannot report either size, because a tombstone does not record the size of the value that it deletes.

use std::collections::VecDeque;
use std::sync::Mutex;

use trireme_state::{Meta, Revision};
use trireme_sync::lock;

use crate::storage::applied::RevisionEvents;

/// The history is tracked in segments of at least this size, which takes 16 bytes of memory per segment.
const SEGMENT_BYTES: u64 = 64 << 10;

/// The size of the history and the progress of its deletion. Sizes are uncompressed, and accurate to one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryTotals {
    /// The size of the overwritten and deleted values that the state still contains.
    pub retained_bytes: u64,
    /// The size of the history that has been deleted since the replica started.
    pub swept_bytes: u64,
    /// The number of compacted revisions whose history has not been deleted yet.
    pub unswept_revisions: u64,
}

#[derive(Default)]
pub struct HistorySize(Mutex<Segments>);

#[derive(Default)]
struct Segments {
    /// The last revision and the size of each complete segment, oldest first.
    complete: VecDeque<(Revision, u64)>,
    incomplete_bytes: u64,
    totals: HistoryTotals,
}

impl HistorySize {
    pub fn totals(&self) -> HistoryTotals {
        lock(&self.0).totals
    }

    /// Accounts for the history up to `revision`, which was written before the replica started.
    pub fn add_initial(&self, revision: Revision, bytes: u64) {
        let mut segments = lock(&self.0);
        segments.complete.push_front((revision, bytes));
        segments.totals.retained_bytes += bytes;
    }

    /// Accounts for applied revisions. `meta` is the store's metadata after those revisions.
    pub fn record(&self, meta: Meta, revisions: &[RevisionEvents]) {
        let mut segments = lock(&self.0);
        for revision in revisions {
            let replaced = revision.events.iter().flat_map(|event| &event.previous);
            let bytes: usize = replaced.map(|kv| kv.key.len() + kv.value.len()).sum();
            segments.incomplete_bytes += bytes as u64;
            if segments.incomplete_bytes >= SEGMENT_BYTES {
                let bytes = std::mem::take(&mut segments.incomplete_bytes);
                segments.complete.push_back((revision.revision, bytes));
                segments.totals.retained_bytes += bytes;
            }
        }
        while let Some((last, bytes)) = segments.complete.front().copied()
            && last <= meta.swept
        {
            segments.complete.pop_front();
            segments.totals.retained_bytes -= bytes;
            segments.totals.swept_bytes += bytes;
        }
        segments.totals.unswept_revisions = meta.compacted.saturating_sub(meta.swept);
    }
}
