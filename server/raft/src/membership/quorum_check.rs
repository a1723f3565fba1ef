//! Checks that a membership change keeps a working quorum, like etcd's learner promotion and strict reconfiguration
//! checks.
//!
//! A new voter set takes effect as soon as it is appended to the log. If a quorum of the new voters is not available,
//! nothing can be committed afterwards, not even a change that restores the old voter set.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use crate::consensus::node::RaftNode;
use crate::protocol::entry::Types;
use crate::protocol::message::ChangeResponse;

/// How often the leader rereads the Raft metrics while it checks whether a membership change is safe. The interval is
/// shorter than a heartbeat interval, so polling adds no noticeable delay.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns true if the peer has acknowledged a message that this leader sent after `since`.
fn responded_since(metrics: &RaftMetrics<Types>, id: u64, since: Instant) -> bool {
    let sent = metrics
        .heartbeat
        .as_ref()
        .and_then(|all| all.get(&id)?.as_ref());
    sent.is_some_and(|sent| sent.elapsed() <= since.elapsed())
}

/// Calls `check` with openraft's current metrics and returns its result. Returns an error instead if Raft has
/// stopped or this replica is not the leader.
fn as_leader<T>(
    node: &RaftNode,
    check: impl FnOnce(&RaftMetrics<Types>) -> T,
) -> Result<T, ChangeResponse> {
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    if let Err(fatal) = &metrics.running_state {
        let reason = fatal.to_string();
        return Err(ChangeResponse::Stopped { reason });
    }
    if !metrics.state.is_leader() {
        let leader = metrics.current_leader;
        return Err(ChangeResponse::NotLeader { leader });
    }
    Ok(check(&metrics))
}

/// Waits until a learner can become a voter without stalling commits. The caller must apply a timeout.
///
/// The learner catches up in rounds. In each round, it replicates all entries that the log contained when the round
/// started. The learner is ready when a round takes less time than replacing a failed leader would (Ongaro's
/// dissertation, section 4.2.1), and the learner has responded during that round.
pub async fn wait_until_caught_up(node: &RaftNode, id: u64) -> Result<(), ChangeResponse> {
    loop {
        let start = Instant::now();
        let target = as_leader(node, |metrics| metrics.last_log_index)?;
        let is_finished = |metrics: &RaftMetrics<Types>| {
            let mut learners = metrics.membership_config.membership().non_write_voter_ids();
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(&id)?);
            // Do not wait if `id` is not a learner: a voter needs no promotion, and openraft rejects an unknown ID.
            !learners.any(|learner| learner == id)
                || (matched.map(|log_id| log_id.index) >= target
                    && responded_since(metrics, id, start))
        };
        while !as_leader(node, is_finished)? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if start.elapsed() < node.timing.election() {
            return Ok(());
        }
    }
}

/// Rejects the removal of a voter unless a quorum of the remaining voters is responding.
pub async fn check_removal(node: &RaftNode, id: u64) -> Result<(), ChangeResponse> {
    let start = Instant::now();
    loop {
        let (remaining, unresponsive) = as_leader(node, |metrics| {
            let membership = metrics.membership_config.membership();
            let voters = membership.get_joint_config().last().into_iter().flatten();
            let remaining: BTreeSet<u64> = voters.copied().filter(|voter| *voter != id).collect();
            let unresponsive: Vec<String> = remaining
                .iter()
                .filter(|voter| **voter != node.id && !responded_since(metrics, **voter, start))
                .filter_map(|voter| Some(membership.get_node(voter)?.name.clone()))
                .collect();
            (remaining.len(), unresponsive)
        })?;
        if remaining - unresponsive.len() > remaining / 2 {
            return Ok(());
        }

        // Reject the removal only after waiting long enough for the leader to reconnect to a peer that has just
        // restarted.
        if start.elapsed() > node.timing.propose() / 4 {
            let name = node.member(id).map_or(id.to_string(), |member| member.name);
            let reason = format!(
                "cannot remove server {name}: the remaining servers would have no quorum while {} is not responding; \
                 restart or remove the unresponsive servers first",
                unresponsive.join(", ")
            );
            return Err(ChangeResponse::Rejected { reason });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
