//! Proposals on their way into Raft, several at a time.
//!
//! Were every proposal given to openraft by its own task, openraft would run after each of them, and write, send and sync it
//! by itself, however many others are ready. So one task takes them in by [rounds](crate::gather), and openraft merges each.

use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::type_config::alias::OneshotReceiverOf;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::applied::Progress;
use crate::batch_delay::Batcher;
use crate::entry::{Proposal, Types};
use crate::state_machine::StateMachine;

/// Tells the outcome; broken when Raft has stopped.
pub type WriteReceiver = OneshotReceiverOf<Types, ClientWriteResult<Types>>;

struct PendingProposal {
    proposal: Proposal,
    responder: ProgressResponder<Types, ClientWriteResult<Types>>,
}

/// Where proposals are handed in.
pub struct ProposalQueue {
    queue: mpsc::Sender<PendingProposal>,
}

/// The other end, for the task that takes them in.
pub struct ProposalWorker {
    batches: Batcher<PendingProposal>,
}

impl ProposalQueue {
    pub fn new() -> (ProposalQueue, ProposalWorker) {
        let (queue, rounds) = Batcher::new();
        (ProposalQueue { queue }, ProposalWorker { batches: rounds })
    }

    /// Queues a proposal, waiting while there are too many.
    pub async fn enqueue(&self, proposal: Proposal) -> WriteReceiver {
        let (responder, written) = ProgressResponder::complete_only();
        let pending = PendingProposal {
            proposal,
            responder,
        };
        // Nobody takes it in after a stop: the dropped responder says so.
        self.queue.send(pending).await.ok();
        written
    }
}

impl ProposalWorker {
    /// Hands over what arrives until `stop`, or until Raft itself has stopped.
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
