//! Error types of the replica, one for each kind of operation.

use trireme_state::{ClusterVersion, RangeError, Revision};

/// Error returned by a proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader was found before the timeout. The command was not proposed.
    #[error("no leader: {0}")]
    NoLeader(String),
    /// The command was not proposed because of a lack of disk space. Either the leader's disk is almost full, or the
    /// members that still have space do not form a quorum.
    #[error("disk full: {0}")]
    DiskFull(String),
    /// The command was not proposed because it would grow a store that has reached its quota.
    #[error("{0}")]
    QuotaExceeded(String),
    /// The command exceeds the maximum size of a log entry. It was not proposed.
    #[error("the Raft command has {bytes} bytes, which exceeds the limit of {limit}")]
    TooLarge {
        /// The size of the encoded command.
        bytes: usize,
        /// [`MAX_COMMAND_BYTES`](crate::MAX_COMMAND_BYTES).
        limit: usize,
    },
    /// The command requires a cluster version higher than the finalized cluster version, so some member might be unable
    /// to apply the command. The command was not proposed.
    #[error(
        "the command requires cluster version {needed}, but the cluster version is {agreed}; run `trireme status` \
         to see which servers block the upgrade"
    )]
    ClusterVersion {
        /// The cluster version that the command requires.
        needed: ClusterVersion,
        /// The finalized cluster version.
        agreed: ClusterVersion,
    },
    /// Encryption at rest failed for a value. The command was not proposed.
    #[error("failed to encrypt the value, so nothing was written: {0}")]
    Encryption(String),
    /// The command may have been proposed, and may still be applied. It is safe to retry only if the command carries
    /// its own precondition.
    #[error("the outcome of the command is unknown: {0}")]
    Unknown(String),
    /// This server has stopped, or its storage has failed.
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

impl ProposeError {
    /// Returns true if the command definitely was not applied and never will be.
    pub fn definitely_not_applied(&self) -> bool {
        !matches!(self, ProposeError::Unknown(_))
    }
}

/// Error returned by a linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed its leadership before the timeout.
    #[error("no leader confirmed the read: {0}")]
    NoLeader(String),
    /// This server did not reach the read index before the timeout.
    #[error("timed out waiting for this server to apply log index {index}")]
    Behind {
        /// The read index.
        index: u64,
    },
    /// This server cannot reach the read index, because it accepts no log entries while its disk is full.
    #[error("this server cannot catch up with log index {index} because its disk is full")]
    DiskFull {
        /// The read index.
        index: u64,
    },
    /// This server has stopped, or its storage has failed.
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

/// Error that terminates a watch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The watcher fell so far behind that events it had not read were compacted.
    #[error(
        "revision {after} has been compacted; the oldest revision that a watch can start from is {oldest}"
    )]
    Compacted {
        /// The revision after which the watcher needed events.
        after: Revision,
        /// The oldest revision that a watch can start from.
        oldest: Revision,
    },
    /// The events could not be read from the store.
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

/// Error returned by a membership change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// No leader was reachable within the proposal timeout. The membership is unchanged.
    #[error(
        "cannot change the membership because there is no leader; run `trireme status` to see which servers are \
         running"
    )]
    NoLeader,
    /// The store already belongs to a cluster, so it cannot bootstrap one.
    #[error("the cluster is already initialized")]
    Initialized,
    /// The change is invalid or unsafe, or the request to the leader failed. Contains the reason.
    #[error("{0}")]
    Rejected(String),
    /// The change did not finish within this many milliseconds, and may still complete.
    #[error("the membership change did not finish within {0} ms; it may still complete")]
    TimedOut(u64),
    /// Raft has stopped on this server or on the leader.
    #[error("this server has stopped: {0}")]
    Stopped(String),
}

/// Error returned when a replica fails to open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The store could not be opened. [`damage`](Self::damage) reports whether it is damaged.
    #[error(transparent)]
    Storage(#[from] std::io::Error),
    /// openraft rejected the configuration that results from the [`Timing`](crate::Timing).
    #[error("invalid Raft configuration: {0}")]
    Config(String),
    /// openraft failed to start, or has stopped.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// The store belongs to the right cluster, but to another server ID.
#[derive(Debug, thiserror::Error)]
#[error("the store belongs to another server (id {owner}; this server is {server})")]
pub struct OtherServer {
    pub owner: u64,
    pub server: u64,
}

impl OpenError {
    /// Returns true if the store belongs to another server ID, for example to an earlier ID of this server.
    pub fn is_store_of_other_server(&self) -> bool {
        let OpenError::Storage(error) = self else {
            return false;
        };
        error
            .get_ref()
            .is_some_and(|inner| inner.is::<OtherServer>())
    }

    /// Returns the cause of the damage if the replica failed to open because its store is damaged.
    pub fn damage(&self) -> Option<String> {
        match self {
            OpenError::Storage(error) => crate::types::damage::damage_of(error),
            OpenError::Config(_) | OpenError::Raft(_) => None,
        }
    }
}
