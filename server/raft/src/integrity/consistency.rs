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
use tonic::Request;
use tonic::metadata::MetadataValue;
use trireme_proto::raft::{CompareReply, CompareRequest, QuarantineRequest, Slice};

use crate::consensus::node::RaftNode;
use crate::consensus::status::StatusReporter;
use crate::fault_point::FaultPoint;
use crate::integrity::divergence::UndecidedDivergence;
use crate::integrity::quarantine::{Quarantine, UNIQUE_WRITES_HEADER};
use crate::integrity::repair::LEADER_ADDRESS_HEADER;
use crate::integrity::slice_hash::{END_OF_KEYS, SliceHasher};
use crate::storage::etcd_feed::EtcdFeed;
use crate::storage::key_space::KeySpace;
use crate::transport::link::{Links, Purpose};
use crate::types::alarm::{Alarm, Alarms};
use crate::types::status::ReplicaStatus;

/// Number of rounds without a slice after the whole key space has been compared. The pause keeps a small, idle cluster
/// from hashing the same keys in every round.
const ROUNDS_BETWEEN_PASSES: u32 = 10;

/// Why a member is quarantined.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    LostEntries,
    /// Its data differs from the quorum's. The quorum may be the side that has lost writes.
    Diverged,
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

/// The key at which the next slice begins.
#[derive(Clone)]
struct Cursor {
    space: KeySpace,
    key: Bytes,
}

impl Cursor {
    fn start_of(space: KeySpace) -> Cursor {
        Cursor {
            space,
            key: Bytes::new(),
        }
    }
}

/// The leader's task that compares the replicas.
pub struct ConsistencyCheck {
    node: Arc<RaftNode>,
    etcd: Arc<EtcdFeed>,
    links: Arc<Links>,
    status: Arc<StatusReporter>,
    slices: Arc<SliceHasher>,
    quarantine: Arc<Quarantine>,
    divergence: Arc<UndecidedDivergence>,
    alarms: Arc<Alarms>,
}

impl ConsistencyCheck {
    pub fn new(
        node: &Arc<RaftNode>,
        etcd: &Arc<EtcdFeed>,
        links: &Arc<Links>,
        status: &Arc<StatusReporter>,
        slices: &Arc<SliceHasher>,
        quarantine: &Arc<Quarantine>,
        divergence: &Arc<UndecidedDivergence>,
        alarms: &Arc<Alarms>,
    ) -> Self {
        Self {
            node: node.clone(),
            etcd: etcd.clone(),
            links: links.clone(),
            status: status.clone(),
            slices: slices.clone(),
            quarantine: quarantine.clone(),
            divergence: divergence.clone(),
            alarms: alarms.clone(),
        }
    }

