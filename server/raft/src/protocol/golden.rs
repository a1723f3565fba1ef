//! Golden tests for the binary encoding. `tests/data/releases/VERSION/forms.txt` contains the exact bytes that each
//! release wrote, with one line per kind of record and message.
//!
//! To record the current release, run `TRIREME_RECORD=FILE cargo test -p trireme-raft golden`.

mod first_release;
mod version_3;
mod version_4;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use prost::Message;
use trireme_proto::raft::{DescribeRequest, Description, Payload, Payloads, SnapshotChunk};
use trireme_state::{Command, Compare, KeyValue, Operation, OperationResult, Reply, Txn, TxnReply};

use crate::protocol::codec::{Codec, DecodeError, decode, encode};
use crate::protocol::entry::{
    Entry, LogId, Membership, Proposal, SnapshotMeta, StoredMembership, Types, Vote,
};
use crate::protocol::message::{
    ChangeMessage, ChangeResponse, ProposeMessage, ProposeResponse, ReadIndexResponse,
    SnapshotHeader, VoteMessage,
};
use crate::types::member::Member;

/// One test case of the golden encoding tests. It holds an encoded value, and a function that decodes bytes as that
/// value's type and encodes them again.
struct Sample {
    name: &'static str,
    bytes: Bytes,
    reencode: fn(&[u8]) -> Result<Bytes, DecodeError>,
}

fn sample<T: Codec>(name: &'static str, value: T) -> Sample {
    Sample {
        name,
        bytes: encode(&value),
        reencode: |bytes| Ok(encode(&decode::<T>(bytes)?)),
    }
}

/// Returns the test case for a protobuf message.
fn message<T: Message + Default>(name: &'static str, value: T) -> Sample {
    Sample {
        name,
        bytes: value.encode_to_vec().into(),
        reencode: |bytes| Ok(T::decode(bytes).unwrap().encode_to_vec().into()),
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

fn vote(committed: bool) -> Vote {
    Vote {
        leader_id: LeaderId {
            term: 300,
            voted_for: 0x1234_5678_9ABC,
        },
        committed,
    }
}

/// Returns a joint consensus configuration in which server 2 is being added as a voter. The configuration also has one
/// learner.
fn membership() -> Membership {
    let member = |name: &str, host: u8| Member {
        name: name.into(),
        peer_address: format!("10.0.0.{host}:6444"),
        api_address: format!("10.0.0.{host}:6443"),
    };
    let nodes = BTreeMap::from([
        (1, member("a", 1)),
        (2, member("b", 2)),
        (0x1234_5678_9ABC, member("c.rack", 3)),
    ]);
    let voters = vec![BTreeSet::from([1]), BTreeSet::from([1, 2])];
    Membership::new(voters, nodes).unwrap()
}

fn command() -> Command {
    let key = Bytes::from("/a");
    let value = Bytes::from("one");
    Command::Txn(Txn {
        compare: vec![
            Compare::ModRevision {
                key: key.clone(),
                equals: 7,
            },
            Compare::Exists { key: "/b".into() },
        ],
        success: vec![
            Operation::Put {
                key: key.clone(),
                value,
            },
            Operation::Delete { key: "/b".into() },
        ],
        failure: vec![Operation::Get { key }],
    })
}

fn reply() -> Reply {
    let kv = KeyValue {
        key: "/a".into(),
        value: "zero".into(),
        create_revision: 5,
        mod_revision: 700,
        version: 2,
    };
    Reply::Txn(TxnReply {
        revision: 701,
        succeeded: true,
        results: vec![
            OperationResult::Put {
                previous: Some(kv.clone()),
            },
            OperationResult::Delete { previous: None },
            OperationResult::Get { found: Some(kv) },
        ],
    })
}

fn entries() -> Vec<Entry> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Proposal::encode(&command())),
        EntryPayload::Membership(membership()),
    ];
    let indexes = 1000..;
    indexes
        .zip(payloads)
        .map(|(index, payload)| Entry {
            log_id: log_id(300, index),
            payload,
        })
        .collect()
}

fn applied(index: u64) -> (Option<LogId>, StoredMembership) {
    let membership = StoredMembership::new(Some(log_id(2, 9)), membership());
    (Some(log_id(300, index)), membership)
}

fn records() -> Vec<Sample> {
    let mut entries = entries().into_iter();
    let mut entry = |name| sample(name, entries.next().unwrap());
    vec![
        sample("store vote", vote(false)),
        sample("store vote committed", vote(true)),
        sample("store purged", log_id(300, 999)),
        sample("store applied", applied(1002)),
        sample("store applied nothing", applied_nothing()),
        entry("entry blank"),
        entry("entry command"),
        entry("entry membership"),
    ]
}

