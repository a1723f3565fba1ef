//! Incremental compaction.
//!
//! `Compact` makes old revisions unreadable immediately. Their data is then deleted by the following commands, a
//! bounded number of revisions each, so that no single command stalls the log. The deletion depends only on the log, so
//! every replica deletes the same data at the same index.

use crate::command::EventKind;
use crate::layout::{Meta, changes_key, decode_changes, history_key};
use crate::view::{Overlay, StateError, View};

/// Number of compacted revisions deleted after each transaction. Two would be enough to keep up, because a transaction
/// adds at most one.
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
                // The replaced version is visible only before this revision.
                if change.replaced > 0 {
                    store.delete(history_key(&change.key, change.replaced));
                }
                // A tombstone is needed only to hide the version before it.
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
