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
use crate::entry::{Proposal, Types};
use crate::gather::Gathering;
use crate::machine::Machine;

/// Tells the outcome; broken when Raft has stopped.
pub type Written = OneshotReceiverOf<Types, ClientWriteResult<Types>>;

struct Waiting {
    proposal: Proposal,
    responder: ProgressResponder<Types, ClientWriteResult<Types>>,
}

/// Where proposals are handed in.
pub struct Intake {
    queue: mpsc::Sender<Waiting>,
}

/// The other end, for the task that takes them in.
pub struct Proposals {
    rounds: Gathering<Waiting>,
}

impl Intake {
    pub fn new() -> (Intake, Proposals) {
        let (queue, rounds) = Gathering::new();
        (Intake { queue }, Proposals { rounds })
    }

    /// Queues a proposal, waiting while there are too many.
    pub async fn hand_in(&self, proposal: Proposal) -> Written {
        let (responder, written) = ProgressResponder::complete_only();
        let waiting = Waiting {
            proposal,
            responder,
        };
        // Nobody takes it in after a stop: the dropped responder says so.
        self.queue.send(waiting).await.ok();
        written
    }
}

impl Proposals {
    /// Hands over what arrives until `stop`, or until Raft itself has stopped.
    pub async fn take_in(
        mut self,
        raft: Raft<Types, Machine>,
        applied: watch::Receiver<Progress>,
        stop: CancellationToken,
    ) {
        let metrics = raft.metrics();
        let under_way = || {
            let last = metrics.borrow_watched().last_log_index.unwrap_or(0);
            usize::try_from(last.saturating_sub(applied.borrow().index)).unwrap_or(usize::MAX)
        };
        while let Some(Some(round)) = stop.run_until_cancelled(self.rounds.next(under_way)).await {
            for Waiting {
                proposal,
                responder,
            } in round
            {
                let handed = raft.client_write_ff(proposal, Some(responder)).await;
                if let Err(fatal) = handed {
                    tracing::debug!(%fatal, "proposing");
                    return;
                }
            }
        }
    }
}
