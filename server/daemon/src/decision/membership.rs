//! Decides from another server's view of the membership whether this server must stop.
//!
//! Memberships are ordered by their log index, and a committed membership was decided by a quorum. A server therefore
//! accepts only a committed membership that is at least as new as its own. A server that was reverted to an old copy has
//! an older membership, so its view cannot stop another server.

use trireme_proto::raft::MembershipView;

/// The reason why a server must stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A forced recovery has replaced this server's cluster.
    Superseded,
    Removed,
    /// A copy of this server is the member now, at this address.
    Displaced(String),
    /// This machine is a member under a later ID, so its store is an old one.
    Replaced,
    /// This server leads a cluster of its own, because it was reverted to a copy from before the others joined.
    RolledBack,
}

/// Compares the views. `own` must have been taken after `other`.
pub fn judge(own: &MembershipView, other: &MembershipView) -> Option<Verdict> {
    if other.cluster != own.cluster {
        let is_superseded = other.replaced_clusters.contains(&own.cluster);
        return is_superseded.then_some(Verdict::Superseded);
    }
    if !other.is_committed || other.membership_index < own.membership_index {
        return None;
    }

    let this = own.server.as_ref()?;
    let is_newer = other.membership_index > own.membership_index;
    let by_id = other.members.iter().find(|member| member.id == this.id);
    let lists_this_machine = other
        .members
        .iter()
        .any(|member| member.name == this.name && member.peer_address == this.peer_address);

    // The only voter commits every membership change itself, so it knows the newest membership.
    if own.is_only_voter {
        return (is_newer && lists_this_machine).then_some(Verdict::RolledBack);
    }
    // A server that a leader replicates to learns of changes through its log.
    if own.has_quorum || !other.has_quorum {
        return None;
    }
    match by_id {
        Some(member) if is_newer && member.peer_address != this.peer_address => {
            Some(Verdict::Displaced(member.peer_address.clone()))
        }
        Some(_) => None,
        None if lists_this_machine => Some(Verdict::Replaced),
        None => Some(Verdict::Removed),
    }
}

#[cfg(test)]
mod tests {
    use trireme_proto::v1::Server;

    use super::*;

    /// Returns a server. The last digit of its ID determines its name and address.
    fn server(id: u64) -> Server {
        let machine = id % 10;
        Server {
            id,
            name: format!("s{machine}"),
            api_address: format!("192.0.2.{machine}:6443"),
            peer_address: format!("192.0.2.{machine}:6444"),
        }
    }

    fn view(id: u64, membership_index: u64, members: &[u64], has_quorum: bool) -> MembershipView {
        MembershipView {
            server: Some(server(id)),
            cluster: "a".to_owned(),
            replaced_clusters: Vec::new(),
            members: members.iter().copied().map(server).collect(),
            membership_index,
            is_committed: true,
            has_quorum,
            is_only_voter: members == [id],
        }
    }

    #[test]
    fn a_reverted_first_server_stops_itself_and_nobody_else() {
        let reverted = view(1, 0, &[1], true);
        for has_quorum in [false, true] {
            let intact = view(2, 9, &[1, 2, 3], has_quorum);
            assert_eq!(judge(&intact, &reverted), None);
            assert_eq!(judge(&reverted, &intact), Some(Verdict::RolledBack));
        }
    }

    #[test]
    fn no_server_of_the_same_cluster_can_stop_a_quorum() {
        let own = view(2, 9, &[1, 2, 3], true);
        for index in [0, 9, 1000] {
            for members in [&[1][..], &[1, 4], &[1, 12, 3]] {
                assert_eq!(judge(&own, &view(1, index, members, true)), None);
            }
        }
    }

    #[test]
    fn only_a_committed_and_current_membership_removes_a_server() {
        let own = view(2, 9, &[1, 2], false);
        let other = view(1, 12, &[1], true);
        assert_eq!(judge(&own, &other), Some(Verdict::Removed));
        assert_eq!(judge(&other, &own), None);

        let uncommitted = MembershipView {
            is_committed: false,
            ..other
        };
        assert_eq!(judge(&own, &uncommitted), None);
    }

    #[test]
    fn a_store_from_before_a_repair_is_replaced() {
        let own = view(2, 9, &[1, 2, 3], false);
        let other = view(1, 20, &[1, 12, 3], true);
        assert_eq!(judge(&own, &other), Some(Verdict::Replaced));
    }

    #[test]
    fn a_server_whose_id_has_moved_is_displaced() {
        let own = view(2, 9, &[1, 2, 3], false);
        let mut other = view(1, 20, &[1, 2, 3], true);
        other.members[1].peer_address = "192.0.2.99:6444".to_owned();
        let expected = Verdict::Displaced("192.0.2.99:6444".to_owned());
        assert_eq!(judge(&own, &other), Some(expected));
    }

    #[test]
    fn a_forced_recovery_supersedes_only_the_cluster_that_it_replaced() {
        let old = view(1, 9, &[1, 2, 3], true);
        let mut recovered = view(2, 9, &[2], true);
        recovered.cluster = "b".to_owned();
        assert_eq!(judge(&old, &recovered), None);

        recovered.replaced_clusters.push("a".to_owned());
        assert_eq!(judge(&old, &recovered), Some(Verdict::Superseded));
        assert_eq!(judge(&recovered, &old), None);
    }
}
