//! The records of a publisher, and the log of their recent differences.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;

use crate::wire::{Key, RecordDifference, RecordHasher, RecordKind, ShardDifference, Sum, encode};

/// A node that reconnects after a few changes receives only a small part of a large cluster.
const CLUSTER_SHARDS: u64 = 256;
/// Limits of the log. A subscription that falls behind it must start again. The latest batch is kept whatever its size.
const MAX_LOG_BATCHES: usize = 1024;
const MAX_LOG_BYTES: usize = 16 << 20;

/// Clones share their content, because each subscription has dozens. Every subscription looks them up in every batch, so
/// a hash of the content comes first and decides most comparisons.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShardId {
    Cluster(u64),
    Namespace { hash: u64, name: Arc<str> },
    PeerSet { hash: u64, key: Arc<Key> },
}

impl ShardId {
    pub fn of(key: &Key) -> ShardId {
        match key.kind() {
            RecordKind::Node | RecordKind::Service | RecordKind::EndpointSlice => {
                ShardId::Cluster(RecordHasher::new(&encode(key)).key() % CLUSTER_SHARDS)
            }
            _ if key.namespace.is_empty() => ShardId::PeerSet {
                hash: ordering_hash((&key.name, &key.qualifier)),
                key: Arc::new(key.clone()),
            },
            _ => ShardId::namespace(&key.namespace),
        }
    }

    pub fn namespace(name: &str) -> ShardId {
        ShardId::Namespace {
            hash: ordering_hash(name),
            name: name.into(),
        }
    }

    pub fn cluster() -> impl Iterator<Item = ShardId> {
        (0..CLUSTER_SHARDS).map(ShardId::Cluster)
    }
}

/// Returns a hash that only orders the shards in memory, so it may differ between releases.
fn ordering_hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// The name of the shard in updates and digests. Nodes do not interpret it.
impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShardId::Cluster(number) => write!(f, "{number}"),
            ShardId::Namespace { name, .. } => write!(f, "/{name}"),
            ShardId::PeerSet { key, .. } => {
                write!(f, "{};{};{}", key.kind, key.name, key.qualifier)
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct Table {
    shards: BTreeMap<ShardId, Shard>,
    /// The sum of the digests of the cluster shards.
    cluster_digest: Sum,
    unpublished: BTreeMap<Key, Unpublished>,
    log: VecDeque<Batch>,
    log_bytes: usize,
    published_batches: u64,
}

#[derive(Default)]
struct Shard {
    records: BTreeMap<Key, Record>,
    digest: Sum,
    /// The encoding of the whole shard, which all nodes that connect before its next change share.
    encoded: OnceLock<Bytes>,
}

#[derive(Default)]
struct Record {
    value: Bytes,
    /// How often each member was added. Two pods can have the same IP while the status of the older one is outdated.
    members: BTreeMap<Box<[u8]>, u32>,
}

impl Record {
    fn copy_members(&self) -> Vec<Bytes> {
        self.members.keys().cloned().map(Bytes::from).collect()
    }
}

/// How a record differs from its published state.
struct Unpublished {
    /// The published value, or `None` if the record is new.
    old_value: Option<Bytes>,
    added: BTreeSet<Bytes>,
    removed: BTreeSet<Bytes>,
}

/// The encoded differences of one call of [`Table::publish`].
pub(crate) struct Batch {
    /// The differences of all cluster shards.
    pub cluster: Bytes,
    pub others: BTreeMap<ShardId, ShardChange>,
    /// The namespaces whose nodes may need other peer sets than before.
    pub changed_imports: BTreeSet<ShardId>,
}

pub(crate) struct ShardChange {
    /// The encoded difference.
    pub difference: Bytes,
    /// The amount by which the shard's digest has changed.
    pub digest_change: Sum,
}

impl Batch {
    fn bytes(&self) -> usize {
        let others = self.others.values().map(|change| change.difference.len());
        self.cluster.len() + others.sum::<usize>()
    }
}

/// Changes one record.
pub(crate) struct RecordEditor<'a> {
    record: &'a mut Record,
    unpublished: &'a mut Unpublished,
}

impl RecordEditor<'_> {
    pub fn set_value(&mut self, value: Bytes) {
        self.record.value = value;
    }

    pub fn add_member(&mut self, member: Bytes) {
        let count = self.record.members.entry(Box::from(&*member)).or_default();
        *count += 1;
        if *count == 1 && !self.unpublished.removed.remove(&member) {
            self.unpublished.added.insert(member);
        }
    }

    pub fn remove_member(&mut self, member: Bytes) {
        match self.record.members.get_mut(&*member) {
            None => {}
            Some(1) => self.discard_member(member),
            Some(count) => *count -= 1,
        }
    }

    pub fn set_members(&mut self, mut members: BTreeSet<Bytes>) {
        for member in self.record.copy_members() {
            if !members.remove(&member) {
                self.discard_member(member);
            }
        }
        for member in members {
            self.add_member(member);
        }
    }

    /// Removes a member, however often it was added.
    fn discard_member(&mut self, member: Bytes) {
        self.record.members.remove(&*member);
        if !self.unpublished.added.remove(&member) {
            self.unpublished.removed.insert(member);
        }
    }
}

