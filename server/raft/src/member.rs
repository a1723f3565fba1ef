//! Cluster members, and the status that a replica reports.

use std::collections::BTreeMap;
use std::fmt;

use tokio::time::Instant;
use trireme_state::{ClusterVersion, Revision};

use crate::alarm::Alarm;

/// A server as recorded in the Raft membership. A server ID identifies a disk, together with the votes and entries
/// stored on that disk. A server whose disk was wiped must be removed and added under a new ID, whereas a server that
/// only changed its address keeps its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Human-readable name of the server.
    pub name: String,
    /// Address of the Raft service for other servers, as `host:port`.
    pub peer_address: String,
    /// Address of the API for clients, as `host:port`.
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
    /// All members, both voters and learners.
    pub members: BTreeMap<u64, Member>,
    pub voters: Vec<u64>,
    /// True during joint consensus, when a quorum of the previous voters is also required.
    pub in_joint_consensus: bool,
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

/// The leader's plan to raise the cluster version to `version` at the time `at`, which ends the option to roll back an
/// upgrade. The version is raised only if, at that time, every member responds and still supports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finalization {
    pub version: ClusterVersion,
    pub at: Instant,
}

/// The current leader and term, as known to this replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<u64>,
    pub term: u64,
    pub is_leader: bool,
}
