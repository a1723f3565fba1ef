//! Incremental compaction.
//!
//! The `Compact` command makes old revisions unreadable immediately. Their data is deleted gradually: each subsequent
//! command deletes a bounded number of revisions, so that no single command stalls the log. The deletion depends only
//! on the log, so every replica deletes the same data at the same log index.

use crate::command::EventKind;
use crate::layout::{Meta, changes_key, decode_changes, history_key};
use crate::view::{Overlay, StateError, View};

/// Number of compacted revisions whose data is deleted after each transaction. A transaction adds at most one revision,
/// so any value of two or more deletes revisions faster than they are created.
pub const SWEEP_REVISIONS: u64 = 8;
/// Number of revisions deleted by the `Compact` command itself, about 10 ms of work.
pub const COMPACT_REVISIONS: u64 = 1024;

pub(crate) fn sweep(
    store: &mut Overlay<'_>,
    meta: &mut Meta,
    revisions: u64,
) -> Result<(), StateError> {
    let until = meta.compacted.min(meta.swept + revisions);
    while meta.swept < until {
        let revision = meta.swept + 1;
        let changes_at = changes_key(revision);
        if let Some(value) = store.get(&changes_at)? {
            for change in decode_changes(&changes_at, &value)? {
                // Delete the old version of the key that this revision overwrote or deleted. That version is visible
                // only at earlier revisions, which are now compacted.
                if change.replaced > 0 {
                    store.delete(history_key(&change.key, change.replaced));
                }
                // If this revision deleted the key, remove its tombstone too. The tombstone only served to hide the
                // key's previous version, which has just been deleted.
                if change.kind == EventKind::Delete {
                    store.delete(history_key(&change.key, revision));
                }
            }
            store.delete(changes_at);
        }
        meta.swept = revision;
    }
    Ok(())
}
