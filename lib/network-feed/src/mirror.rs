//! The digests of the records that a node holds.
//!
//! They tell a server which shards to send, verify each update, and reveal which records of a complete shard have changed.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::wire::{Digest, Digests, RecordDifference, RecordHasher, ShardDifference, Sum};

#[derive(Default)]
pub(crate) struct Mirror {
    shards: BTreeMap<String, Shard>,
    digest: Sum,
}

#[derive(Default)]
struct Shard {
    /// The records by their encoded key.
    records: BTreeMap<Box<[u8]>, RecordDigest>,
    digest: Sum,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct RecordDigest {
    value: Sum,
    members: Sum,
}

impl RecordDigest {
    fn total(self) -> Sum {
        self.value + self.members
    }

    /// Returns the digest after a difference that does not delete the record.
    fn after(self, difference: &RecordDifference) -> RecordDigest {
        let hasher = RecordHasher::new(&difference.key);
        let value = difference.value.as_ref();
        RecordDigest {
            value: value.map_or(self.value, |value| hasher.value(value)),
            members: self.members + hasher.members(&difference.added)
                - hasher.members(&difference.removed),
        }
    }
}

impl Mirror {
    pub fn digest(&self) -> Digest {
        self.digest.0
    }

    pub fn digests(&self) -> Digests {
        let shards = self.shards.iter();
        shards
            .map(|(name, shard)| (name.clone(), shard.digest.0))
            .collect()
    }

    /// Applies the difference of a shard, and returns the differences of its records.
    pub fn apply(&mut self, difference: ShardDifference) -> Vec<RecordDifference> {
        let shard = self.shards.entry(difference.name.clone()).or_default();
        let records = match difference.is_complete {
            true => shard.differences_to(difference.records),
            false => difference.records,
        };

        self.digest -= shard.digest;
        for record in &records {
            shard.apply(record);
        }
        self.digest += shard.digest;
        if shard.records.is_empty() {
            self.shards.remove(&difference.name);
        }
        records
    }
}

impl Shard {
    fn apply(&mut self, difference: &RecordDifference) {
        let old = self.records.remove(&*difference.key).unwrap_or_default();
        self.digest -= old.total();
        if !difference.is_deleted {
            let new = old.after(difference);
            self.digest += new.total();
            self.records.insert(Box::from(&*difference.key), new);
        }
    }

    /// Returns the differences that turn this shard into `complete`. A changed record is deleted and created again, because
    /// the mirror does not know its members.
    fn differences_to(&self, complete: Vec<RecordDifference>) -> Vec<RecordDifference> {
        let mut outdated = self.records.clone();
        let mut created = Vec::new();
        for record in complete {
            let held = outdated.get(&*record.key);
            if held.is_some_and(|held| *held == RecordDigest::default().after(&record)) {
                outdated.remove(&*record.key);
            } else {
                created.push(record);
            }
        }

        let deletion = |key| RecordDifference {
            key: Bytes::from(key),
            is_deleted: true,
            ..RecordDifference::default()
        };
        outdated.into_keys().map(deletion).chain(created).collect()
    }
}
