//! Applies committed commands to the key-value store.

use bytes::Bytes;

use crate::cluster_version::ClusterVersion;
use crate::command::{
    Command, Compare, Event, EventKind, KeyValue, Operation, OperationResult, Reply, Revision, Txn,
    TxnReply,
};
use crate::compaction::{COMPACT_REVISIONS, SWEEP_REVISIONS, sweep};
use crate::layout::{
    Change, META_KEY, Meta, Record, changes_key, encode_changes, history_key, live_key,
};
use crate::view::{Mutation, Overlay, StateError, View};

/// Maximum number of comparisons in a transaction, and maximum number of operations in each of its branches. The limit
/// comfortably exceeds the number of pods that the scheduler binds at once, and is small enough that one command cannot
/// block the application of later log entries for long.
pub const MAX_TXN_OPERATIONS: usize = 4096;

/// Maximum key size. The longest Kubernetes key is below 1 KiB (a name and a namespace of 253 bytes each).
pub const MAX_KEY_BYTES: usize = 4096;

/// The result of applying one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub reply: Reply,
    /// The watch events, in operation order. All have the same revision.
    pub events: Vec<Event>,
}

/// The result of applying a single command, including the mutations to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub reply: Reply,
    pub events: Vec<Event>,
    pub mutations: Vec<Mutation>,
}

/// Applies one command. The returned mutations must be written atomically.
pub fn apply(view: &dyn View, command: &Command) -> Result<Applied, StateError> {
    let mut transition = Transition::new(view)?;
    let step = transition.apply(command)?;
    Ok(Applied {
        reply: step.reply,
        events: step.events,
        mutations: transition.finish(),
    })
}

/// Applies several Raft commands to the key-value store, and collects their changes in one write batch. Each command
/// sees the effects of the earlier ones.
pub struct Transition<'v> {
    store: Overlay<'v>,
    meta: Meta,
}

impl<'v> Transition<'v> {
    pub fn new(view: &'v dyn View) -> Result<Self, StateError> {
        Ok(Transition::at(view, Meta::read(view)?))
    }

    /// Like `new`, but takes the store's current metadata from the caller instead of reading it from `view`. The caller
    /// may already know the metadata, for example because it performed the last write.
    pub fn at(view: &'v dyn View, meta: Meta) -> Self {
        Transition {
            store: Overlay::new(view),
            meta,
        }
    }

    pub fn meta(&self) -> Meta {
        self.meta
    }

    pub fn apply(&mut self, command: &Command) -> Result<Step, StateError> {
        let before = self.meta;
        let step = match command {
            Command::Txn(txn) => {
                let step = self.txn(txn)?;
                sweep(&mut self.store, &mut self.meta, SWEEP_REVISIONS)?;
                step
            }
            Command::Compact { revision } => self.compact(*revision)?,
            Command::FinalizeVersion { version } => self.finalize_version(*version),
            Command::Future => self.finalize_version(0),
        };
        if self.meta != before {
            self.store
                .put(Bytes::from_static(META_KEY), self.meta.encode());
        }
        Ok(step)
    }

    /// Returns the mutations of all applied commands. They must be written atomically.
    pub fn finish(self) -> Vec<Mutation> {
        self.store.into_mutations()
    }

    fn compact(&mut self, revision: Revision) -> Result<Step, StateError> {
        if revision > self.meta.revision {
            let newest = self.meta.revision;
            return Ok(rejected(format!(
                "cannot compact at revision {revision}: the latest revision is {newest}"
            )));
        }
        self.meta.compacted = self.meta.compacted.max(revision);
        sweep(&mut self.store, &mut self.meta, COMPACT_REVISIONS)?;
        let reply = Reply::Compacted {
            revision: self.meta.compacted,
        };
        Ok(Step {
            reply,
            events: Vec::new(),
        })
    }

    fn finalize_version(&mut self, version: ClusterVersion) -> Step {
        let succeeded = version > self.meta.cluster_version;
        self.meta.cluster_version = self.meta.cluster_version.max(version);
        let reply = Reply::Txn(TxnReply {
            revision: self.meta.revision,
            succeeded,
            results: Vec::new(),
        });
        Step {
            reply,
            events: Vec::new(),
        }
    }

