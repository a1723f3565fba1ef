//! The decoder of Trireme's first release: that release's types, decoded with the `postcard` crate. The postcard format
//! is positional, and its decoder ignores trailing bytes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct LeaderId {
    term: u64,
    voted_for: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Vote {
    leader_id: LeaderId,
    committed: bool,
}

#[derive(Serialize, Deserialize)]
struct LogId {
    term: u64,
    index: u64,
}

#[derive(Serialize, Deserialize)]
struct Member {
    name: String,
    peer_address: String,
    api_address: String,
}

#[derive(Serialize, Deserialize)]
struct Membership {
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, Member>,
}

type Applied = (Option<LogId>, StoredMembership);

#[derive(Serialize, Deserialize)]
struct StoredMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

#[derive(Serialize, Deserialize)]
enum Payload {
    Blank,
    Normal(Bytes),
    Membership(Membership),
}

#[derive(Serialize, Deserialize)]
struct Entry {
    log_id: LogId,
    payload: Payload,
}

#[derive(Serialize, Deserialize)]
struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    leadership_transfer: bool,
}

#[derive(Serialize, Deserialize)]
enum VoteMessage {
    Vote(VoteRequest),
    PreVote(VoteRequest),
}

#[derive(Serialize, Deserialize)]
struct VoteResponse {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
struct AppendEntriesRequest {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
enum StreamAppendError {
    Conflict(LogId),
    HigherVote(Vote),
}

#[derive(Serialize, Deserialize)]
struct TransferLeaderRequest {
    from_leader: Vote,
    to_node_id: u64,
    last_log_id: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
enum TransferLeaderError {
    VoteChanged {
        expected: Vote,
        actual: Vote,
    },
    LogNotFlushed {
        expected: Option<LogId>,
        actual: Option<LogId>,
    },
}

#[derive(Serialize, Deserialize)]
struct SnapshotHeader {
    vote: Vote,
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    snapshot_id: String,
}

#[derive(Serialize, Deserialize)]
enum ProposeAnswer {
    Applied { index: u64, reply: Reply },
    NotLeader { leader: Option<u64> },
    DiskFull { why: String },
    Unknown { why: String },
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Txn(TxnReply),
    Compacted { revision: u64 },
    Refused { reason: String },
}

#[derive(Serialize, Deserialize)]
struct TxnReply {
    revision: u64,
    succeeded: bool,
    results: Vec<OperationResult>,
}

#[derive(Serialize, Deserialize)]
enum OperationResult {
    Put { previous: Option<KeyValue> },
    Delete { previous: Option<KeyValue> },
    Get { found: Option<KeyValue> },
}

#[derive(Serialize, Deserialize)]
struct KeyValue {
    key: Bytes,
    value: Bytes,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
}

#[derive(Serialize, Deserialize)]
enum ReadAnswer {
    Index(u64),
    NotLeader { leader: Option<u64> },
    Failed { why: String },
}

#[derive(Serialize, Deserialize)]
enum ChangeMessage {
    AddLearner { id: u64, member: Member },
    Promote { id: u64 },
    Remove { id: u64 },
    TransferLeader { to: u64 },
}

#[derive(Serialize, Deserialize)]
enum ChangeAnswer {
    Done,
    NotLeader { leader: Option<u64> },
    Refused { why: String },
    Unfinished { after_ms: u64 },
    Stopped { why: String },
}

fn reencode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Vec<u8> {
    let value: T = postcard::from_bytes(bytes).unwrap();
    postcard::to_vec(&value).unwrap()
}

/// Decodes and re-encodes the bytes of a sample as the first release would.
pub fn read(sample: &str, bytes: &[u8]) -> Vec<u8> {
    let round_trip = match sample {
        "store vote" | "store vote committed" | "snapshot done" => reencode::<Vote>,
        "store purged" => reencode::<LogId>,
        "store applied" | "store applied nothing" => reencode::<Applied>,
        "entry blank" | "entry command" | "entry membership" => reencode::<Entry>,
        "vote" | "vote before" => reencode::<VoteMessage>,
        "vote answer" => reencode::<VoteResponse>,
        "append" | "append nothing" => reencode::<AppendEntriesRequest>,
        "transfer" => reencode::<TransferLeaderRequest>,
        "snapshot" => reencode::<SnapshotHeader>,
        "propose" => reencode::<Bytes>,
        "change add" | "change promote" | "change remove" | "change transfer" => {
            reencode::<ChangeMessage>
        }
        response if response.starts_with("append ") => {
            reencode::<Result<Option<LogId>, StreamAppendError>>
        }
        response if response.starts_with("transfer ") => {
            reencode::<Result<(), TransferLeaderError>>
        }
        response if response.starts_with("propose ") => reencode::<ProposeAnswer>,
        response if response.starts_with("read ") => reencode::<ReadAnswer>,
        response if response.starts_with("change ") => reencode::<ChangeAnswer>,
        other => panic!("the first release has no message {other:?}"),
    };
    round_trip(bytes)
}
