//! The openraft type configuration, and aliases for the types derived from it.

use std::fmt;

use bytes::Bytes;
use trireme_state::{CodecError, Command, Reply};

use crate::types::member::Member;

openraft::declare_raft_types!(
    /// The openraft type configuration: numeric node IDs and at most one leader per term, as in the Raft paper.
    pub Types:
        D = Proposal,
        R = Option<Reply>,
        NodeId = u64,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = crate::protocol::timer::CoarseTimerRuntime,
);

pub type LogId = openraft::alias::LogIdOf<Types>;
pub type Vote = openraft::alias::VoteOf<Types>;
pub type Entry = openraft::alias::EntryOf<Types>;
pub type Membership = openraft::Membership<u64, Member>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;

/// An encoded command. It is encoded once by the proposer, passed unchanged through the log and the network, and
/// decoded when it is applied.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl Proposal {
    pub fn encode(command: &Command) -> Proposal {
        Proposal(command.encode())
    }

    pub fn decode(&self) -> Result<Command, CodecError> {
        Command::decode(self.0.clone())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}