    fn txn(&mut self, txn: &Txn) -> Result<Step, StateError> {
        if let Err(reason) = validate(txn) {
            return Ok(rejected(reason));
        }
        let mut succeeded = true;
        for compare in &txn.compare {
            if !self.compare_holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let operations = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let revision = self.meta.revision + 1;
        let mut results = Vec::with_capacity(operations.len());
        let mut changes = Vec::new();
        let mut events = Vec::new();
        for operation in operations {
            let result = match operation {
                Operation::Get { key } => OperationResult::Get {
                    found: self.live(key)?,
                },
                Operation::Put { key, value } => {
                    let (change, event) = self.put(key, value, revision)?;
                    let previous = event.previous.clone();
                    changes.push(change);
                    events.push(event);
                    OperationResult::Put { previous }
                }
                Operation::Delete { key } => match self.delete(key, revision)? {
                    None => OperationResult::Delete { previous: None },
                    Some((change, event)) => {
                        let previous = event.previous.clone();
                        changes.push(change);
                        events.push(event);
                        OperationResult::Delete { previous }
                    }
                },
            };
            results.push(result);
        }
        if !changes.is_empty() {
            self.store
                .put(changes_key(revision), encode_changes(&changes));
            self.meta.revision = revision;
        }
        let reply = Reply::Txn(TxnReply {
            revision: self.meta.revision,
            succeeded,
            results,
        });
        Ok(Step { reply, events })
    }

    fn compare_holds(&self, compare: &Compare) -> Result<bool, StateError> {
        Ok(match compare {
            Compare::ModRevision { key, equals } => {
                let record = self.record(key)?;
                record.map_or(0, |record| record.mod_revision) == *equals
            }
            Compare::Exists { key } => self.record(key)?.is_some(),
        })
    }

    fn record(&self, key: &Bytes) -> Result<Option<Record>, StateError> {
        let store_key = live_key(key);
        match self.store.get(&store_key)? {
            None => Ok(None),
            Some(value) => Record::decode(&store_key, &value).map(Some),
        }
    }

    fn live(&self, key: &Bytes) -> Result<Option<KeyValue>, StateError> {
        Ok(self
            .record(key)?
            .map(|record| record.into_key_value(key.clone())))
    }

    fn put(
        &mut self,
        key: &Bytes,
        value: &Bytes,
        revision: Revision,
    ) -> Result<(Change, Event), StateError> {
        let previous = self.move_to_history(key)?;
        let record = Record {
            create_revision: previous
                .as_ref()
                .map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(0, |old| old.version) + 1,
            value: value.clone(),
        };
        self.store.put(live_key(key), record.encode());
        let change = Change {
            kind: EventKind::Put,
            key: key.clone(),
            replaced: previous.as_ref().map_or(0, |old| old.mod_revision),
        };
        let event = Event {
            kind: EventKind::Put,
            kv: record.into_key_value(key.clone()),
            previous,
        };
        Ok((change, event))
    }

    fn delete(
        &mut self,
        key: &Bytes,
        revision: Revision,
    ) -> Result<Option<(Change, Event)>, StateError> {
        let Some(previous) = self.move_to_history(key)? else {
            return Ok(None);
        };
        let deletion = Record::deletion(revision);
        self.store.delete(live_key(key));
        self.store
            .put(history_key(key, revision), deletion.encode());
        let change = Change {
            kind: EventKind::Delete,
            key: key.clone(),
            replaced: previous.mod_revision,
        };
        let event = Event {
            kind: EventKind::Delete,
            kv: deletion.into_key_value(key.clone()),
            previous: Some(previous),
        };
        Ok(Some((change, event)))
    }

    /// Moves the current version of a key into its history, and returns it.
    fn move_to_history(&mut self, key: &Bytes) -> Result<Option<KeyValue>, StateError> {
        let Some(record) = self.record(key)? else {
            return Ok(None);
        };
        self.store
            .put(history_key(key, record.mod_revision), record.encode());
        Ok(Some(record.into_key_value(key.clone())))
    }
}

fn rejected(reason: String) -> Step {
    Step {
        reply: Reply::Rejected { reason },
        events: Vec::new(),
    }
}

/// Validates a transaction. Both branches are checked, regardless of which one would run.
fn validate(txn: &Txn) -> Result<(), String> {
    for (items, count) in [
        ("comparisons", txn.compare.len()),
        ("operations", txn.success.len()),
        ("operations", txn.failure.len()),
    ] {
        if count > MAX_TXN_OPERATIONS {
            return Err(format!(
                "the transaction has {count} {items}; the limit is {MAX_TXN_OPERATIONS}"
            ));
        }
    }
    let compared = txn.compare.iter().map(|compare| match compare {
        Compare::ModRevision { key, .. } | Compare::Exists { key } => key,
    });
    let touched = txn
        .success
        .iter()
        .chain(&txn.failure)
        .map(|operation| match operation {
            Operation::Put { key, .. } | Operation::Delete { key } | Operation::Get { key } => key,
        });
    for key in compared.chain(touched) {
        if key.is_empty() {
            return Err("the transaction contains an empty key".into());
        }
        if key.len() > MAX_KEY_BYTES {
            return Err(format!(
                "a key of {} bytes exceeds the limit of {MAX_KEY_BYTES} bytes",
                key.len()
            ));
        }
    }
    for operations in [&txn.success, &txn.failure] {
        let mut written = std::collections::BTreeSet::new();
        for operation in operations {
            if let Operation::Put { key, .. } | Operation::Delete { key } = operation
                && !written.insert(key)
            {
                return Err(format!(
                    "key {:?} is written twice in one transaction",
                    String::from_utf8_lossy(key)
                ));
            }
        }
    }
    Ok(())
}
