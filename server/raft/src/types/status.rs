//! The status that a replica reports about itself and the cluster.

use std::collections::BTreeMap;

use tokio::time::Instant;
use trireme_state::{ClusterVersion, Revision};

use crate::types::alarm::Alarm;
use crate::types::member::Member;

/// A replica's role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Accepts writes and replicates them.
    Leader,
    /// A voter that replicates the log of a leader, or waits for one.
    Follower,
    /// A voter that is requesting votes.
    Candidate,
    /// Replicates the log but does not vote. A server that is not a member yet also has this role.
    Learner,
    /// Raft has stopped.
    Stopped,
}

impl Role {
    /// Returns the role's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
            Role::Stopped => "stopped",
        }
    }
}

/// A replica's own view of itself and of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// This server's ID.
    pub id: u64,
    /// This server's role. A deposed leader whose disk has stalled is a follower.
    pub role: Role,
    /// The current Raft term.
    pub term: u64,
    /// The ID of the leader, if one is known.
    pub leader: Option<u64>,
    /// The index of the last entry in the log, or 0 if there is none.
    pub last_log_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The index of the last entry in the newest snapshot, or 0 if there is none.
    pub snapshot_index: u64,
    /// The index of the last entry that was purged from the log, or 0 if there is none.
    pub purged_index: u64,
    /// The latest applied revision.
    pub revision: Revision,
    /// The oldest revision that can be read.
    pub compacted: Revision,
    /// All members, both voters and learners.
    pub members: BTreeMap<u64, Member>,
    /// The index of the log entry that contains the membership. The entry may not be committed yet.
    pub membership_index: u64,
    /// The IDs of the voters. During joint consensus, these are the voters of both configurations.
    pub voters: Vec<u64>,
    /// True during joint consensus, when a quorum of the previous voters is also required.
    pub in_joint_consensus: bool,
    /// The IDs of the members that do not vote.
    pub learners: Vec<u64>,
    /// Number of open watches on this replica.
    pub watchers: usize,
    /// True if this replica rejects proposals because it is short of disk space.
    pub disk_full: bool,
    /// The alarms that are raised on this replica.
    pub alarms: Vec<Alarm>,
    /// The finalized cluster version, as of the last entry that this replica has applied.
    pub cluster_version: ClusterVersion,
    /// The highest cluster version that this replica supports.
    pub max_cluster_version: ClusterVersion,
    /// The higher cluster version that the leader plans to commit, and when. It is set only on the leader, and only
    /// while all members support a version higher than the current one.
    pub finalization: Option<Finalization>,
    /// On the leader: members that have not responded recently, or not yet in this term.
    pub unresponsive: Vec<u64>,
    /// On the leader: the match index of each other member, by server ID.
    pub matched: BTreeMap<u64, u64>,
}

impl ReplicaStatus {
    /// Returns the members that serve the API, which excludes witnesses.
    pub fn api_servers(&self) -> impl Iterator<Item = (&u64, &Member)> {
        self.members
            .iter()
            .filter(|(_, member)| !member.is_witness())
    }

    /// Returns the voters that serve the API.
    pub fn api_voters(&self) -> impl Iterator<Item = (&u64, &Member)> {
        self.api_servers()
            .filter(|(id, _)| self.voters.contains(id))
    }

    /// Returns the number of voting witnesses that respond to this leader and have stored its log up to `index`, or 0 on any
    /// other server.
    pub fn responding_witnesses(&self, index: u64) -> usize {
        let is_witness = |id: &&u64| self.members.get(id).is_some_and(Member::is_witness);
        let responds = |id: &&u64| self.role == Role::Leader && !self.unresponsive.contains(id);
        self.voters
            .iter()
            .filter(is_witness)
            .filter(responds)
            .filter(|id| self.matched.get(id) >= Some(&index))
            .count()
    }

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

/// The leader's plan to raise the cluster version to `version` at the time `at`, which ends the option to roll back an
/// upgrade. The version is raised only if, at that time, every member responds and still supports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finalization {
    /// The cluster version to finalize.
    pub version: ClusterVersion,
    /// The end of the rollback window.
    pub at: Instant,
}

/// The current leader and term, as known to this replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The ID of the leader, if one is known.
    pub leader: Option<u64>,
    /// The current Raft term.
    pub term: u64,
    /// True if this server is the leader.
    pub is_leader: bool,
}
