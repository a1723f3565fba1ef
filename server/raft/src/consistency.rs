//! The consistency check: the leader continuously compares the replicas, like etcd's corruption check.
//!
//! Checksums cannot reveal a store that is valid but wrong. The leader therefore checks two things:
//!
//! - **Lost entries.** A follower's log must still contain every entry that the follower has acknowledged in the current
//!   term. The log can be shorter if a disk ignored an fsync, or if the store was restored from an older copy.
//! - **Divergence.** Every replica must hold the same keys and values at the same revision. Each round hashes one slice
//!   of the key space, so the cost of a round does not depend on the size of the store.
//!
//! A follower that has lost entries is quarantined, and so is a replica whose hash differs from the hash of a quorum. A
//! quarantined replica stops with [`Failure::Damaged`](crate::Failure::Damaged). If no quorum agrees on a hash, the
//! leader only raises [`Alarm::Divergence`], because it cannot tell which replicas are correct. The alarm stays
//! raised while any of the replicas that disagreed is a member but returns no hash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;
use trireme_proto::raft::{CompareReply, CompareRequest, QuarantineRequest, Slice};
use trireme_state::{KeyValue, RangeError, RangeRequest};

use crate::alarm::Alarm;
use crate::etcd::KeySpace;
use crate::fault_point::FaultPoint;
use crate::link::Purpose;
use crate::member::ReplicaStatus;
use crate::replica::Core;

/// Limits of one slice. Hashing a slice takes about a millisecond, so it does not delay heartbeats.
const SLICE_BYTES: usize = 512 << 10;
const SLICE_KEYS: usize = 1024;
/// Number of rounds without a slice after the whole key space has been compared. The pause keeps a small, idle cluster
/// from hashing the same keys in every round.
const ROUNDS_BETWEEN_PASSES: u32 = 10;
/// An upper bound of all keys.
const END_OF_KEYS: &[u8] = &[0xFF; 4];

/// Returns the hash of a slice. Servers of different releases compare these hashes, so the function must never change.
fn hash(kvs: &[KeyValue]) -> u32 {
    kvs.iter().fold(0, |hash, kv| {
        let lengths = [kv.key.len() as u64, kv.value.len() as u64];
        let numbers = [kv.create_revision, kv.mod_revision, kv.version];
        let numbers = lengths.into_iter().chain(numbers);
        let hash = numbers.fold(hash, |hash, it| {
            crc32c::crc32c_append(hash, &it.to_be_bytes())
        });
        crc32c::crc32c_append(crc32c::crc32c_append(hash, &kv.key), &kv.value)
    })
}

/// The result of comparing the hashes of one slice.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// A quorum of the voters agrees on a hash, and these members have another hash.
    Diverged(Vec<u64>),
    /// The hashes differ, and no quorum agrees on any of them.
    Undecided,
}

fn verdict(hashes: &BTreeMap<u64, u32>, voters: &[u64]) -> Verdict {
    let votes = |hash| {
        let agrees = |id: &&u64| hashes.get(id) == Some(hash);
        voters.iter().filter(agrees).count()
    };
    if hashes.values().min() == hashes.values().max() {
        return Verdict::Equal;
    }
    match hashes.values().find(|hash| votes(*hash) > voters.len() / 2) {
        Some(agreed) => {
            let others = hashes.iter().filter(|(_, hash)| *hash != agreed);
            Verdict::Diverged(others.map(|(id, _)| *id).collect())
        }
        None => Verdict::Undecided,
    }
}

/// The members that took part in an undecided comparison of the current slice. Without the hash of one of them, the
/// remaining hashes can be equal although the replicas still differ.
#[derive(Default)]
struct Participants(BTreeSet<u64>);

impl Participants {
    /// Returns the verdict on one round, which stays undecided while the hash of a participant is missing.
    fn verdict(&mut self, hashes: &BTreeMap<u64, u32>, voters: &[u64]) -> Verdict {
        let is_complete = self.0.iter().all(|id| hashes.contains_key(id));
        let result = match verdict(hashes, voters) {
            Verdict::Equal if !is_complete => Verdict::Undecided,
            other => other,
        };
        match result {
            Verdict::Undecided => self.0.extend(hashes.keys()),
            Verdict::Equal | Verdict::Diverged(_) => self.0.retain(|id| !hashes.contains_key(id)),
        }
        result
    }
}