impl Table {
    /// Returns an editor of a record. Creates the record if it does not exist.
    pub fn edit(&mut self, key: &Key) -> RecordEditor<'_> {
        let records = &mut self.shards.entry(ShardId::of(key)).or_default().records;
        let unpublished = self
            .unpublished
            .entry(key.clone())
            .or_insert_with(|| Unpublished {
                old_value: records.get(key).map(|record| record.value.clone()),
                added: BTreeSet::new(),
                removed: BTreeSet::new(),
            });
        RecordEditor {
            record: records.entry(key.clone()).or_default(),
            unpublished,
        }
    }

    pub fn delete(&mut self, key: &Key) {
        self.edit(key).set_members(BTreeSet::new());
        if let Some(shard) = self.shards.get_mut(&ShardId::of(key)) {
            shard.records.remove(key);
        }
    }

    /// Appends the changes since the last call to the log. Returns false if they amount to no difference.
    pub fn publish(&mut self, changed_imports: BTreeSet<ShardId>) -> bool {
        let mut by_shard: BTreeMap<ShardId, Vec<(Key, Unpublished)>> = BTreeMap::new();
        for (key, unpublished) in std::mem::take(&mut self.unpublished) {
            let id = ShardId::of(&key);
            by_shard.entry(id).or_default().push((key, unpublished));
        }

        let mut cluster = Vec::new();
        let mut others = BTreeMap::new();
        for (id, changes) in by_shard {
            let Some(change) = self.publish_shard(&id, changes) else {
                continue;
            };
            match id {
                ShardId::Cluster(_) => {
                    self.cluster_digest += change.digest_change;
                    cluster.extend(change.difference);
                }
                _ => _ = others.insert(id, change),
            }
        }
        if cluster.is_empty() && others.is_empty() {
            return false;
        }

        let cluster = cluster.into();
        self.append(Batch {
            cluster,
            others,
            changed_imports,
        });
        true
    }

    fn publish_shard(
        &mut self,
        id: &ShardId,
        changes: Vec<(Key, Unpublished)>,
    ) -> Option<ShardChange> {
        let shard = self.shards.get_mut(id)?;
        let old_digest = shard.digest;
        let changes = changes.into_iter();
        let records: Vec<RecordDifference> = changes
            .filter_map(|(key, unpublished)| shard.publish_record(&key, unpublished))
            .collect();

        let digest_change = shard.digest - old_digest;
        if shard.records.is_empty() {
            self.shards.remove(id);
        }
        (!records.is_empty()).then(|| ShardChange {
            difference: encode_shard(id, false, records),
            digest_change,
        })
    }

    fn append(&mut self, batch: Batch) {
        self.log_bytes += batch.bytes();
        self.log.push_back(batch);
        self.published_batches += 1;
        while self.log.len() > 1
            && (self.log.len() > MAX_LOG_BATCHES || self.log_bytes > MAX_LOG_BYTES)
            && let Some(oldest) = self.log.pop_front()
        {
            self.log_bytes -= oldest.bytes();
        }
    }

    pub fn published_batches(&self) -> u64 {
        self.published_batches
    }

    /// Returns the batches after the first `count`, or `None` if the log no longer has all of them.
    pub fn batches_after(&self, count: u64) -> Option<impl Iterator<Item = &Batch>> {
        let missing = usize::try_from(self.published_batches - count).ok()?;
        Some(self.log.range(self.log.len().checked_sub(missing)?..))
    }

    pub fn cluster_digest(&self) -> Sum {
        self.cluster_digest
    }

    /// Returns the table's own copy of an ID, which all subscriptions can share.
    pub fn shared_id(&self, id: ShardId) -> ShardId {
        let known = self.shards.get_key_value(&id);
        known.map_or(id, |(shared, _)| shared.clone())
    }

    pub fn digest(&self, id: &ShardId) -> Sum {
        self.shards
            .get(id)
            .map(|shard| shard.digest)
            .unwrap_or_default()
    }

    pub fn total_digest(&self, ids: &BTreeSet<ShardId>) -> Sum {
        ids.iter().map(|id| self.digest(id)).sum()
    }

    /// Returns the difference that replaces a node's copy of a shard.
    pub fn complete_shard(&self, id: &ShardId) -> Bytes {
        let Some(shard) = self.shards.get(id) else {
            return empty_shard(id);
        };
        let complete = |(key, record): (&Key, &Record)| RecordDifference {
            key: encode(key),
            value: Some(record.value.clone()),
            added: record.copy_members(),
            ..RecordDifference::default()
        };
        let encode = || encode_shard(id, true, shard.records.iter().map(complete).collect());
        shard.encoded.get_or_init(encode).clone()
    }
}

impl Shard {
    /// Updates the digest for one changed record, and returns its difference.
    fn publish_record(&mut self, key: &Key, unpublished: Unpublished) -> Option<RecordDifference> {
        let Unpublished {
            old_value,
            added,
            removed,
        } = unpublished;
        let value = self.records.get(key).map(|record| record.value.clone());
        if value == old_value && added.is_empty() && removed.is_empty() {
            return None;
        }

        let key = encode(key);
        let hasher = RecordHasher::new(&key);
        let hash = |value: &Option<Bytes>| {
            value
                .as_ref()
                .map(|value| hasher.value(value))
                .unwrap_or_default()
        };
        self.digest += hash(&value) + hasher.members(&added);
        self.digest -= hash(&old_value) + hasher.members(&removed);
        self.encoded.take();

        Some(match value {
            None => RecordDifference {
                key,
                is_deleted: true,
                ..RecordDifference::default()
            },
            Some(value) => RecordDifference {
                key,
                value: (Some(&value) != old_value.as_ref()).then_some(value),
                is_deleted: false,
                added: added.into_iter().collect(),
                removed: removed.into_iter().collect(),
            },
        })
    }
}

/// Returns the difference that removes a node's copy of a shard.
pub(crate) fn empty_shard(name: &impl fmt::Display) -> Bytes {
    encode_shard(name, true, Vec::new())
}

fn encode_shard(
    name: &impl fmt::Display,
    is_complete: bool,
    records: Vec<RecordDifference>,
) -> Bytes {
    let difference = ShardDifference {
        name: name.to_string(),
        is_complete,
        records,
    };
    difference.encode_length_delimited_to_vec().into()
}
