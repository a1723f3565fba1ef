//! Commits a proposal through the leader's log.

use std::sync::Arc;

use openraft::errors::ClientWriteError;

use crate::consensus::disk_stall::DiskStall;
use crate::consensus::node::RaftNode;
use crate::elections::leader_lease::LeaderLease;
use crate::protocol::describe;
use crate::protocol::entry::Proposal;
use crate::protocol::message::ProposeResponse;
use crate::writes::proposal_queue::ProposalQueue;

/// Appends proposals on the leader, and reports their outcomes.
pub struct Committer {
    node: Arc<RaftNode>,
    stall: Arc<DiskStall>,
    lease: Arc<LeaderLease>,
    queue: ProposalQueue,
}

impl Committer {
    pub fn new(
        node: &Arc<RaftNode>,
        stall: &Arc<DiskStall>,
        lease: &Arc<LeaderLease>,
        queue: ProposalQueue,
    ) -> Self {
        Self {
            node: node.clone(),
            stall: stall.clone(),
            lease: lease.clone(),
            queue,
        }
    }

    /// Appends a proposal to the leader's log, regardless of the quota and the free space, and waits for its outcome.
    pub async fn commit(&self, proposal: Proposal) -> ProposeResponse {
        if self.lease.has_expired() {
            return ProposeResponse::NotLeader { leader: None };
        }

        let written = async { self.queue.enqueue(proposal).await.await };
        let written = tokio::select! {
            biased;
            written = tokio::time::timeout(self.node.timing.propose(), written) => written,
            () = self.stall.wait_until_blocked() => {
                let reason = "the leader's disk stalled, and leadership has moved".into();
                return ProposeResponse::Unknown { reason };
            }
        };

        let written = match written {
            Ok(Ok(written)) => written,
            Ok(Err(_)) => {
                let reason = "Raft has stopped".into();
                return ProposeResponse::Unknown { reason };
            }
            Err(_) => {
                let reason = format!(
                    "the command was not committed within {} ms",
                    self.node.timing.propose_ms
                );
                return ProposeResponse::Unknown { reason };
            }
        };

        match written {
            Ok(response) => match response.data {
                Some(reply) => ProposeResponse::Applied {
                    index: response.log_id.index,
                    reply,
                },
                None => ProposeResponse::Unknown {
                    reason: "the Raft command was applied, but the state machine returned no reply"
                        .into(),
                },
            },
            Err(ClientWriteError::ForwardToLeader(to)) => ProposeResponse::NotLeader {
                leader: to.leader_id,
            },
            Err(error) => ProposeResponse::Unknown {
                reason: describe::write(&error),
            },
        }
    }
}
