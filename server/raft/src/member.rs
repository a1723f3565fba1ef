//! The members of the cluster and what a replica says about itself.

use std::collections::BTreeMap;
use std::fmt;

use tokio::time::Instant;
use trireme_state::{ClusterVersion, Revision};

/// One server, as the membership in the Raft log records it. An id stands for a disk and what was promised on it: a server
/// whose disk was wiped is removed and added under a new id, one that only moved keeps its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The server's name, for people.
    pub name: String,
    /// Where other servers reach its Raft service, `host:port`.
    pub peer_address: String,
    /// Where clients reach its API, `host:port`.
    pub api_address: String,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.peer_address)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
    Stopped,
}

impl Role {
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
    pub id: u64,
    pub role: Role,
    pub term: u64,
    pub leader: Option<u64>,
    pub last_log_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub purged_index: u64,
    pub revision: Revision,
    pub compacted: Revision,
    /// Every member, voter or learner.
    pub members: BTreeMap<u64, Member>,
    pub voters: Vec<u64>,
    /// A change of the voters is between its two steps: a majority of those before it has to agree, too.
    pub in_joint_consensus: bool,
    pub learners: Vec<u64>,
    /// Watches that are open here.
    pub watchers: usize,
    /// Proposals are refused here for want of disk space.
    pub disk_full: bool,
    /// What all members have agreed to understand, as far as this replica has applied.
    pub cluster_version: ClusterVersion,
    /// The greatest level that this replica can apply.
    pub max_cluster_version: ClusterVersion,
    /// On the leader, while all members can apply more than is agreed on.
    pub finalization: Option<Finalization>,
    /// On the leader: members that have not responded recently, or not yet in this term.
    pub unresponsive: Vec<u64>,
    /// On the leader: how far each other member's log is known to match, by id.
    pub matched: BTreeMap<u64, u64>,
}

/// When the level rises, if every member answers then and still can apply it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finalization {
    pub version: ClusterVersion,
    pub at: Instant,
}

/// Who leads, as far as this replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<u64>,
    pub term: u64,
    pub is_leader: bool,
}
