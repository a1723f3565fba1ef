//! Encodings of the RPC messages between servers.

use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, StreamAppendError, TransferLeaderError,
    TransferLeaderRequest, VoteRequest, VoteResponse,
};
use trireme_state::etcd::Reply as EtcdReply;
use trireme_state::{KeyValue, OperationResult, Reply, TxnReply};

use super::{Codec, DecodeError, fields, variants};
use crate::protocol::entry::Types;
use crate::protocol::message::{
    ChangeMessage, ChangeResponse, ProposeMessage, ProposeResponse, ReadIndexResponse,
    SnapshotHeader, VoteMessage,
};

type RequestVote = VoteRequest<Types>;
type RequestVoteResponse = VoteResponse<Types>;
type Append = AppendEntriesRequest<Types>;
type AppendErrorWithoutHint = StreamAppendError<Types>;
type Transfer = TransferLeaderRequest<Types>;
type TransferError = TransferLeaderError<Types>;
type InstallSnapshotResponse = SnapshotResponse<Types>;

/// The encoding says only whether a leader has authorized the election, and not which one. A decoded request has the
/// candidate's vote in place of that leader's.
impl Codec for RequestVote {
    fn size_hint(&self) -> usize {
        self.vote.size_hint() + self.last_log_id.size_hint() + 1
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.vote.put(out);
        self.last_log_id.put(out);
        self.leadership_transfer_from.is_some().put(out);
    }

    fn take(from: &mut &[u8]) -> Result<RequestVote, DecodeError> {
        let vote = Codec::take(from)?;
        Ok(RequestVote {
            vote,
            last_log_id: Codec::take(from)?,
            leadership_transfer_from: bool::take(from)?.then_some(vote),
        })
    }
}
fields!(RequestVoteResponse {
    vote,
    vote_granted,
    last_log_id
});
variants!(VoteMessage {
    0: Vote(request),
    1: PreVote(request),
});

fields!(Append {
    vote,
    prev_log_id,
    entries,
    leader_commit
});
variants!(AppendErrorWithoutHint {
    0: Conflict(log_id),
    1: HigherVote(vote),
});

/// The encoding has no hint for a conflict, so the leader searches for the last matching entry.
impl Codec for AppendError<Types> {
    fn size_hint(&self) -> usize {
        AppendErrorWithoutHint::from(self.clone()).size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        AppendErrorWithoutHint::from(self.clone()).put(out);
    }

    fn take(from: &mut &[u8]) -> Result<Self, DecodeError> {
        AppendErrorWithoutHint::take(from).map(Self::from)
    }
}

impl Codec for Transfer {
    fn size_hint(&self) -> usize {
        let last = self.last_log_id().copied();
        self.from_leader().size_hint() + self.to_node_id().size_hint() + last.size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.from_leader().put(out);
        self.to_node_id().put(out);
        self.last_log_id().copied().put(out);
    }

    fn take(from: &mut &[u8]) -> Result<Transfer, DecodeError> {
        Ok(Transfer::new(
            Codec::take(from)?,
            Codec::take(from)?,
            Codec::take(from)?,
        ))
    }
}
variants!(TransferError {
    0: VoteChanged { expected, actual },
    1: LogNotFlushed { expected, actual },
});

fields!(SnapshotHeader { vote, meta });
fields!(InstallSnapshotResponse { vote });

fields!(ProposeMessage { command });
variants!(ProposeResponse {
    0: Applied { index, reply },
    1: NotLeader { leader },
    2: DiskFull { reason },
    3: Unknown { reason },
});
variants!(Reply {
    0: Txn(reply),
    1: Compacted { revision },
    2: Rejected { reason },
    3: Etcd(reply),
});
fields!(EtcdReply {
    revision,
    cost,
    code,
    body
});
fields!(TxnReply {
    revision,
    succeeded,
    results
});
variants!(OperationResult {
    0: Put { previous },
    1: Delete { previous },
    2: Get { found },
});
fields!(KeyValue {
    key,
    value,
    create_revision,
    mod_revision,
    version
});

variants!(ReadIndexResponse {
    0: Index(index),
    1: NotLeader { leader },
    2: Failed { reason },
});
variants!(ChangeMessage {
    0: AddLearner { id, member },
    1: Promote { id },
    2: Remove { id },
    3: TransferLeader { to },
});
variants!(ChangeResponse {
    0: Done,
    1: NotLeader { leader },
    2: Rejected { reason },
    3: TimedOut { after_ms },
    4: Stopped { reason },
});