fn applied_nothing() -> (Option<LogId>, StoredMembership) {
    (None, StoredMembership::default())
}

fn consensus() -> Vec<Sample> {
    let request = VoteRequest::<Types> {
        vote: vote(false),
        last_log_id: Some(log_id(299, 1002)),
        leadership_transfer_from: Some(vote(false)),
    };
    let response = VoteResponse::<Types> {
        vote: vote(true),
        vote_granted: true,
        last_log_id: None,
    };
    let append = |entries| AppendEntriesRequest::<Types> {
        vote: vote(true),
        prev_log_id: Some(log_id(299, 999)),
        entries,
        leader_commit: Some(log_id(299, 998)),
    };

    let transfer = TransferLeaderRequest::<Types>::new(vote(true), 2, Some(log_id(300, 1002)));
    let transferred = |response: TransferLeaderResponse<Types>| response;
    let appended = |response: AppendResult<Types>| response;
    let (last_log_id, last_membership) = applied(1002);
    let meta = SnapshotMeta {
        last_log_id,
        last_membership,
    };
    vec![
        sample("vote", VoteMessage::Vote(request.clone())),
        sample("vote before", VoteMessage::PreVote(request)),
        sample("vote answer", response),
        sample("append", append(entries())),
        sample("append nothing", append(Vec::new())),
        sample("append done", appended(Ok(Some(log_id(300, 1002))))),
        sample("append done to nothing", appended(Ok(None))),
        sample(
            "append conflict",
            appended(Err(AppendError::Conflict {
                log_id: log_id(299, 999),
                hint: None,
            })),
        ),
        sample(
            "append higher vote",
            appended(Err(AppendError::HigherVote(vote(true)))),
        ),
        sample("transfer", transfer),
        sample("transfer done", transferred(Ok(()))),
        sample(
            "transfer vote changed",
            transferred(Err(TransferLeaderError::VoteChanged {
                expected: vote(true),
                actual: vote(false),
            })),
        ),
        sample(
            "transfer not flushed",
            transferred(Err(TransferLeaderError::LogNotFlushed {
                expected: Some(log_id(300, 1002)),
                actual: None,
            })),
        ),
        sample(
            "snapshot",
            SnapshotHeader {
                vote: vote(true),
                meta,
            },
        ),
        sample(
            "snapshot done",
            SnapshotResponse::<Types> { vote: vote(true) },
        ),
    ]
}

fn requests() -> Vec<Sample> {
    let reason = || "because".to_owned();
    let applied = |reply| ProposeResponse::Applied { index: 1001, reply };
    let member = Member {
        name: "d".into(),
        peer_address: "[fd00::4]:6444".into(),
        api_address: "[fd00::4]:6443".into(),
    };
    let command = command().encode();
    vec![
        sample("propose", ProposeMessage { command }),
        sample("propose applied", applied(reply())),
        sample(
            "propose compacted",
            applied(Reply::Compacted { revision: 700 }),
        ),
        sample(
            "propose refused",
            applied(Reply::Rejected { reason: reason() }),
        ),
        sample(
            "propose not leader",
            ProposeResponse::NotLeader { leader: Some(2) },
        ),
        sample(
            "propose disk full",
            ProposeResponse::DiskFull { reason: reason() },
        ),
        sample(
            "propose unknown",
            ProposeResponse::Unknown { reason: reason() },
        ),
        sample("read index", ReadIndexResponse::Index(1002)),
        sample(
            "read not leader",
            ReadIndexResponse::NotLeader { leader: None },
        ),
        sample(
            "read failed",
            ReadIndexResponse::Failed { reason: reason() },
        ),
        sample("change add", ChangeMessage::AddLearner { id: 4, member }),
        sample("change promote", ChangeMessage::Promote { id: 4 }),
        sample("change remove", ChangeMessage::Remove { id: 4 }),
        sample("change transfer", ChangeMessage::TransferLeader { to: 4 }),
        sample("change done", ChangeResponse::Done),
        sample(
            "change not leader",
            ChangeResponse::NotLeader { leader: Some(2) },
        ),
        sample(
            "change refused",
            ChangeResponse::Rejected { reason: reason() },
        ),
        sample(
            "change unfinished",
            ChangeResponse::TimedOut { after_ms: 60_000 },
        ),
        sample(
            "change stopped",
            ChangeResponse::Stopped { reason: reason() },
        ),
    ]
}

