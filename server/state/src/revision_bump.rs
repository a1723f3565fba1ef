//! Increases the store's revision after a restore from a backup, like etcd's `--bump-revision` with `--mark-compacted`.
//! The store continues at a much later revision, and all earlier history is discarded.

use bytes::Bytes;

use crate::compaction::{COMPACT_REVISIONS, sweep};
use crate::layout::{META_KEY, Meta};
use crate::view::{Mutation, Overlay, StateError, View};

/// The amount by which the revision is increased. It must exceed the number of writes that can have happened since the
/// backup was taken. This value covers about one day at 10,000 writes per second.
const REVISION_BUMP: u64 = 1_000_000_000;

/// Performs one step of increasing the revision after a restore. Each step deletes a bounded amount of history, and the
/// last step adds `REVISION_BUMP` to the revision. Returns the mutations to write, and true if this was the last step.
///
/// A restored state can be older than what clients have already seen. Without the increase, the cluster would reuse
/// revision numbers for different writes, and the clients' watches would miss events. With it, the revisions that
/// clients have seen are reported as compacted, so all clients relist.
pub fn bump_revision(view: &dyn View) -> Result<(Vec<Mutation>, bool), StateError> {
    let mut meta = Meta::read(view)?;
    let mut store = Overlay::new(view);
    meta.compacted = meta.revision;
    sweep(&mut store, &mut meta, COMPACT_REVISIONS)?;
    let done =
        meta.swept == meta.revision && crate::etcd::bump_revision(&mut store, REVISION_BUMP)?;
    if done {
        meta.revision += REVISION_BUMP;
        meta.compacted = meta.revision;
        meta.swept = meta.revision;
    }
    store.put(Bytes::from_static(META_KEY), meta.encode());
    Ok((store.into_mutations(), done))
}
