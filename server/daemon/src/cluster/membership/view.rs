//! A server's view of the membership, which servers exchange to find out that one of them is outdated.

use trireme_proto::raft::MembershipView;
use trireme_raft::{Member, Replica};

use crate::replication::member_record::to_proto;

/// Returns the view of the server `own`, without the IDs of its cluster and of the clusters that it has replaced.
pub fn membership_view(replica: &Replica, own: &Member) -> MembershipView {
    let status = replica.status();
    let members = status.members.iter();
    MembershipView {
        server: Some(to_proto(status.id, own)),
        members: members.map(|(id, member)| to_proto(*id, member)).collect(),
        membership_index: status.membership_index,
        is_committed: status.applied_index >= status.membership_index,
        has_quorum: status.leader.is_some() && !replica.has_lost_quorum(),
        is_only_voter: status.voters == [status.id],
        ..MembershipView::default()
    }
}
