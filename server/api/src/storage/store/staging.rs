//! Collects the writes of several requests for one atomic commit.
//!
//! Inside [`collect`], [`Store::commit`] only records its transaction, and the task's reads of keys and prefixes see the
//! recorded writes. The verbs and admission therefore run unchanged: a pod finds its new namespace, two Services get
//! different addresses, and a quota is charged for all objects together.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use trireme_model::status::Status;
use trireme_raft::MAX_COMMAND_BYTES;
use trireme_state::{
    Command, Compare, KeyValue, MAX_TXN_OPERATIONS, Operation, Revision, Txn, TxnReply,
};

use super::{Store, Stored};
use crate::request::errors;

tokio::task_local! {
    static STAGE: RefCell<Stage>;
}

#[derive(Default)]
pub(crate) struct Stage {
    /// The revisions that stored keys must still have at the commit. 0 means that a key must not exist.
    expected: BTreeMap<Bytes, Revision>,
    /// The new values. Each keeps the revision of the value that it replaces, so that preconditions still match.
    written: BTreeMap<Bytes, Option<Stored>>,
    /// The written keys, in the order of their first writes.
    order: Vec<Bytes>,
    bytes: usize,
}

pub(crate) async fn collect<T>(work: impl Future<Output = T>) -> (T, Stage) {
    STAGE
        .scope(RefCell::default(), async {
            (work.await, STAGE.with(RefCell::take))
        })
        .await
}

fn with<T>(work: impl FnOnce(&mut Stage) -> T) -> Option<T> {
    STAGE.try_with(|stage| work(&mut stage.borrow_mut())).ok()
}

pub(crate) fn is_active() -> bool {
    with(|_| ()).is_some()
}

/// Makes the commit depend on a stored key's revision, unless it already does.
pub(crate) fn expect(key: &[u8], revision: Revision) {
    with(|stage| {
        stage
            .expected
            .entry(Bytes::copy_from_slice(key))
            .or_insert(revision);
    });
}

/// Returns `None` if the key was not written, and `Some(None)` if it was deleted.
pub(crate) fn read(key: &str) -> Option<Option<Stored>> {
    with(|stage| stage.written.get(key.as_bytes()).cloned())?
}

/// Applies the recorded writes to the stored keys of a prefix.
pub(super) fn overlay(prefix: &str, kvs: &mut Vec<KeyValue>) {
    with(|stage| {
        kvs.retain(|kv| !stage.written.contains_key(&kv.key));
        for (key, value) in stage
            .written
            .iter()
            .filter(|entry| entry.0.starts_with(prefix.as_bytes()))
        {
            kvs.extend(value.clone().map(|Stored { raw, mod_revision }| KeyValue {
                key: key.clone(),
                value: raw,
                create_revision: mod_revision,
                mod_revision,
                version: 1,
            }));
        }
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
    });
}

pub(super) fn record(store: &Store, txn: Txn) -> Result<TxnReply, Status> {
    let revision_of = |key: &Bytes| {
        store
            .read(&String::from_utf8_lossy(key))
            .map(|found| found.map_or(0, |stored| stored.mod_revision))
    };
    let mut reply = TxnReply {
        revision: store.revision(),
        ..Default::default()
    };
    let mut compared = Vec::new();
    for compare in &txn.compare {
        let (key, equals) = match compare {
            Compare::ModRevision { key, equals } => (key, Some(*equals)),
            Compare::Exists { key } => (key, None),
        };
        let revision = revision_of(key)?;
        if equals.map_or(revision == 0, |expected| expected != revision) {
            return Ok(reply);
        }
        compared.push((key, revision));
    }

    compared
        .into_iter()
        .for_each(|(key, revision)| expect(key, revision));
    for operation in txn.success {
        let (key, value) = match operation {
            Operation::Put { key, value } => (key, Some(value)),
            Operation::Delete { key } => (key, None),
            Operation::Get { .. } => continue,
        };
        let current = revision_of(&key)?;
        expect(&key, current);
        let mod_revision = if current == 0 {
            reply.revision
        } else {
            current
        };
        with(|stage| stage.write(key, value.map(|raw| Stored { raw, mod_revision })))
            .transpose()?;
    }
    reply.succeeded = true;
    Ok(reply)
}

impl Stage {
    fn write(&mut self, key: Bytes, value: Option<Stored>) -> Result<(), Status> {
        let size = |value: &Option<Stored>| value.as_ref().map_or(0, |stored| stored.raw.len());
        self.bytes += size(&value);
        match self.written.insert(key.clone(), value) {
            Some(old) => self.bytes -= size(&old),
            None => self.order.push(key),
        }
        if self.expected.len() >= MAX_TXN_OPERATIONS {
            return Err(Status::bad_request(format!(
                "the transaction touches more than {MAX_TXN_OPERATIONS} objects, addresses and node ports"
            )));
        }
        if self.bytes > MAX_COMMAND_BYTES {
            return Err(errors::too_large(MAX_COMMAND_BYTES));
        }
        Ok(())
    }

    /// Returns whether a written key exists before and after the commit.
    pub fn effect(&self, key: &[u8]) -> Option<(bool, bool)> {
        Some((
            *self.expected.get(key)? > 0,
            self.written.get(key)?.is_some(),
        ))
    }

    /// Returns the new revisions of the written keys, or `None` if another write came first.
    pub async fn commit(&self, store: &Store) -> Result<Option<BTreeMap<Bytes, Revision>>, Status> {
        let keys = self
            .order
            .iter()
            .filter(|key| self.effect(key) != Some((false, false)))
            .cloned();
        let success = keys.clone().map(|key| match self.written[&key].clone() {
            Some(stored) => Operation::Put {
                key,
                value: stored.raw,
            },
            None => Operation::Delete { key },
        });

        let compare = self
            .expected
            .iter()
            .map(|(key, equals)| Compare::ModRevision {
                key: key.clone(),
                equals: *equals,
            });
        let reply = store
            .propose(Command::Sequence(Txn {
                compare: compare.collect(),
                success: success.collect(),
                failure: Vec::new(),
            }))
            .await?;
        Ok(reply
            .succeeded
            .then(|| keys.rev().zip((0..=reply.revision).rev()).collect()))
    }
}
