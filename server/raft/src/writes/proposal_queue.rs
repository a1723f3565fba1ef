//! The leader's proposal queue, which submits proposals to openraft in batches.
//!
//! If each task submitted its own proposal, openraft would run after each submission, and would write, replicate and
//! sync every proposal separately even when more proposals are ready. Instead, a single task submits the proposals in
//! [batches](crate::writes::batch_delay), and openraft handles each batch as a unit.

use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::type_config::alias::OneshotReceiverOf;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use trireme_state::Command;

use crate::protocol::entry::{Proposal, Types};
use crate::storage::applied::Progress;
use crate::storage::state_machine::StateMachine;
use crate::writes::batch_delay::Batcher;

/// Receives the outcome of a proposal. The channel is closed without a value if Raft has stopped.
pub type WriteReceiver = OneshotReceiverOf<Types, ClientWriteResult<Types>>;

struct PendingProposal {
    proposal: Proposal,
    responder: ProgressResponder<Types, ClientWriteResult<Types>>,
}

/// Sending half of the proposal queue.
pub struct ProposalQueue {
    queue: mpsc::Sender<PendingProposal>,
}

/// Receiving half of the proposal queue, owned by the task that submits proposals to openraft.
pub struct ProposalWorker {
    batches: Batcher<PendingProposal>,
}

impl ProposalQueue {
    pub fn new() -> (ProposalQueue, ProposalWorker) {
        let (queue, batcher) = Batcher::<PendingProposal>::new();
        // The etcd server has already waited for its own batch.
        let batches = batcher.with_urgent(|pending| Command::is_etcd(&pending.proposal.0));
        (ProposalQueue { queue }, ProposalWorker { batches })
    }

    /// Queues a proposal, waiting while the queue is full.
    pub async fn enqueue(&self, proposal: Proposal) -> WriteReceiver {
        let (responder, written) = ProgressResponder::complete_only();
        let pending = PendingProposal {
            proposal,
            responder,
        };
        // After shutdown the send fails and drops the responder, which the caller sees as a closed channel.
        self.queue.send(pending).await.ok();
        written
    }
}

impl ProposalWorker {
    /// Submits queued proposals to openraft until `stop` is cancelled or Raft stops.
    pub async fn run(
        mut self,
        raft: Raft<Types, StateMachine>,
        applied: watch::Receiver<Progress>,
        stop: CancellationToken,
    ) {
        let metrics = raft.metrics();
        let in_flight = || {
            let last = metrics.borrow_watched().last_log_index.unwrap_or(0);
            usize::try_from(last.saturating_sub(applied.borrow().index)).unwrap_or(usize::MAX)
        };
        while let Some(Some(batch)) = stop.run_until_cancelled(self.batches.next(in_flight)).await {
            for PendingProposal {
                proposal,
                responder,
            } in batch
            {
                let submitted = raft.client_write_ff(proposal, Some(responder)).await;
                if let Err(fatal) = submitted {
                    tracing::debug!(%fatal, "failed to submit a proposal to Raft");
                    return;
                }
            }
        }
    }
}
