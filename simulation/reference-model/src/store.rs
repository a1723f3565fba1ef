//! A naive reference model of the state machine, with no regard for efficiency.

use std::collections::BTreeMap;

use bytes::Bytes;
use trireme_state::{
    Command, Compare, EventKind, KeyValue, MemoryView, Operation, RangeError, RangeRequest,
    Revision, StateError, events, meta, range,
};

/// A key's value, create revision, mod revision and version.
type Entry = (Bytes, Revision, Revision, u64);
type State = BTreeMap<Bytes, Entry>;

fn to_entry(kv: KeyValue) -> (Bytes, Entry) {
    let entry = (kv.value, kv.create_revision, kv.mod_revision, kv.version);
    (kv.key, entry)
}

/// A store that keeps a full copy of the state at every revision.
pub struct NaiveStore {
    revisions: Vec<State>,
    compacted: Revision,
}

impl Default for NaiveStore {
    fn default() -> Self {
        NaiveStore {
            // `revisions` is indexed by revision. An empty store is at revision 1, so start with an empty state for
            // both revision 0 and revision 1.
            revisions: vec![State::new(), State::new()],
            compacted: 0,
        }
    }
}

/// A difference between the store and its reference model.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error(transparent)]
    Metadata(#[from] StateError),
    #[error(transparent)]
    Read(#[from] RangeError),
    /// `found` and `expected` are the `Debug` output of the two values.
    #[error("{description}: got {found}, expected {expected}")]
    Differs {
        description: String,
        found: String,
        expected: String,
    },
    #[error("reading events after revision {after} made no progress")]
    EventsStalled { after: Revision },
}

impl NaiveStore {
    pub fn revision(&self) -> Revision {
        self.revisions.len() as Revision - 1
    }

    fn newest(&self) -> &State {
        &self.revisions[self.revisions.len() - 1]
    }

    pub fn apply(&mut self, command: &Command) {
        match command {
            Command::Compact { revision } => {
                if *revision <= self.revision() {
                    self.compacted = self.compacted.max(*revision);
                }
            }
            // The model does not track the cluster version.
            Command::FinalizeVersion { .. }
            | Command::Etcd(_)
            | Command::EtcdImport(_)
            | Command::Future => {}
            Command::Txn(txn) | Command::Sequence(txn) => {
                let holds = txn.compare.iter().all(|compare| match compare {
                    Compare::ModRevision { key, equals } => {
                        self.newest().get(key).map_or(0, |entry| entry.2) == *equals
                    }
                    Compare::Exists { key } => self.newest().contains_key(key),
                });

                let mut state = self.newest().clone();
                let mut changed = false;
                for operation in if holds { &txn.success } else { &txn.failure } {
                    if matches!(command, Command::Sequence(_)) && std::mem::take(&mut changed) {
                        self.revisions.push(state.clone());
                    }
                    let next = self.revision() + 1;
                    match operation {
                        Operation::Get { .. } => {}
                        Operation::Put { key, value } => {
                            let (created, version) =
                                state.get(key).map_or((next, 1), |old| (old.1, old.3 + 1));
                            state.insert(key.clone(), (value.clone(), created, next, version));
                            changed = true;
                        }
                        Operation::Delete { key } => changed |= state.remove(key).is_some(),
                    }
                }
                if changed {
                    self.revisions.push(state);
                }
            }
        }
    }

    /// Reads the keys from `start` to `end` from the real store (`view`) in every supported way, and checks that the
    /// results equal those of this reference model. The error describes the difference.
    pub fn compare(&self, view: &MemoryView, start: &[u8], end: &[u8]) -> Result<(), Mismatch> {
        let meta = meta(view)?;
        check_equal("revision", &meta.revision, &self.revision())?;
        check_equal("compacted", &meta.compacted, &self.compacted)?;
        let all = |revision, limit| RangeRequest {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end),
            revision: Some(revision),
            limit,
            ..RangeRequest::default()
        };
        for (revision, state) in self.revisions.iter().enumerate() {
            let revision = revision as Revision;
            let found = range(view, &all(revision, 0));
            if revision < self.compacted {
                let compacted = RangeError::Compacted {
                    requested: revision,
                    oldest: self.compacted,
                };
                check_equal("a compacted revision", &found, &Err(compacted))?;
                continue;
            }

            let found: State = found?.kvs.into_iter().map(to_entry).collect();
            check_equal(&format!("revision {revision}"), &found, state)?;
            for (key, entry) in state {
                let one = RangeRequest {
                    start: key.clone(),
                    revision: Some(revision),
                    ..RangeRequest::default()
                };
                let one = range(view, &one)?;
                let value = one.kvs.first().map(|kv| &kv.value);
                check_equal("a single-key read", &value, &Some(&entry.0))?;
            }

            let page = range(view, &all(revision, 2))?;
            let rest = state.len().saturating_sub(2);
            check_equal("the length of a page", &page.kvs.len(), &state.len().min(2))?;
            check_equal("`more` of a page", &page.more, &(rest > 0))?;
            check_equal("`remaining` of a page", &page.remaining, &(rest as u64))?;

            // Test both extremes of the byte limit. A limit of `usize::MAX` returns all keys. A limit of 1 returns one
            // key, because the first key is always returned regardless of its size.
            for (limit_bytes, expected_len) in [(usize::MAX, state.len()), (1, state.len().min(1))]
            {
                let page = RangeRequest {
                    limit_bytes,
                    skip_count: true,
                    ..all(revision, 0)
                };
                let page = range(view, &page)?;
                check_equal(
                    "the length of a size-limited page",
                    &page.kvs.len(),
                    &expected_len,
                )?;
                check_equal(
                    "`more` of a size-limited page",
                    &page.more,
                    &(expected_len < state.len()),
                )?;
                check_equal("`remaining` when counting is skipped", &page.remaining, &0)?;
            }
        }
        (self.compacted..=self.revision())
            .try_for_each(|after| self.replay(view, start, end, after))
    }

    /// Checks that replaying the events after a readable revision produces the latest state.
    fn replay(
        &self,
        view: &MemoryView,
        start: &[u8],
        end: &[u8],
        after: Revision,
    ) -> Result<(), Mismatch> {
        let mut state = self.revisions[after as usize].clone();
        let mut at = after;
        loop {
            let page = events(view, start, end, at, 3)?;
            for revision_events in page.revisions {
                for event in revision_events.events {
                    let previous = state.get(&event.kv.key).map(|old| old.0.clone());
                    let reported = event.previous.map(|kv| kv.value);
                    check_equal("an event's previous value", &reported, &previous)?;
                    let revision = event.kv.mod_revision;
                    check_equal("an event's revision", &revision, &revision_events.revision)?;
                    let (key, entry) = to_entry(event.kv);
                    match event.kind {
                        EventKind::Delete => state.remove(&key),
                        EventKind::Put => state.insert(key, entry),
                    };
                }
                let then = &self.revisions[revision_events.revision as usize];
                check_equal("the state after events", &state, then)?;
            }

            if page.through >= page.newest {
                break;
            }
            if page.through <= at {
                return Err(Mismatch::EventsStalled { after: at });
            }
            at = page.through;
        }
        check_equal("the state after all events", &state, self.newest())
    }
}

fn check_equal<T: PartialEq + std::fmt::Debug>(
    description: &str,
    found: &T,
    expected: &T,
) -> Result<(), Mismatch> {
    if found == expected {
        return Ok(());
    }
    Err(Mismatch::Differs {
        description: description.to_owned(),
        found: format!("{found:?}"),
        expected: format!("{expected:?}"),
    })
}
