//! Commands, replies, watch events and range requests of the state machine, modelled on etcd's KV API.

use bytes::Bytes;

use crate::cluster_version::{
    ClusterVersion, ETCD_CLUSTER_VERSION, ETCD_IMPORT_CLUSTER_VERSION, FIRST_CLUSTER_VERSION,
    MAX_CLUSTER_VERSION,
};

/// The store's logical clock, as in etcd. It starts at 1 and increases with each transaction that changes something. A
/// Kubernetes `resourceVersion` is the object's `mod_revision` in decimal.
pub type Revision = u64;

/// A command for the replicated key-value store. Each command is stored as one entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// An etcd-style transaction. It evaluates its comparisons, and then runs either its `success` or its `failure`
    /// operations atomically, at one revision.
    Txn(Txn),
    /// Compacts the MVCC history, as in etcd. Old versions of keys that are only visible at revisions before `revision`
    /// are discarded.
    Compact { revision: Revision },
    /// Raises (finalizes) the [cluster version](crate::cluster_version) to a version that all members support. Commands
    /// that need this version may be proposed from then on. The reply is an empty transaction reply, in which
    /// `succeeded` is true if the cluster version increased.
    FinalizeVersion { version: ClusterVersion },
    /// A transaction in which each write gets its own revision. A Kubernetes watch resumes after the revision of its last
    /// event, so it would miss other objects of that revision.
    Sequence(Txn),
    /// Encoded commands for the [etcd key space](crate::etcd). They share a log entry, but each has its own outcome.
    Etcd(Vec<Bytes>),
    /// One encoded step of an import into the etcd key space. The reply is a [`Reply::Etcd`] with one element.
    EtcdImport(Bytes),
    /// A no-op that stands in for a command of a future release. Used to test cluster versions.
    #[doc(hidden)]
    Future,
}

impl Command {
    /// Returns the cluster version that must be finalized before this command may be proposed. `FinalizeVersion` itself
    /// bypasses this requirement: the leader proposes it directly, after checking that all members support the new
    /// version.
    pub fn required_version(&self) -> ClusterVersion {
        match self {
            Command::Txn(_) | Command::Compact { .. } => FIRST_CLUSTER_VERSION,
            Command::FinalizeVersion { version } => *version,
            Command::Etcd(_) => ETCD_CLUSTER_VERSION,
            Command::EtcdImport(_) => ETCD_IMPORT_CLUSTER_VERSION,
            Command::Sequence(_) => 3,
            Command::Future => MAX_CLUSTER_VERSION + 1,
        }
    }
}

/// An etcd-style transaction: runs `success` if every comparison holds, and `failure` otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub compare: Vec<Compare>,
    pub success: Vec<Operation>,
    pub failure: Vec<Operation>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compare {
    /// Holds if the key was last modified at the revision `equals`. A value of 0 requires that the key does not exist.
    ModRevision { key: Bytes, equals: Revision },
    /// Holds if the key exists, whatever its revision.
    Exists { key: Bytes },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Put { key: Bytes, value: Bytes },
    Delete { key: Bytes },
    Get { key: Bytes },
}

/// The reply to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Txn(TxnReply),
    Etcd(Vec<EtcdReply>),
    Compacted {
        revision: Revision,
    },
    /// The command was invalid and changed nothing.
    Rejected {
        reason: String,
    },
}

/// The reply to one command of a [`Command::Etcd`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdReply {
    pub revision: u64,
    /// The work that the command caused, in the unit of [`MAX_COST`](crate::etcd::MAX_COST).
    pub cost: u64,
    /// A gRPC status code.
    pub code: u64,
    /// The response message without its header, or the text of the error.
    pub body: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnReply {
    /// The store's revision after this transaction. If the transaction changed something, this is the `mod_revision` of
    /// every key that it put.
    pub revision: Revision,
    /// True if every comparison held.
    pub succeeded: bool,
    /// One result for each operation that ran.
    pub results: Vec<OperationResult>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// Contains the value that the put replaced, if any.
    Put {
        previous: Option<KeyValue>,
    },
    /// Contains the deleted value, or `None` if the key did not exist.
    Delete {
        previous: Option<KeyValue>,
    },
    Get {
        found: Option<KeyValue>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    /// Revision at which the key was last created.
    pub create_revision: Revision,
    /// Revision at which the key was last modified.
    pub mod_revision: Revision,
    /// Number of writes to the key since it was created, starting at 1.
    pub version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Put,
    Delete,
}

/// A watch event: one change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// For a put, the new value. For a delete, the key with an empty value and the deletion's revision as
    /// `mod_revision`.
    pub kv: KeyValue,
    /// The previous value, unless it has been compacted.
    pub previous: Option<KeyValue>,
}

/// A request for the keys from `start` (inclusive) to `end` (exclusive) at `revision`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRequest {
    pub start: Bytes,
    /// End of the range. If empty, only the key `start` is read.
    pub end: Bytes,
    /// The revision to read at. `None` means the latest applied revision.
    pub revision: Option<Revision>,
    /// Maximum number of keys to return. 0 means no limit.
    pub limit: usize,
    /// Size limit of the reply: no more keys are added once the values returned so far total this many bytes. 0 means
    /// no limit.
    pub limit_bytes: usize,
    /// If true, `RangeReply::remaining` is not computed. Counting the keys beyond the limit requires reading all of
    /// them.
    pub skip_count: bool,
    /// Return the keys and their revisions without values.
    pub keys_only: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReply {
    /// The latest revision of the store at the time of the read.
    pub revision: Revision,
    pub kvs: Vec<KeyValue>,
    /// True if the range has more keys after the last one returned.
    pub more: bool,
    /// Number of keys in the range after those returned. 0 if `more` is false or counting was skipped.
    pub remaining: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    #[error("revision {requested} has been compacted; the oldest readable one is {oldest}")]
    Compacted {
        requested: Revision,
        oldest: Revision,
    },
    #[error("revision {requested} is in the future; the latest revision is {newest}")]
    Future {
        requested: Revision,
        newest: Revision,
    },
    #[error("failed to read the store: {0}")]
    Storage(String),
}
