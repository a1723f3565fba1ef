//! Derives a replica's status from openraft's metrics and the state of its store.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::SerdeInstant;
use tokio::sync::watch;

use crate::consensus::disk_stall::DiskStall;
use crate::consensus::node::RaftNode;
use crate::fault_point::FaultPoint;
use crate::protocol::entry::LogId;
use crate::storage::applied::Applied;
use crate::storage::disk_space::DiskMonitor;
use crate::types::alarm::Alarms;
use crate::types::status::{Finalization, ReplicaStatus, Role};

/// Builds the [`ReplicaStatus`].
pub struct StatusReporter {
    node: Arc<RaftNode>,
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    stall: Arc<DiskStall>,
    alarms: Arc<Alarms>,
    /// The leader's plan to finalize a cluster version.
    finalization: watch::Receiver<Option<Finalization>>,
}

impl StatusReporter {
    pub fn new(
        node: &Arc<RaftNode>,
        applied: &Arc<Applied>,
        space: &Arc<DiskMonitor>,
        stall: &Arc<DiskStall>,
        alarms: &Arc<Alarms>,
        finalization: watch::Receiver<Option<Finalization>>,
    ) -> Self {
        Self {
            node: node.clone(),
            applied: applied.clone(),
            space: space.clone(),
            stall: stall.clone(),
            alarms: alarms.clone(),
            finalization,
        }
    }

    /// Returns the current status.
    pub fn current(&self) -> ReplicaStatus {
        self.stall.update_alarm();
        let is_blocked = self.stall.is_blocked();
        let metrics = self.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let progress = self.applied.progress();
        let membership = metrics.membership_config.membership();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.iter().flatten();

        ReplicaStatus {
            id: self.node.id,
            role: match role(metrics.state) {
                Role::Leader if is_blocked => Role::Follower,
                role => role,
            },
            term: metrics.current_term,
            leader: metrics.current_leader.filter(|_| !is_blocked),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: progress.index,
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            revision: progress.revision,
            compacted: progress.compacted,
            members: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
            membership_index: index(metrics.membership_config.log_id()),
            voters: membership.voter_ids().collect(),
            in_joint_consensus: membership.get_joint_config().len() > 1,
            learners: membership.non_write_voter_ids().collect(),
            watchers: self.applied.watchers(),
            disk_full: self.space.low(),
            alarms: self.alarms.raised(),
            cluster_version: progress.cluster_version,
            max_cluster_version: self.node.timing.release.max_cluster_version(),
            finalization: self
                .finalization
                .borrow()
                .filter(|finalization| finalization.version > progress.cluster_version),
            unresponsive: self.unresponsive_peers(metrics.heartbeat.iter().flatten()),
            matched: matched.map(|(id, matched)| (*id, index(matched))).collect(),
        }
    }

    /// Returns the peers that have not responded to this leader for half of the proposal timeout, or have not responded
    /// at all in the current term.
    fn unresponsive_peers<'a, T: openraft::Instant + 'a>(
        &self,
        responses: impl Iterator<Item = (&'a u64, &'a Option<SerdeInstant<T>>)>,
    ) -> Vec<u64> {
        let limit = self.node.timing.propose() / 2;
        let is_unresponsive = |at: &Option<SerdeInstant<T>>| match at {
            Some(at) => at.elapsed() > limit,
            None => !FaultPoint::TrustSilentPeer.fires(),
        };
        responses
            .filter(|(id, at)| **id != self.node.id && is_unresponsive(at))
            .map(|(id, _)| *id)
            .collect()
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}
