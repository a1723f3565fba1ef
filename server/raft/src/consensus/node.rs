//! This server's Raft node: the openraft handle, and queries of its metrics.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, Raft};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::fault_point::FaultPoint;
use crate::protocol::entry::Types;
use crate::storage::state_machine::StateMachine;
use crate::types::member::Member;
use crate::types::status::Leadership;
use crate::types::timing::Timing;

/// The local Raft node. It has no state of its own, apart from openraft's.
pub struct RaftNode {
    /// This server's ID.
    pub id: u64,
    pub raft: Raft<Types, StateMachine>,
    pub timing: Timing,
    /// The current leader, as [published](super::leadership). The channel is closed when Raft stops.
    pub leadership: watch::Receiver<Leadership>,
    /// Cancelled when the replica stops.
    pub stop: CancellationToken,
}

impl RaftNode {
    /// Returns the membership record of a server.
    pub fn member(&self, id: u64) -> Option<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_node(&id)
            .cloned()
    }

    /// Returns true if the member with this ID is a witness.
    pub fn is_witness(&self, id: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.membership().get_node(&id);
        member.is_some_and(Member::is_witness)
    }

    /// Returns true if this server is the only voter of a membership that it has applied.
    pub fn is_only_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        membership.voter_ids().eq([self.id]) && metrics.last_applied >= *membership.log_id()
    }

    /// Returns true if the voters that are not in `excluded` still form a quorum.
    pub fn is_quorum_without(&self, excluded: &[u64]) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.get_joint_config().iter().all(|voters| {
            let remaining = voters.iter().filter(|id| !excluded.contains(id)).count();
            remaining > voters.len() / 2
        })
    }

    /// Returns how long ago a quorum last acknowledged this leader, or `None` if none has in the current term.
    pub fn quorum_silence(&self) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // The only voter needs no acknowledgements, but openraft keeps the time of the last one, which may have come
        // from a learner or from a removed voter.
        if metrics.membership_config.voter_ids().eq([self.id])
            && !FaultPoint::OnlyVoterNeedsAcks.fires()
        {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.as_ref().map(|at| at.elapsed())
    }

    /// If this replica has stopped, and will therefore never learn of a leader, returns the reason.
    pub fn stop_reason(&self) -> Option<&'static str> {
        if self.stop.is_cancelled() {
            return Some("shutting down");
        }
        // The leadership channel is closed when Raft stops.
        let raft_stopped = self.leadership.has_changed().is_err();
        raft_stopped.then_some("Raft has stopped, possibly after a failed disk write")
    }
}