    /// Compares the replicas while this server is the leader. Runs until the replica stops.
    pub async fn run(self) {
        let interval = Duration::from_millis(self.node.timing.compare_ms);
        let mut leadership = self.node.leadership.clone();
        let comparing = async {
            let mut cursor = Cursor::start_of(KeySpace::Cluster);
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

                let slice_start = (idle_rounds == 0).then(|| cursor.clone());
                idle_rounds = idle_rounds.saturating_sub(1);
                let Some(end) = self.compare_once(slice_start, &mut participants).await else {
                    continue;
                };

                if end != END_OF_KEYS {
                    cursor.key = end;
                } else if cursor.space == KeySpace::Cluster && self.etcd.state().revision > 1 {
                    cursor = Cursor::start_of(KeySpace::Etcd);
                } else {
                    cursor = Cursor::start_of(KeySpace::Cluster);
                    idle_rounds = ROUNDS_BETWEEN_PASSES;
                }
            }
        };
        self.node.stop.run_until_cancelled(comparing).await;
    }

    /// Runs one round, which includes the slice that begins at `start` if that key is given. Returns the end of the
    /// slice if the next round can move on to the following slice.
    async fn compare_once(
        &self,
        start: Option<Cursor>,
        participants: &mut Participants,
    ) -> Option<Bytes> {
        let status = self.status.current();
        participants.0.retain(|id| status.members.contains_key(id));
        if status.leader != Some(self.node.id) {
            return None;
        }

        if status.members.len() == 1 {
            self.alarms.set(Alarm::Divergence, false);
            self.divergence.set(false);
            return None;
        }

        let own = start.and_then(|start| self.slices.next_slice(start.space, start.key).ok());
        let slice = own.as_ref().map(|(slice, _)| slice.clone());
        FaultPoint::DelayComparison.delay().await;
        let replies = self.query_members(&status, slice).await;
        self.check_for_lost_entries(&status, &replies).await;

        let (slice, own_hash) = own?;
        let hashes = replies
            .iter()
            .filter_map(|(id, reply)| Some((*id, reply.hash?)));
        let hashes = hashes.chain([(self.node.id, own_hash)]).collect();
        let verdict = participants.verdict(&hashes, &status.voters);
        self.alarms
            .set(Alarm::Divergence, verdict != Verdict::Equal);
        self.divergence.set(verdict == Verdict::Undecided);

        match verdict {
            Verdict::Equal => return Some(slice.end),
            // During joint consensus, `status.voters` is the union of two voter sets, which does not define a quorum.
            Verdict::Diverged(members) if !status.in_joint_consensus => {
                self.quarantine_diverged(&members, &slice).await;
            }
            Verdict::Diverged(_) | Verdict::Undecided => {}
        }
        None
    }

    /// Quarantines the followers whose logs lack entries that they have acknowledged.
    async fn check_for_lost_entries(
        &self,
        status: &ReplicaStatus,
        replies: &BTreeMap<u64, CompareReply>,
    ) {
        for (id, reply) in replies {
            // `status` predates the request, and a follower removes no entry of the current leader from its log.
            let acknowledged = status.matched.get(id).copied().unwrap_or(0);
            if reply.term <= status.term && reply.last_index < acknowledged {
                let reason = format!(
                    "the Raft log ends at entry {}, but this server has acknowledged entry {acknowledged}",
                    reply.last_index
                );
                self.quarantine_member(*id, Fault::LostEntries, reason)
                    .await;
            }
        }
    }

    /// Quarantines the members whose hashes of a slice differ from the hash of a quorum.
    async fn quarantine_diverged(&self, members: &[u64], slice: &Slice) {
        let reason = format!(
            "at revision {}, the keys from \"{}\" onward differ from those of a quorum of the servers",
            slice.revision,
            slice.start.escape_ascii()
        );
        // Quarantine this server last, because doing so stops this task.
        let (this, others): (Vec<u64>, _) = members.iter().partition(|id| **id == self.node.id);
        for id in others.into_iter().chain(this) {
            self.quarantine_member(id, Fault::Diverged, reason.clone())
                .await;
        }
    }

    /// Returns the replies of the other members that respond in time.
    async fn query_members(
        &self,
        status: &ReplicaStatus,
        slice: Option<Slice>,
    ) -> BTreeMap<u64, CompareReply> {
        let own = status.members.get(&self.node.id);
        let own_address = own.and_then(|own| MetadataValue::try_from(&own.peer_address).ok());
        let others = status.members.iter().filter(|(id, _)| **id != self.node.id);
        let queries = others.map(|(id, member)| {
            let mut client = self.links.get(*id, member, Purpose::Log).client();
            let slice = slice.clone();
            let mut request = self.divergence.annotate(CompareRequest { slice });
            if let Some(address) = own_address.clone() {
                request
                    .metadata_mut()
                    .insert(LEADER_ADDRESS_HEADER, address);
            }
            async move {
                let query = client.compare(request);
                let reply = tokio::time::timeout(2 * self.node.timing.election(), query).await;
                Some((*id, reply.ok()?.ok()?.into_inner()))
            }
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn quarantine_member(&self, id: u64, fault: Fault, reason: String) {
        FaultPoint::DelayQuarantine.delay().await;
        let Some(member) = self.node.member(id) else {
            return;
        };
        tracing::error!(server = %member, reason, "taking a server with a damaged store out of service");
        if id == self.node.id {
            return self.quarantine.activate_with_unique_writes(reason);
        }
        let mut client = self.links.get(id, &member, Purpose::Log).client();
        let mut request = Request::new(QuarantineRequest { reason });
        if fault == Fault::Diverged {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(UNIQUE_WRITES_HEADER, value);
        }
        let request = client.quarantine(request);
        // If the request fails, the next round finds the same damage and repeats the request.
        let _ = tokio::time::timeout(self.node.timing.election(), request).await;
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
}
