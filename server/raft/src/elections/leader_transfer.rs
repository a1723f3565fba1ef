//! Leader transfer, on request and on disk faults. A leader whose disk is full, stalled or persistently slow transfers
//! leadership to a voter that does not have the same fault.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::consensus::node::RaftNode;
use crate::fault_point::FaultPoint;
use crate::protocol::message::ChangeResponse;
use crate::storage::disk_space::DiskMonitor;
use crate::transport::link::{Links, PeerReport};
use crate::types::member::Member;

/// How long the leader waits for the transferee to become the leader.
pub const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader with a full disk waits before each attempt to transfer leadership. The delay gives every follower
/// time to report whether its own disk is full, which is likely because replicas write the same data. If all disks are
/// full, leadership must not be transferred. A newly elected leader would be unable to serve any request, whereas the
/// current leader can still serve reads.
const TRANSFER_DELAY: Duration = Duration::from_millis(500);
/// Leadership moves away from a slow disk only to a voter whose fsync latency is lower by this factor. The margin keeps
/// leadership in place when all disks are slow.
const MIN_SPEEDUP: u32 = 4;
/// A peer's report is current for one heartbeat interval plus this time, which allows for a slow network.
const REPORT_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// A latency fault of the leader's disk.
#[derive(Clone, Copy, Debug)]
pub enum DiskFault {
    /// A write has been pending for this long.
    Stalled(Duration),
    /// The median fsync latency is persistently this high.
    Slow(Duration),
}

impl DiskFault {
    fn latency(self) -> Duration {
        let (DiskFault::Stalled(latency) | DiskFault::Slow(latency)) = self;
        latency
    }

    /// Returns true if a current report shows that the peer's disk is clearly better than the leader's.
    fn is_avoided_by(self, report: &PeerReport) -> bool {
        let is_faster = |latency| MIN_SPEEDUP * latency <= self.latency();
        match self {
            DiskFault::Slow(_) => report.sync_latency.is_some_and(is_faster),
            // The peer must have responded well after the stall began. Otherwise its disk may have stalled too.
            DiskFault::Stalled(pending) => {
                report.received.elapsed() <= pending / 2
                    && report.sync_latency.is_none_or(is_faster)
            }
        }
    }
}

/// Chooses a transferee and transfers leadership to it.
pub struct LeaderTransfer {
    node: Arc<RaftNode>,
    links: Arc<Links>,
    space: Arc<DiskMonitor>,
}

impl LeaderTransfer {
    pub fn new(node: &Arc<RaftNode>, links: &Arc<Links>, space: &Arc<DiskMonitor>) -> Self {
        Self {
            node: node.clone(),
            links: links.clone(),
            space: space.clone(),
        }
    }

    /// Transfers leadership from this server to the voter `to`, and waits until that voter is the leader.
    pub async fn transfer_as_leader(&self, to: u64) -> ChangeResponse {
        if to == self.node.id {
            return ChangeResponse::Done;
        }
        let is_voter = {
            let metrics = self.node.raft.metrics();
            metrics
                .borrow_watched()
                .membership_config
                .membership()
                .voter_ids()
                .any(|id| id == to)
        };
        if !is_voter {
            return ChangeResponse::Rejected {
                reason: format!("cannot transfer leadership to server {to}: it is not a voter"),
            };
        }
        if self.node.is_witness(to) {
            return ChangeResponse::Rejected {
                reason: format!("cannot transfer leadership to server {to}: it is a witness"),
            };
        }

        if let Err(error) = self.node.raft.trigger().transfer_leader(to).await {
            return ChangeResponse::Stopped {
                reason: error.to_string(),
            };
        }

        let mut leadership = self.node.leadership.clone();
        let deadline = Instant::now() + LEADER_TRANSFER_TIMEOUT;
        let moved = leadership.wait_for(|now| now.leader == Some(to));
        match tokio::time::timeout_at(deadline, moved).await {
            Ok(Ok(_)) => ChangeResponse::Done,
            _ => ChangeResponse::TimedOut {
                after_ms: LEADER_TRANSFER_TIMEOUT.as_millis() as u64,
            },
        }
    }

    /// Starts a leader transfer to a voter with a clearly better disk, and returns false if there is none. Does not wait
    /// for the transfer, because openraft cannot report the new leader while this server's disk is stalled.
    pub async fn transfer_to_faster_disk(&self, fault: DiskFault, min_index: u64) -> bool {
        let transferee = self.faster_voter(fault, min_index);
        let Some(transferee) = transferee.filter(|_| !FaultPoint::SkipDiskTransfer.fires()) else {
            return false;
        };
        tracing::warn!(
            transferee,
            latency_ms = fault.latency().as_millis() as u64,
            "transferring leadership because this server's disk is slow or has stalled"
        );
        self.node
            .raft
            .trigger()
            .transfer_leader(transferee)
            .await
            .is_ok()
    }

