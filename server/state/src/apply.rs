//! Applies committed commands to the key-value store.

use bytes::Bytes;

use crate::cluster_version::ClusterVersion;
use crate::command::{
    Command, Compare, Event, Operation, OperationResult, Reply, Revision, Txn, TxnReply,
};
use crate::compaction::{COMPACT_REVISIONS, SWEEP_REVISIONS, sweep};
use crate::layout::{Change, META_KEY, Meta, Record, changes_key, encode_changes, live_key};
use crate::view::{Mutation, Overlay, StateError, View};
use crate::{etcd, mvcc};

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
    /// The watch events, in operation order.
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
    /// Present once a command has used the etcd key space.
    etcd: Option<etcd::Changes>,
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
            etcd: None,
            meta,
        }
    }

    pub fn meta(&self) -> Meta {
        self.meta
    }

    pub fn apply(&mut self, command: &Command) -> Result<Step, StateError> {
        let before = self.meta;
        let step = match command {
            Command::Txn(txn) | Command::Sequence(txn) => {
                let step = self.txn(txn, matches!(command, Command::Sequence(_)))?;
                sweep(&mut self.store, &mut self.meta, SWEEP_REVISIONS)?;
                step
            }
            Command::Compact { revision } => self.compact(*revision)?,
            Command::FinalizeVersion { version } => self.finalize_version(*version),
            Command::Etcd(commands) => {
                let changes = match &mut self.etcd {
                    Some(changes) => changes,
                    none => none.insert(etcd::Changes::new(&self.store)?),
                };
                let replies = commands
                    .iter()
                    .map(|encoded| changes.apply(&mut self.store, encoded));
                Step {
                    reply: Reply::Etcd(replies.collect::<Result<_, _>>()?),
                    events: Vec::new(),
                }
            }
            Command::EtcdImport(step) => {
                let changes = match &mut self.etcd {
                    Some(changes) => changes,
                    none => none.insert(etcd::Changes::new(&self.store)?),
                };
                Step {
                    reply: Reply::Etcd(vec![changes.apply_import(&mut self.store, step)?]),
                    events: Vec::new(),
                }
            }
            Command::Future => self.finalize_version(0),
        };
        if self.meta != before {
            self.store
                .put(Bytes::from_static(META_KEY), self.meta.encode());
        }
        Ok(step)
    }

    /// Returns the mutations of all applied commands. They must be written atomically.
    pub fn finish(mut self) -> Vec<Mutation> {
        self.take_etcd_changes();
        self.store.into_mutations()
    }

    /// Returns the effects of the applied commands on the etcd key space.
    pub fn take_etcd_changes(&mut self) -> Option<etcd::Changes> {
        self.etcd
            .take()
            .inspect(|changes| etcd::write_state(&changes.state, &mut self.store))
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

    fn txn(&mut self, txn: &Txn, is_sequence: bool) -> Result<Step, StateError> {
        if let Err(error) = validate(txn) {
            return Ok(rejected(error.to_string()));
        }
        // The first comparison is usually about a key that the transaction writes, so its record is kept for that.
        let mut first_compared = None;
        let mut succeeded = true;
        for compare in &txn.compare {
            let (Compare::ModRevision { key, .. } | Compare::Exists { key }) = compare;
            let record = self.record(key)?;
            succeeded = compare_holds(compare, record.as_ref());
            first_compared.get_or_insert((key, record));
            if !succeeded {
                break;
            }
        }
        let operations = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };

        let mut results = Vec::with_capacity(operations.len());
        let mut changes = Vec::new();
        let mut events = Vec::new();
        for operation in operations {
            let (Operation::Get { key } | Operation::Put { key, .. } | Operation::Delete { key }) =
                operation;
            let record = match first_compared.take_if(|(compared, _)| *compared == key) {
                Some((_, record)) => record,
                None => self.record(key)?,
            };
            let previous = record.map(|record| record.into_key_value(key.clone()));
            let mut write = |value| {
                let (change, event) = mvcc::write(
                    &mut self.store,
                    key.clone(),
                    value,
                    previous.clone(),
                    self.meta.revision + 1,
                );
                changes.push(change);
                events.push(event);
            };
            results.push(match operation {
                Operation::Get { .. } => OperationResult::Get { found: previous },
                Operation::Put { value, .. } => {
                    write(Some(value.clone()));
                    OperationResult::Put { previous }
                }
                Operation::Delete { .. } => {
                    if previous.is_some() {
                        write(None);
                    }
                    OperationResult::Delete { previous }
                }
            });
            if is_sequence {
                self.finish_revision(&mut changes);
            }
        }
        self.finish_revision(&mut changes);
        let reply = Reply::Txn(TxnReply {
            revision: self.meta.revision,
            succeeded,
            results,
        });
        Ok(Step { reply, events })
    }

    fn finish_revision(&mut self, changes: &mut Vec<Change>) {
        if !changes.is_empty() {
            self.meta.revision += 1;
            self.store
                .put(changes_key(self.meta.revision), encode_changes(changes));
            changes.clear();
        }
    }

    fn record(&self, key: &Bytes) -> Result<Option<Record>, StateError> {
        let store_key = live_key(key);
        match self.store.get(&store_key)? {
            None => Ok(None),
            Some(value) => Record::decode(&store_key, value).map(Some),
        }
    }
}

fn compare_holds(compare: &Compare, record: Option<&Record>) -> bool {
    match compare {
        Compare::ModRevision { equals, .. } => {
            record.map_or(0, |record| record.mod_revision) == *equals
        }
        Compare::Exists { .. } => record.is_some(),
    }
}

fn rejected(reason: String) -> Step {
    Step {
        reply: Reply::Rejected { reason },
        events: Vec::new(),
    }
}

/// The reason why a transaction is rejected. Its text becomes the reason in [`Reply::Rejected`].
#[derive(Debug, thiserror::Error)]
enum InvalidTxn {
    #[error("the transaction has {count} {items}; the limit is {MAX_TXN_OPERATIONS}")]
    TooLong { items: &'static str, count: usize },
    #[error("the transaction contains an empty key")]
    EmptyKey,
    #[error("a key of {0} bytes exceeds the limit of {MAX_KEY_BYTES} bytes")]
    KeyTooLong(usize),
    #[error("key {:?} is written twice in one transaction", String::from_utf8_lossy(.0))]
    DuplicateWrite(Bytes),
}

/// Validates a transaction. Both branches are checked, regardless of which one would run.
fn validate(txn: &Txn) -> Result<(), InvalidTxn> {
    for (items, count) in [
        ("comparisons", txn.compare.len()),
        ("operations", txn.success.len()),
        ("operations", txn.failure.len()),
    ] {
        if count > MAX_TXN_OPERATIONS {
            return Err(InvalidTxn::TooLong { items, count });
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
            return Err(InvalidTxn::EmptyKey);
        }
        if key.len() > MAX_KEY_BYTES {
            return Err(InvalidTxn::KeyTooLong(key.len()));
        }
    }

    for operations in [&txn.success, &txn.failure] {
        let mut written = std::collections::BTreeSet::new();
        for operation in operations {
            if let Operation::Put { key, .. } | Operation::Delete { key } = operation
                && !written.insert(key)
            {
                return Err(InvalidTxn::DuplicateWrite(key.clone()));
            }
        }
    }
    Ok(())
}
