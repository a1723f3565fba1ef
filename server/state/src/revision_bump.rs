//! Going on at a much later revision, without the history before it.

use bytes::Bytes;

use crate::compaction::{COMPACT_REVISIONS, sweep};
use crate::layout::{META_KEY, Meta};
use crate::view::{Mutation, Overlay, StateError, View};

/// More than a cluster writes in the time that a copy of its state can be behind: at 10,000 a second, a day's.
const REVISION_BUMP: u64 = 1_000_000_000;

/// A step of it: what to write, and whether that was the last.
///
/// A state that is older than what clients have seen would give revisions out again that they know with other contents,
/// and their watches would miss what happens up to them. After this all of them are told that theirs is gone, and list anew.
pub fn bump_revision(view: &dyn View) -> Result<(Vec<Mutation>, bool), StateError> {
    let mut meta = Meta::read(view)?;
    let mut store = Overlay::new(view);
    meta.compacted = meta.revision;
    sweep(&mut store, &mut meta, COMPACT_REVISIONS)?;
    let done = meta.swept == meta.revision;
    if done {
        meta.revision += REVISION_BUMP;
        meta.compacted = meta.revision;
        meta.swept = meta.revision;
    }
    store.put(Bytes::from_static(META_KEY), meta.encode());
    Ok((store.into_mutations(), done))
}