    /// Returns the most up-to-date voter whose disk is clearly better than this leader's, and whose log reaches
    /// `min_index`. Returns `None` if the other responding voters could not form a quorum without this server.
    fn faster_voter(&self, fault: DiskFault, min_index: u64) -> Option<u64> {
        let voters = self.match_indexes()?;
        let mut unusable = self.links.peers_with_full_disk();
        unusable.push(self.node.id);

        let mut best = None;
        for (id, matched) in voters {
            match self.current_report(id) {
                Some(report) if !unusable.contains(&id) => {
                    let is_better = matched >= Some(min_index) && fault.is_avoided_by(&report);
                    if is_better && !self.node.is_witness(id) {
                        best = best.max(Some((matched, id)));
                    }
                }
                _ => unusable.push(id),
            }
        }
        let (_, id) = best?;
        self.node.is_quorum_without(&unusable).then_some(id)
    }

    /// If the voters that can connect to this leader are not a quorum, returns the most up-to-date other voter. Returns
    /// `None` if the other responding voters could not form a quorum without this server.
    pub fn unreachable_leader_target(&self) -> Option<u64> {
        let mut silent = Vec::new();
        let mut cut_off = Vec::new();
        let mut best = None;
        for (id, matched) in self.match_indexes()? {
            match self.current_report(id) {
                _ if id == self.node.id => {}
                None => silent.push(id),
                Some(report) => {
                    cut_off.extend(report.is_leader_unreachable.then_some(id));
                    if !self.node.is_witness(id) {
                        best = best.max(Some((matched, id)));
                    }
                }
            }
        }

        let is_quorum_without =
            |more: &[u64]| self.node.is_quorum_without(&[&silent, more].concat());
        let (_, id) = best?;
        (!is_quorum_without(&cut_off) && is_quorum_without(&[self.node.id])).then_some(id)
    }

    /// Returns the most up-to-date responding voter that is not a witness, if it has all entries that this leader has
    /// applied. A lagging transferee would lose the election.
    pub fn caught_up_voter(&self) -> Option<u64> {
        let applied = self.node.raft.metrics().borrow_watched().last_applied?;
        let candidates = self.match_indexes()?.into_iter().filter(|(id, matched)| {
            *matched >= Some(applied.index)
                && !self.node.is_witness(*id)
                && self.current_report(*id).is_some()
        });
        candidates
            .max_by_key(|(_, matched)| *matched)
            .map(|(id, _)| id)
    }

    /// Returns each voter's ID and match index, or `None` if this server is not the leader.
    fn match_indexes(&self) -> Option<Vec<(u64, Option<u64>)>> {
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let matched = |id| Some((*replication.get(&id)?)?.index);
        let voters = metrics.membership_config.voter_ids();
        Some(voters.map(|id| (id, matched(id))).collect())
    }

    /// Returns a peer's last report, unless it is outdated.
    fn current_report(&self, id: u64) -> Option<PeerReport> {
        let max_age = Duration::from_millis(self.node.timing.heartbeat_ms) + REPORT_GRACE_PERIOD;
        let report = self.links.peer_report(id)?;
        (report.received.elapsed() <= max_age).then_some(report)
    }

    /// If this server is the leader and its disk is full, returns the server to transfer leadership to: the most
    /// up-to-date voter that has free space. Returns `None` if the voters with free space do not form a quorum.
    pub fn full_disk_target(&self) -> Option<u64> {
        if !self.space.low() || !self.node.leadership.borrow().is_leader {
            return None;
        }
        let mut full = self.links.peers_with_full_disk();
        full.push(self.node.id);
        if !self.node.is_quorum_without(&full) {
            return None;
        }

        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let matched = metrics.replication.iter().flatten();
        let voters =
            matched.filter(|(id, _)| configs.last().is_some_and(|voters| voters.contains(id)));
        // Skip voters that have not responded to this leader yet, because their disks may be full too.
        let most_up_to_date = voters
            .filter(|(id, matched)| !full.contains(id) && matched.is_some())
            .filter(|(id, _)| !membership.get_node(id).is_some_and(Member::is_witness))
            .max_by_key(|(_, matched)| **matched);
        most_up_to_date.map(|(id, _)| *id)
    }

    /// Transfers leadership whenever this server is the leader and its disk is full. Runs until the replica stops.
    pub async fn transfer_when_disk_full(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = self.space.wait_until_low() => {}
            }
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = tokio::time::sleep(TRANSFER_DELAY) => {}
            }
            if let Some(transferee) = self.full_disk_target() {
                match self.transfer_as_leader(transferee).await {
                    ChangeResponse::Done => {
                        tracing::warn!(
                            transferee,
                            "transferred leadership because this server's disk is full"
                        );
                    }
                    response => {
                        tracing::debug!(transferee, %response, "failed to transfer leadership away from this server, whose disk is full")
                    }
                }
            }
        }
    }
}