impl Core {
    /// Compares the replicas while this server is the leader. Runs until the replica stops.
    pub async fn compare_replicas(self: Arc<Self>) {
        let interval = Duration::from_millis(self.timing.compare_ms);
        let mut leadership = self.leadership.clone();
        let comparing = async {
            let mut space = KeySpace::Cluster;
            let mut start = Bytes::new();
            let mut idle_rounds: u32 = 0;
            let mut participants = Participants::default();
            loop {
                if !leadership.borrow().is_leader {
                    self.alarms.set(Alarm::Divergence, false);
                    participants = Participants::default();
                }
                if leadership.wait_for(|now| now.is_leader).await.is_err() {
                    return;
                }
                tokio::time::sleep(interval).await;
                let from = (idle_rounds == 0).then(|| (space, start.clone()));
                idle_rounds = idle_rounds.saturating_sub(1);
                match self.compare_once(from, &mut participants).await {
                    Some(end)
                        if end == END_OF_KEYS
                            && space == KeySpace::Cluster
                            && self.etcd.state().revision > 1 =>
                    {
                        (space, start) = (KeySpace::Etcd, Bytes::new());
                    }
                    Some(end) if end == END_OF_KEYS => {
                        space = KeySpace::Cluster;
                        (start, idle_rounds) = (Bytes::new(), ROUNDS_BETWEEN_PASSES);
                    }
                    Some(end) => start = end,
                    None => {}
                }
            }
        };
        self.stop.run_until_cancelled(comparing).await;
    }

    /// Runs one round, which includes the slice that begins at `start` if that key is given. Returns the end of the
    /// slice if the next round can move on to the following slice.
    async fn compare_once(
        &self,
        start: Option<(KeySpace, Bytes)>,
        participants: &mut Participants,
    ) -> Option<Bytes> {
        let status = self.status();
        participants.0.retain(|id| status.members.contains_key(id));
        if status.leader != Some(self.id) {
            return None;
        }

        if status.members.len() == 1 {
            self.alarms.set(Alarm::Divergence, false);
            self.health.set_undecided_divergence(false);
            return None;
        }

        let own = start.and_then(|start| self.next_slice(start).ok());
        let slice = own.as_ref().map(|(slice, _)| slice.clone());
        FaultPoint::DelayComparison.delay().await;
        let replies = self.query_members(&status, slice).await;
        for (id, reply) in &replies {
            // `status` predates the request, and a follower removes no entry of the current leader from its log.
            let acknowledged = status.matched.get(id).copied().unwrap_or(0);
            if reply.term <= status.term && reply.last_index < acknowledged {
                let reason = format!(
                    "the Raft log ends at entry {}, but this server has acknowledged entry {acknowledged}",
                    reply.last_index
                );
                self.quarantine_member(*id, reason).await;
            }
        }

        let (slice, own_hash) = own?;
        let hashes = replies.iter().filter_map(|(id, it)| Some((*id, it.hash?)));
        let hashes = hashes.chain([(self.id, own_hash)]).collect();
        let verdict = participants.verdict(&hashes, &status.voters);
        self.alarms
            .set(Alarm::Divergence, verdict != Verdict::Equal);
        self.health
            .set_undecided_divergence(verdict == Verdict::Undecided);
        match verdict {
            Verdict::Equal => return Some(slice.end),
            // During joint consensus, `status.voters` is the union of two voter sets, which does not define a quorum.
            Verdict::Diverged(members) if !status.in_joint_consensus => {
                let reason = format!(
                    "at revision {}, the keys from \"{}\" onward differ from those of a quorum of the servers",
                    slice.revision,
                    slice.start.escape_ascii()
                );
                // Quarantine this server last, because doing so stops this task.
                let (this, others): (Vec<u64>, _) = members.iter().partition(|id| **id == self.id);
                for id in others.into_iter().chain(this) {
                    self.quarantine_member(id, reason.clone()).await;
                }
            }
            Verdict::Diverged(_) | Verdict::Undecided => {}
        }
        None
    }

