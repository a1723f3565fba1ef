//! The leader lease: how long followers reject votes after a message from their leader, and how long the leader accepts
//! writes after a quorum has acknowledged it.
//!
//! openraft uses one fixed duration for both. Fast failover needs a short duration on the followers. The leader needs a
//! longer one on a slow network, because the newest acknowledgement can be two round trips old. openraft is therefore
//! configured for the slowest network, and this module applies the shorter limits. They affect only liveness: a
//! linearizable read never relies on the lease.
//!
//! Two cases keep openraft's longer duration: the leader's own rejection of votes, and membership changes.

use std::sync::Arc;

use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse, VoteResponse};

use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::elections::observer::LeaderObserver;
use crate::fault_point::FaultPoint;
use crate::protocol::entry::{Types, Vote};
use crate::protocol::message::VoteMessage;
use crate::transport::round_trip::MAX_ADAPTED_ROUND_TRIP;
use crate::types::timing::Timing;

/// Returns the lease duration for openraft, which is the longest time for which a leader may accept writes.
pub fn openraft_lease_ms(timing: &Timing) -> u64 {
    if FaultPoint::FixedLease.fires() {
        return timing.election_max_ms;
    }
    (timing.lease() + 2 * MAX_ADAPTED_ROUND_TRIP).as_millis() as u64
}

/// Enforces the leader lease on votes, campaigns and writes.
pub struct LeaderLease {
    node: Arc<RaftNode>,
    quorum: Arc<QuorumHealth>,
    observer: Arc<LeaderObserver>,
}

impl LeaderLease {
    pub fn new(
        node: &Arc<RaftNode>,
        quorum: &Arc<QuorumHealth>,
        observer: &Arc<LeaderObserver>,
    ) -> Self {
        Self {
            node: node.clone(),
            quorum: quorum.clone(),
            observer: observer.clone(),
        }
    }

    /// Returns true if this leader must reject writes because no quorum has acknowledged it recently. A rejected write
    /// can be retried on the next leader, whereas an appended write would have an unknown outcome.
    pub fn has_expired(&self) -> bool {
        let silence = self.node.quorum_silence().unwrap_or_default();
        silence > self.node.timing.lease() + self.quorum.heartbeat_round()
    }

    /// Responds to a vote or pre-vote request.
    pub async fn handle_vote(
        &self,
        mut message: VoteMessage,
    ) -> Result<VoteResponse<Types>, RaftError<Types>> {
        let (VoteMessage::Vote(request) | VoteMessage::PreVote(request)) = &mut message;
        let own = self.current_vote().await?;
        let silence = self.observer.leader_silence(own.leader_id.term);
        if let Some(from) = &mut request.leadership_transfer_from {
            // The message does not name the leader that authorized the transfer. Any transfer may end the lease, because no
            // read relies on it.
            *from = own;
        } else if silence.is_some_and(|silence| silence <= self.node.timing.lease()) {
            return Ok(VoteResponse::new(own, None, false));
        }

        self.release_openraft_lease(own).await?;
        match message {
            VoteMessage::Vote(request) => self.node.raft.vote(request).await,
            VoteMessage::PreVote(request) => {
                let response = self.node.raft.pre_vote(request).await?;
                if response.vote_granted {
                    self.observer.record_pre_vote_granted();
                }
                Ok(response)
            }
        }
    }

    /// Handles the leader's announcement of a leader transfer, which ends its lease.
    pub async fn handle_transfer(
        &self,
        request: TransferLeaderRequest<Types>,
    ) -> Result<TransferLeaderResponse<Types>, Fatal<Types>> {
        let term = request.from_leader().leader_id.term;
        self.observer.record_transfer(term);
        self.node.raft.handle_transfer_leader(request).await
    }

    /// Starts an election. The election timer calls this method only after the lease has expired.
    pub async fn campaign(&self, pre_vote: bool) -> Result<(), Fatal<Types>> {
        self.release_openraft_lease(self.current_vote().await?)
            .await?;
        self.node.raft.trigger().elect(pre_vote).await
    }

    async fn current_vote(&self) -> Result<Vote, Fatal<Types>> {
        self.node
            .raft
            .with_raft_state(|state| *state.vote_ref())
            .await
    }

    /// Stops openraft from enforcing the lease of the leader that `vote` names, for the rest of that leader's term.
    async fn release_openraft_lease(&self, vote: Vote) -> Result<(), Fatal<Types>> {
        let leader = vote.leader_id.voted_for;
        if leader == self.node.id {
            return Ok(());
        }
        // A leader transfer to another server has no other effect on this server.
        let transfer = TransferLeaderRequest::new(vote, leader, None);
        self.node
            .raft
            .handle_transfer_leader(transfer)
            .await
            .map(drop)
    }
}
