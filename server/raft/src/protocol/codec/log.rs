//! Encodings of the records that the log store and the state machine persist: votes, log IDs, entries and memberships.

use openraft::EntryPayload;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};

use super::{Codec, DecodeError, fields, variants};
use crate::protocol::entry::{
    Entry, LogId, Membership, Proposal, SnapshotMeta, StoredMembership, Vote,
};
use crate::types::member::Member;

type Candidate = LeaderId<u64, u64>;
type Payload = EntryPayload<Proposal, Membership>;

fields!(Vote {
    leader_id,
    committed
});
fields!(LogId { leader_id, index });
fields!(Entry { log_id, payload });
fields!(Member {
    name,
    peer_address,
    api_address
});
variants!(Payload {
    0: Blank,
    1: Normal(proposal),
    2: Membership(membership),
});

impl Codec for Candidate {
    fn size_hint(&self) -> usize {
        self.term.size_hint() + 1 + self.voted_for.size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.term.put(out);
        Some(self.voted_for).put(out);
    }

    fn take(from: &mut &[u8]) -> Result<Candidate, DecodeError> {
        Ok(LeaderId {
            term: Codec::take(from)?,
            // The on-disk and wire format encodes `voted_for` as an optional value, but the value is always present.
            voted_for: <Option<u64> as Codec>::take(from)?.ok_or(DecodeError::Kind(0))?,
        })
    }
}

impl Codec for CommittedLeaderId<u64> {
    fn size_hint(&self) -> usize {
        self.term.size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.term.put(out);
    }

    fn take(from: &mut &[u8]) -> Result<Self, DecodeError> {
        u64::take(from).map(CommittedLeaderId::new)
    }
}

impl Codec for Proposal {
    fn size_hint(&self) -> usize {
        self.0.size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(from: &mut &[u8]) -> Result<Proposal, DecodeError> {
        Codec::take(from).map(Proposal)
    }
}

/// Encoded as the voter sets, followed by each member with its ID.
impl Codec for Membership {
    fn size_hint(&self) -> usize {
        let members = self
            .nodes()
            .map(|(id, member)| id.size_hint() + member.size_hint());
        self.get_joint_config().size_hint() + super::MAX_VARINT_BYTES + members.sum::<usize>()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.get_joint_config().put(out);
        (self.nodes().count() as u64).put(out);
        for (id, member) in self.nodes() {
            id.put(out);
            member.put(out);
        }
    }

    fn take(from: &mut &[u8]) -> Result<Membership, DecodeError> {
        let voters = Codec::take(from)?;
        let members: std::collections::BTreeMap<u64, Member> = Codec::take(from)?;
        if voters == Vec::new() && members.is_empty() {
            return Ok(Membership::default());
        }
        Membership::new(voters, members).map_err(|_| DecodeError::Voter)
    }
}

impl Codec for StoredMembership {
    fn size_hint(&self) -> usize {
        self.log_id().size_hint() + self.membership().size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.log_id().put(out);
        self.membership().put(out);
    }

    fn take(from: &mut &[u8]) -> Result<StoredMembership, DecodeError> {
        Ok(StoredMembership::new(
            Codec::take(from)?,
            Codec::take(from)?,
        ))
    }
}

/// The encoding ends with an empty string. That string is the snapshot ID field, which is unused but is part of the
/// frozen format.
impl Codec for SnapshotMeta {
    fn size_hint(&self) -> usize {
        self.last_log_id.size_hint() + self.last_membership.size_hint() + 1
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.last_log_id.put(out);
        self.last_membership.put(out);
        String::new().put(out);
    }

    fn take(from: &mut &[u8]) -> Result<SnapshotMeta, DecodeError> {
        let meta = SnapshotMeta {
            last_log_id: Codec::take(from)?,
            last_membership: Codec::take(from)?,
        };
        String::take(from)?;
        Ok(meta)
    }
}
