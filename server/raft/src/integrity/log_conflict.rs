//! Detects a leader whose log lacks an entry that this replica has applied.
//!
//! Raft guarantees that a leader has every committed entry, but only if no server forgets what it has acknowledged. If a
//! server is reverted to a VM snapshot, it can form a quorum with a lagging server and elect a leader that lacks
//! committed entries. A replica that has those entries must not follow that leader: its log would be truncated, and its
//! state would differ from the leader's without any error.

use openraft::async_runtime::WatchReceiver;

use crate::consensus::node::RaftNode;
use crate::protocol::entry::{LogId, Vote};

/// Returns a description of the conflict if a leader lacks this replica's last applied entry. The leader has sent
/// `leader_vote`, and `leader_entries` are or were in its log. `observed_term` is the highest term of a leader that has
/// contacted this replica.
pub fn find_conflict(
    node: &RaftNode,
    observed_term: Option<u64>,
    leader_vote: &Vote,
    mut leader_entries: impl Iterator<Item = LogId>,
) -> Option<String> {
    let (applied, current_term, vote) = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.last_applied?, metrics.current_term, metrics.vote)
    };
    // A deposed leader may lack the entries that its successors have committed.
    let term = leader_vote.leader_id.term;
    if term < current_term || Some(term) < observed_term {
        return None;
    }

    // A server that has forgotten its vote can elect a second leader in a term. The entries of the two leaders have the
    // same IDs, so the logs cannot be compared.
    let leader = leader_vote.leader_id.voted_for;
    if vote.committed && vote.leader_id.term == term && vote.leader_id.voted_for != leader {
        return Some(format!(
            "servers {} and {leader} were both elected in term {term}, so the other servers may have lost committed \
             writes",
            vote.leader_id.voted_for
        ));
    }

    let conflicting = leader_entries.find(|log_id| !can_share_a_log(applied, *log_id))?;
    Some(format!(
        "this server has applied Raft log entry {} of term {}, but the leader has entry {} of term {}, so the other \
         servers have lost committed writes",
        applied.index, applied.leader_id.term, conflicting.index, conflicting.leader_id.term
    ))
}

/// Returns true if one Raft log can contain both entries. The terms in a log never decrease.
fn can_share_a_log(one: LogId, other: LogId) -> bool {
    let terms = one.leader_id.term.cmp(&other.leader_id.term);
    terms.is_eq() || terms == one.index.cmp(&other.index)
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;

    #[test]
    fn entries_conflict_if_their_terms_and_indexes_are_ordered_differently() {
        let log_id = |term, index| LogId::new(CommittedLeaderId::new(term), index);
        let applied = log_id(5, 100);
        for (term, index) in [(4, 99), (5, 99), (5, 100), (5, 101), (6, 101)] {
            assert!(can_share_a_log(applied, log_id(term, index)));
        }
        for (term, index) in [(6, 99), (6, 100), (4, 100), (4, 101)] {
            assert!(!can_share_a_log(applied, log_id(term, index)));
        }
    }
}
