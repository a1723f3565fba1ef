//! Hashes of slices of the key space, which the [consistency check](super::consistency) compares between the replicas.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use trireme_proto::raft::{CompareReply, CompareRequest, Slice};
use trireme_state::{KeyValue, RangeError, RangeRequest};

use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::node::RaftNode;
use crate::storage::applied::Applied;
use crate::storage::engine::Engine;
use crate::storage::etcd_feed::EtcdFeed;
use crate::storage::key_space::KeySpace;
use crate::storage::log::{LogPosition, LogStore};

/// Limits of one slice. Hashing a slice takes about a millisecond, so it does not delay heartbeats.
const SLICE_BYTES: usize = 512 << 10;
const SLICE_KEYS: usize = 1024;
/// An upper bound of all keys.
pub const END_OF_KEYS: &[u8] = &[0xFF; 4];

/// Returns the hash of a slice. Servers of different releases compare these hashes, so the function must never change.
fn hash(kvs: &[KeyValue]) -> u32 {
    kvs.iter().fold(0, |hash, kv| {
        let lengths = [kv.key.len() as u64, kv.value.len() as u64];
        let numbers = [kv.create_revision, kv.mod_revision, kv.version];
        let numbers = lengths.into_iter().chain(numbers);
        let hash = numbers.fold(hash, |hash, number| {
            crc32c::crc32c_append(hash, &number.to_be_bytes())
        });
        crc32c::crc32c_append(crc32c::crc32c_append(hash, &kv.key), &kv.value)
    })
}

/// Hashes slices of the local store.
pub struct SliceHasher {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    log: LogStore,
    applied: Arc<Applied>,
    etcd: Arc<EtcdFeed>,
    waiter: Arc<ApplyWaiter>,
}

impl SliceHasher {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        log: &LogStore,
        applied: &Arc<Applied>,
        etcd: &Arc<EtcdFeed>,
        waiter: &Arc<ApplyWaiter>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            log: log.clone(),
            applied: applied.clone(),
            etcd: etcd.clone(),
            waiter: waiter.clone(),
        }
    }

    /// Returns the slice of this replica's current state that begins at `start`, and the hash of that slice.
    pub fn next_slice(&self, space: KeySpace, start: Bytes) -> Result<(Slice, u32), RangeError> {
        let mut progress = self.applied.progress();
        if space == KeySpace::Etcd {
            // The index and this revision are published without a suspension point in between, on this thread.
            progress.revision = self.etcd.state().revision as u64;
        }

        let reply = space.range(
            &*self.engine,
            &RangeRequest {
                start: start.clone(),
                end: Bytes::from_static(END_OF_KEYS),
                revision: Some(progress.revision),
                limit: SLICE_KEYS,
                limit_bytes: SLICE_BYTES,
                skip_count: true,
                ..RangeRequest::default()
            },
        )?;

        let end = match reply.kvs.last().filter(|_| reply.more) {
            Some(last) => [&last.key[..], &[0]].concat().into(),
            None => Bytes::from_static(END_OF_KEYS),
        };
        let slice = Slice {
            etcd: space == KeySpace::Etcd,
            index: progress.index,
            revision: progress.revision,
            start,
            end,
        };
        Ok((slice, hash(&reply.kvs)))
    }

    /// Handles the leader's `Compare` RPC.
    pub async fn compare(&self, request: CompareRequest) -> CompareReply {
        let hash = match request.slice {
            Some(slice) => self.hash_slice(slice).await,
            None => None,
        };
        let LogPosition { term, last_index } = self.log.position();
        CompareReply {
            term,
            last_index: last_index.max(self.applied.progress().index),
            hash,
        }
    }

    /// Returns this replica's hash of a slice, or `None` if the replica is too far behind or has compacted the slice's
    /// revision.
    async fn hash_slice(&self, slice: Slice) -> Option<u32> {
        let deadline = Instant::now() + self.node.timing.election();
        if !self.waiter.wait_for_index(slice.index, deadline).await {
            return None;
        }

        // A replica that is ahead at the leader's index has additional writes, which no hash at the leader's revision
        // shows.
        let progress = self.applied.progress();
        if !slice.etcd && progress.index == slice.index && progress.revision > slice.revision {
            return Some(crc32c::crc32c(&progress.revision.to_be_bytes()));
        }

        let space = if slice.etcd {
            KeySpace::Etcd
        } else {
            KeySpace::Cluster
        };
        let reply = space.range(
            &*self.engine,
            &RangeRequest {
                start: slice.start,
                end: slice.end,
                revision: Some(slice.revision),
                skip_count: true,
                ..RangeRequest::default()
            },
        );
        match reply {
            // For watches, the etcd key space reports one revision as available whose values may already be deleted.
            _ if slice.etcd && self.etcd.state().compacted as u64 > slice.revision => None,
            Ok(reply) => Some(hash(&reply.kvs)),
            // This replica has applied the same entries as the leader, but has reached a lower revision. Report the
            // revision, which differs from the leader's hash and is equal on all replicas that agree with this one.
            Err(RangeError::Future { newest, .. }) => Some(crc32c::crc32c(&newest.to_be_bytes())),
            Err(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_covers_every_field_and_the_boundary_between_key_and_value() {
        let kv = |key: &'static str, value: &'static str, numbers: [u64; 3]| KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: numbers[0],
            mod_revision: numbers[1],
            version: numbers[2],
        };
        let original = hash(&[kv("ab", "c", [1, 2, 3])]);
        for changed in [
            kv("a", "bc", [1, 2, 3]),
            kv("ab", "d", [1, 2, 3]),
            kv("ac", "c", [1, 2, 3]),
            kv("ab", "c", [2, 2, 3]),
            kv("ab", "c", [1, 3, 3]),
            kv("ab", "c", [1, 2, 4]),
        ] {
            assert_ne!(hash(&[changed]), original);
        }
    }
}
