//! Compaction. Old revisions become unreadable at once, and their records are deleted in steps.

use super::{Error, MAX_COST, Space, Store, space};
use crate::layout::{Record, changes_key, decode_changes, history_key};
use crate::{EventKind, Overlay, StateError, View};

/// A step ends with the revision at which it reaches this cost, which is about 1,000 overwritten keys.
const STEP_COST: u64 = MAX_COST / 12;

impl Store<'_> {
    pub(super) fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision < 0 || (revision <= self.state.compacted && self.state.compacted > 0) {
            return Err(Error::COMPACTED);
        }
        self.check_revision(revision)?;
        self.state.compacted = revision;
        self.sweep()
    }

    /// Deletes the versions that the next compacted revisions have replaced. The list of the last revision's changes stays,
    /// for watches that start at it.
    pub(super) fn sweep(&mut self) -> Result<(), Error> {
        // Each revision was written within the limit, but deleting it can cost slightly more and must not fail.
        let space = self.space.unlimited();
        while self.state.swept < self.state.compacted && space.cost() < STEP_COST {
            self.pairs.delete(changes_key(self.state.swept as u64));
            self.state.swept += 1;
            let revision = self.state.swept as u64;
            let key = changes_key(revision);
            for change in decode_changes(&key, &space.get(&key)?.unwrap_or_default())? {
                let replaced = history_key(&change.key, change.replaced);
                if change.replaced > 0
                    && let Some(record) = space.get(&replaced)?
                {
                    self.free(&change.key, &Record::decode(&replaced, record)?.value);
                    self.pairs.delete(replaced);
                }
                if change.kind == EventKind::Delete {
                    self.free(&change.key, &[]);
                    self.pairs.delete(history_key(&change.key, revision));
                }
            }
        }
        Ok(self.space.charge(space.cost().min(MAX_COST / 2) as usize)?)
    }
}

/// Performs one step of [`crate::bump_revision`] for this key space. Returns true if it was the last.
pub(crate) fn bump_revision(root: &mut Overlay<'_>, bump: u64) -> Result<bool, StateError> {
    let space = Space::new(root);
    let mut store = Store::new(&space, super::state(root)?);
    if store.state.revision == 1 {
        return Ok(true);
    }
    store.state.compacted = store.state.revision;
    store
        .sweep()
        .map_err(|error| StateError::Storage(error.message.into()))?;
    let Store {
        mut state,
        mut pairs,
        ..
    } = store;
    let is_done = state.swept == state.revision;
    if is_done {
        pairs.delete(changes_key(state.revision as u64));
        state.revision += bump as i64;
        (state.compacted, state.swept) = (state.revision, state.revision);
    }
    space::write(pairs.into_mutations(), root);
    super::write_state(&state, root);
    Ok(is_done)
}
