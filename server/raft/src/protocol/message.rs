//! RPC messages between servers, in addition to those that openraft defines.

use bytes::Bytes;
use tonic::Status;
use trireme_metrics::Labels;
use trireme_proto::raft::Payload;
use trireme_state::Reply;

use crate::protocol::codec::{Codec, decode, encode};
use crate::protocol::entry::{SnapshotMeta, Types, Vote};
use crate::types::member::Member;

pub enum VoteMessage {
    Vote(openraft::raft::VoteRequest<Types>),
    PreVote(openraft::raft::VoteRequest<Types>),
}

/// First message of an InstallSnapshot stream.
pub struct SnapshotHeader {
    pub vote: Vote,
    pub meta: SnapshotMeta,
}

pub struct ProposeMessage {
    pub command: Bytes,
}

#[derive(Clone, Debug)]
pub enum ProposeResponse {
    Applied {
        index: u64,
        reply: Reply,
    },
    /// The command was not proposed because the recipient is not the leader.
    NotLeader {
        leader: Option<u64>,
    },
    /// The command was not proposed because of a lack of disk space, or because of the store quota.
    DiskFull {
        reason: String,
    },
    /// The outcome is unknown: the command may have been appended to the Raft log, and may still be applied.
    Unknown {
        reason: String,
    },
}

#[derive(Clone, Debug)]
pub enum ReadIndexResponse {
    Index(u64),
    NotLeader { leader: Option<u64> },
    Failed { reason: String },
}

#[derive(Clone, Debug)]
pub enum ChangeMessage {
    AddLearner { id: u64, member: Member },
    Promote { id: u64 },
    Remove { id: u64 },
    TransferLeader { to: u64 },
}

#[derive(Clone, Debug)]
pub enum ChangeResponse {
    Done,
    NotLeader { leader: Option<u64> },
    Rejected { reason: String },
    TimedOut { after_ms: u64 },
    Stopped { reason: String },
}

impl std::fmt::Display for ChangeResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ChangeResponse::Done => f.write_str("done"),
            ChangeResponse::NotLeader { .. } => f.write_str("this server is not the leader"),
            ChangeResponse::Rejected { reason } => write!(f, "rejected: {reason}"),
            ChangeResponse::TimedOut { after_ms } => write!(f, "timed out after {after_ms} ms"),
            ChangeResponse::Stopped { reason } => write!(f, "this server has stopped: {reason}"),
        }
    }
}

pub fn payload<T: Codec>(message: &T) -> Payload {
    let data = encode(message);
    crate::metrics::SENT_BYTES.add(&Labels::new(), data.len() as i64);
    Payload {
        data,
        ..Payload::default()
    }
}

pub fn parse<T: Codec>(payload: &Payload) -> Result<T, Status> {
    crate::metrics::RECEIVED_BYTES.add(&Labels::new(), payload.data.len() as i64);
    decode(&payload.data).map_err(|error| {
        let type_name = std::any::type_name::<T>();
        Status::invalid_argument(format!(
            "failed to decode a message of type {type_name}: {error}"
        ))
    })
}

/// Returns the gRPC status for a failure on the server that handles a request.
pub fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}