    /// Returns the replies of the other members that respond in time.
    async fn query_members(
        &self,
        status: &ReplicaStatus,
        slice: Option<Slice>,
    ) -> BTreeMap<u64, CompareReply> {
        let others = status.members.iter().filter(|(id, _)| **id != self.id);
        let queries = others.map(|(id, member)| {
            let mut client = self.links.get(*id, member, Purpose::Log).client();
            let slice = slice.clone();
            async move {
                let query = client.compare(self.health.annotate(CompareRequest { slice }));
                let reply = tokio::time::timeout(2 * self.timing.election(), query).await;
                Some((*id, reply.ok()?.ok()?.into_inner()))
            }
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Returns the slice of this replica's current state that begins at `start`, and the hash of that slice.
    fn next_slice(&self, (space, start): (KeySpace, Bytes)) -> Result<(Slice, u32), RangeError> {
        let mut progress = self.applied.progress();
        if space == KeySpace::Etcd {
            // The index and this revision are published without a suspension point in between, on this thread.
            progress.revision = self.etcd.state().revision as u64;
        }

        let reply = self.read_range(
            space,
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

    /// Returns this replica's hash of a slice, or `None` if the replica is too far behind or has compacted the slice's
    /// revision.
    async fn hash_slice(&self, slice: Slice) -> Option<u32> {
        let deadline = Instant::now() + self.timing.election();
        if !self.wait_applied(slice.index, deadline).await {
            return None;
        }
        let space = if slice.etcd {
            KeySpace::Etcd
        } else {
            KeySpace::Cluster
        };
        let reply = self.read_range(
            space,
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

    /// Handles the leader's `Compare` RPC.
    pub async fn compare(&self, request: CompareRequest) -> CompareReply {
        let hash = match request.slice {
            Some(slice) => self.hash_slice(slice).await,
            None => None,
        };
        let (term, last_index) = self.log.position();
        CompareReply {
            term,
            last_index: last_index.max(self.applied.progress().index),
            hash,
        }
    }

    async fn quarantine_member(&self, id: u64, reason: String) {
        FaultPoint::DelayQuarantine.delay().await;
        let Some(member) = self.member(id) else {
            return;
        };
        tracing::error!(server = %member, reason, "taking a server with a damaged store out of service");
        if id == self.id {
            return self.quarantine(reason);
        }
        let mut client = self.links.get(id, &member, Purpose::Log).client();
        let request = client.quarantine(QuarantineRequest { reason });
        // If the request fails, the next round finds the same damage and repeats the request.
        let _ = tokio::time::timeout(self.timing.election(), request).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict_of(hashes: &[(u64, u32)], voters: &[u64]) -> Verdict {
        verdict(&hashes.iter().copied().collect(), voters)
    }

    #[test]
    fn only_a_quorum_of_voters_can_overrule_a_replica() {
        let three = [1, 2, 3];
        assert_eq!(verdict_of(&[(1, 7)], &three), Verdict::Equal);
        assert_eq!(verdict_of(&[(1, 7), (2, 7)], &three), Verdict::Equal);
        assert_eq!(
            verdict_of(&[(1, 8), (2, 7), (3, 7)], &three),
            Verdict::Diverged(vec![1])
        );
        assert_eq!(verdict_of(&[(1, 7), (2, 8)], &three), Verdict::Undecided);
        // Server 4 is a learner, so its hash is checked but does not count towards the quorum.
        assert_eq!(
            verdict_of(&[(1, 7), (2, 8), (4, 7)], &three),
            Verdict::Undecided
        );
        assert_eq!(
            verdict_of(&[(1, 7), (2, 7), (4, 8)], &three),
            Verdict::Diverged(vec![4])
        );
        assert_eq!(
            verdict_of(&[(1, 7), (2, 7), (3, 8)], &[1, 2, 3, 4, 5]),
            Verdict::Undecided
        );
    }

    #[test]
    fn an_undecided_verdict_stands_until_every_participant_returns_a_hash() {
        let mut participants = Participants::default();
        let mut round = |hashes: &[(u64, u32)]| {
            participants.verdict(&hashes.iter().copied().collect(), &[1, 2, 3])
        };
        assert_eq!(round(&[(1, 7), (3, 8)]), Verdict::Undecided);
        assert_eq!(round(&[(1, 7)]), Verdict::Undecided);
        // Server 2 took no part, so its absence does not matter.
        assert_eq!(round(&[(1, 9), (3, 9)]), Verdict::Equal);
        assert_eq!(round(&[(1, 7)]), Verdict::Equal);

        assert_eq!(round(&[(1, 7), (3, 8)]), Verdict::Undecided);
        assert_eq!(round(&[(1, 7), (2, 7), (3, 8)]), Verdict::Diverged(vec![3]));
        // Server 3 is quarantined and returns no more hashes.
        assert_eq!(round(&[(1, 7), (2, 7)]), Verdict::Equal);
    }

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
