//! What can go wrong, by operation.

use trireme_state::{ClusterVersion, RangeError, Revision};

/// Why a proposal was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Surely not proposed: no leader was found in time.
    #[error("no leader: {0}")]
    NoLeader(String),
    /// Surely not proposed: the disk of the leader, or of so many members that no quorum is left,
    /// has less free space than the reserve.
    #[error("disk full: {0}")]
    DiskFull(String),
    /// Surely not proposed: the command is larger than a log entry may be.
    #[error("command of {bytes} bytes is larger than the limit of {limit}")]
    TooLarge { bytes: usize, limit: usize },
    /// Surely not proposed: a member of the cluster, or the release that it runs, would not know the command.
    #[error(
        "the command requires cluster version {needed}, but the cluster version is {agreed}; run `trireme status` \
         to see which servers block the upgrade"
    )]
    ClusterVersion {
        needed: ClusterVersion,
        agreed: ClusterVersion,
    },
    /// Surely not proposed: a value could not be brought into the form in which it is kept.
    #[error("failed to encrypt the value, so nothing was written: {0}")]
    Encryption(String),
    /// Proposed, or perhaps proposed, but its outcome is not known: it may still be applied.
    /// Only a caller whose command carries its own precondition may repeat it.
    #[error("the outcome of the command is unknown: {0}")]
    Unknown(String),
    /// This server has stopped, or its storage has failed.
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

impl ProposeError {
    /// Whether it is certain that the command was not, and will not be, applied.
    pub fn definitely_not_applied(&self) -> bool {
        !matches!(self, ProposeError::Unknown(_))
    }
}

/// Why a linearizable read could not be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("no leader confirmed the read: {0}")]
    NoLeader(String),
    #[error("timed out waiting for this server to apply log index {index}")]
    Behind { index: u64 },
    #[error("this server cannot catch up with log index {index} because its disk is full")]
    DiskFull { index: u64 },
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

/// Why a watch ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The watcher was so slow that events it had not read were compacted.
    #[error("revision {after} has been compacted; the oldest that can be watched from is {oldest}")]
    Compacted { after: Revision, oldest: Revision },
    #[error("failed to read the store: {0}")]
    Storage(String),
}

impl From<RangeError> for WatchError {
    fn from(error: RangeError) -> Self {
        match error {
            RangeError::Compacted { requested, oldest } => WatchError::Compacted {
                after: requested,
                oldest,
            },
            other => WatchError::Storage(other.to_string()),
        }
    }
}

/// Why a change of the membership was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// None could be reached for as long as a proposal waits. Nothing was changed.
    #[error(
        "cannot change the membership because there is no leader; run `trireme status` to see which servers are \
         running"
    )]
    NoLeader,
    #[error("the cluster is already initialized")]
    Initialized,
    #[error("{0}")]
    Rejected(String),
    #[error("the membership change did not finish within {0} ms; it may still complete")]
    TimedOut(u64),
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

/// Why a replica could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Storage(#[from] std::io::Error),
    #[error("invalid Raft configuration: {0}")]
    Config(String),
    #[error("failed to start Raft: {0}")]
    Raft(String),
}