fn samples() -> Vec<Sample> {
    [records(), consensus(), requests()]
        .into_iter()
        .flatten()
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn bytes(hex: &str) -> Vec<u8> {
    let digits = hex.as_bytes().chunks(2);
    digits
        .map(|digits| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap())
        .collect()
}

/// Returns the golden test cases for the records that cluster version 2 added, and for the protobuf messages that wrap
/// RPCs between servers. The golden files contain these cases from release 0.1.0 onwards.
fn version_2_samples() -> Vec<Sample> {
    let finalize_entry = Entry {
        log_id: log_id(300, 1003),
        payload: EntryPayload::Normal(Proposal::encode(&Command::FinalizeVersion { version: 2 })),
    };
    let payload = Payload {
        data: "data".into(),
        disk_full: true,
        ..Payload::default()
    };
    let chunk = SnapshotChunk {
        header: "header".into(),
        file: "000009.sst".into(),
        offset: 1 << 18,
        data: "data".into(),
        last: true,
        level: 2,
        transfer: 0,
    };

    let description = Description {
        least_level: 1,
        greatest_level: 2,
        program: "0.1.0".into(),
        cluster: "0123456789abcdef".into(),
        ..Description::default()
    };
    let all = vec![payload.clone(), Payload::default()];
    vec![
        sample("entry raise", finalize_entry),
        message("envelope payload", payload),
        message("envelope payloads", Payloads { all }),
        message("envelope snapshot chunk", chunk),
        message("describe", DescribeRequest { ready_for: 2 }),
        message("describe answer", description),
    ]
}

/// Checks that the samples encode to the recorded bytes, and that decoding and re-encoding the recorded bytes leaves
/// them unchanged.
fn assert_recorded(samples: Vec<Sample>, recording: &str) {
    let lines = recording.lines().filter(|line| !line.starts_with('#'));
    let recorded: BTreeMap<&str, &str> = lines.map(|line| line.split_once(": ").unwrap()).collect();
    assert_eq!(samples.len(), recorded.len());
    for sample in samples {
        let name = sample.name;
        let expected = recorded[sample.name];
        assert_eq!(hex(&sample.bytes), expected, "{name}");
        let reencoded = (sample.reencode)(&bytes(expected)).unwrap();
        assert_eq!(hex(&reencoded), expected, "{name}");
    }
}

#[test]
fn encodings_match_release_0_1_0_alpha() {
    let recording = include_str!("../../../../tests/data/releases/0.1.0-alpha/forms.txt");
    assert_recorded(samples(), recording);
}

#[test]
fn encodings_match_release_0_1_0() {
    let mut samples = samples();
    samples.extend(version_2_samples());
    let recording = include_str!("../../../../tests/data/releases/0.1.0/forms.txt");
    assert_recorded(samples, recording);
}

#[test]
fn encodings_match_release_0_2_0() {
    let mut samples = samples();
    samples.extend(version_2_samples());
    samples.extend(version_3::samples());
    let recording = include_str!("../../../../tests/data/releases/0.2.0/forms.txt");
    assert_recorded(samples, recording);
}

#[test]
fn encodings_match_release_0_3_0() {
    let mut samples = samples();
    samples.extend(version_2_samples());
    samples.extend(version_3::samples());
    samples.extend(version_4::samples());
    if let Some(file) = std::env::var_os("TRIREME_RECORD") {
        let lines = samples
            .iter()
            .map(|sample| format!("{}: {}\n", sample.name, hex(&sample.bytes)));
        std::fs::write(file, lines.collect::<String>()).unwrap();
        return;
    }
    let recording = include_str!("../../../../tests/data/releases/0.3.0/forms.txt");
    assert_recorded(samples, recording);
}

/// A protobuf field that no release defines: field number 15, with the string "later".
const UNKNOWN_FIELD: &[u8] = b"\x7A\x05later";

#[test]
fn unknown_trailing_fields_are_ignored_by_this_and_the_first_release() {
    for Sample {
        name,
        bytes,
        reencode,
    } in samples()
    {
        let later = [&bytes, UNKNOWN_FIELD].concat();
        assert_eq!(hex(&reencode(&later).unwrap()), hex(&bytes), "{name}");
        assert_eq!(
            hex(&first_release::read(name, &later)),
            hex(&bytes),
            "{name}"
        );
    }
}

#[test]
fn truncated_input_is_rejected() {
    for Sample {
        name,
        bytes,
        reencode,
    } in samples()
    {
        for length in 0..bytes.len() {
            assert_eq!(
                reencode(&bytes[..length]),
                Err(DecodeError::Short),
                "{name}: {length}"
            );
        }
    }
}
