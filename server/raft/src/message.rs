//! What servers say to each other beside openraft's own messages.

use bytes::Bytes;
use tonic::Status;
use trireme_proto::raft::Payload;
use trireme_state::Reply;

use crate::entry::{SnapshotMeta, Types, Vote};
use crate::form::{Form, decode, encode};
use crate::member::Member;

pub enum VoteMessage {
    Vote(openraft::raft::VoteRequest<Types>),
    PreVote(openraft::raft::VoteRequest<Types>),
}

/// First message of a snapshot.
pub struct SnapshotHeader {
    pub vote: Vote,
    pub meta: SnapshotMeta,
}

pub struct ProposeMessage {
    pub command: Bytes,
}

#[derive(Clone, Debug)]
pub enum ProposeAnswer {
    Applied {
        index: u64,
        reply: Reply,
    },
    /// Not proposed.
    NotLeader {
        leader: Option<u64>,
    },
    /// Not proposed.
    DiskFull {
        why: String,
    },
    /// Perhaps proposed.
    Unknown {
        why: String,
    },
}

#[derive(Clone, Debug)]
pub enum ReadAnswer {
    Index(u64),
    NotLeader { leader: Option<u64> },
    Failed { why: String },
}

#[derive(Clone, Debug)]
pub enum ChangeMessage {
    AddLearner { id: u64, member: Member },
    Promote { id: u64 },
    Remove { id: u64 },
    TransferLeader { to: u64 },
}

#[derive(Clone, Debug)]
pub enum ChangeAnswer {
    Done,
    NotLeader { leader: Option<u64> },
    Refused { why: String },
    Unfinished { after_ms: u64 },
    Stopped { why: String },
}

impl std::fmt::Display for ChangeAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ChangeAnswer::Done => f.write_str("done"),
            ChangeAnswer::NotLeader { .. } => f.write_str("this server is not the leader"),
            ChangeAnswer::Refused { why } => write!(f, "rejected: {why}"),
            ChangeAnswer::Unfinished { after_ms } => write!(f, "timed out after {after_ms} ms"),
            ChangeAnswer::Stopped { why } => write!(f, "this server has stopped: {why}"),
        }
    }
}

pub fn payload<T: Form>(message: &T) -> Payload {
    Payload {
        data: encode(message),
        ..Payload::default()
    }
}

pub fn parse<T: Form>(payload: &Payload) -> Result<T, Status> {
    decode(&payload.data).map_err(|malformed| {
        let what = std::any::type_name::<T>();
        Status::invalid_argument(format!("a message ({what}) cannot be read: {malformed}"))
    })
}
