//! Derives a replica's status and the current leadership from openraft's metrics.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use trireme_metrics::Labels;

use crate::member::{Leadership, ReplicaStatus, Role};
use crate::replica::Core;

impl ReplicaStatus {
    /// Returns all IDs under which the server with this ID is a member, voters first. A server has more than one ID while
    /// it is being [repaired](crate::repair).
    pub fn ids_of_server(&self, id: u64) -> Vec<u64> {
        let Some(server) = self.members.get(&id) else {
            return Vec::new();
        };
        let same = self.members.iter().filter(|(_, member)| {
            member.name == server.name && member.peer_address == server.peer_address
        });
        let mut ids: Vec<u64> = same.map(|(id, _)| *id).collect();
        ids.sort_by_key(|id| !self.voters.contains(id));
        ids
    }
}

impl Core {
    pub fn status(&self) -> ReplicaStatus {
        self.update_stall_alarm();
        let is_blocked = self.is_disk_blocked();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let progress = self.applied.progress();
        let membership = metrics.membership_config.membership();
        let index = |id: &Option<crate::entry::LogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.iter().flatten();
        ReplicaStatus {
            id: self.id,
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
            voters: membership.voter_ids().collect(),
            in_joint_consensus: membership.get_joint_config().len() > 1,
            learners: membership.learner_ids().collect(),
            watchers: self.applied.watchers(),
            disk_full: self.space.low(),
            alarms: self.alarms.raised(),
            cluster_version: progress.cluster_version,
            max_cluster_version: self.timing.release.max_cluster_version(),
            finalization: self
                .finalization
                .borrow()
                .filter(|finalization| finalization.version > progress.cluster_version),
            unresponsive: self.unresponsive_peers(metrics.heartbeat.iter().flatten()),
            matched: matched.map(|(id, matched)| (*id, index(matched))).collect(),
        }
    }

    pub async fn publish_leadership(self: Arc<Self>, sender: watch::Sender<Leadership>) {
        let mut metrics = self.raft.server_metrics();
        let mut blocked = self.disk_blocked.subscribe();
        loop {
            let is_blocked = *blocked.borrow_and_update();
            let now = {
                let metrics = metrics.borrow_and_update();
                Leadership {
                    leader: metrics.current_leader.filter(|_| !is_blocked),
                    term: metrics.vote.leader_id.term,
                    is_leader: metrics.state == ServerState::Leader && !is_blocked,
                }
            };
            sender.send_if_modified(|published| {
                let changed = *published != now;
                let has_new_leader = now.leader.is_some() && now.leader != published.leader;
                crate::metrics::LEADER_CHANGES.add(&Labels::new(), has_new_leader.into());
                *published = now;
                changed
            });
            tokio::select! {
                () = self.stop.cancelled() => break,
                _ = blocked.changed() => {}
                changed = metrics.changed() => if changed.is_err() { break },
            }
        }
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
