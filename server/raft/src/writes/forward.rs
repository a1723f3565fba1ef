//! Proposal forwarding: a follower sends its proposals to the leader, several per RPC.
//!
//! Batching helps for two reasons: an RPC costs both servers more than applying a command does, and commands that reach
//! the leader together share one log append and one fsync. Each proposal remains a separate log entry with its own
//! response. A single proposal is sent without delay.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};
use trireme_proto::raft::{Payload, Payloads};

use crate::transport::link::Link;
use crate::writes::batch_delay::Batcher;

/// Maximum number of proposals that a follower forwards to the leader in one RPC. The response to each proposal may
/// contain the object that the proposal overwrote. The limit ensures that the RPC's response fits in one message even
/// if all of those objects have the maximum size.
const MAX_BATCH_PROPOSALS: usize = 32;
/// Size limit of one RPC that forwards proposals to the leader. No more proposals are added once the RPC has reached
/// this many bytes.
const MAX_BATCH_BYTES: usize = 256 << 10;

type ForwardResult = Result<Payload, Status>;

struct PendingProposal {
    leader: Arc<Link>,
    message: Payload,
    responder: oneshot::Sender<ForwardResult>,
}

/// The sending half of the queue in which a follower collects proposals to forward to the leader.
pub struct ForwardQueue {
    queue: mpsc::Sender<PendingProposal>,
}

/// The receiving half of the queue in which a follower collects proposals to forward to the leader. The task that sends
/// the RPCs owns it.
pub struct ForwardWorker {
    batches: Batcher<PendingProposal>,
}

impl ForwardQueue {
    pub fn new() -> (ForwardQueue, ForwardWorker) {
        let (queue, batcher) = Batcher::new();
        (ForwardQueue { queue }, ForwardWorker { batches: batcher })
    }

    /// Forwards one proposal and returns the leader's response.
    pub async fn forward(&self, leader: Arc<Link>, message: Payload) -> ForwardResult {
        let (reply, response) = oneshot::channel();
        let pending = PendingProposal {
            leader,
            message,
            responder: reply,
        };
        // Ignore a send error. After shutdown, the failed send drops the response sender, so awaiting `response` below
        // returns an error.
        self.queue.send(pending).await.ok();
        response
            .await
            .unwrap_or_else(|_| Err(Status::cancelled("the forwarding RPC was cancelled")))
    }
}

impl ForwardWorker {
    /// Forwards queued proposals until `stop` is cancelled. An RPC is abandoned after `limit`, by which time its
    /// callers have timed out.
    pub async fn run(mut self, limit: Duration, stop: CancellationToken) {
        // One task runs for each forwarding RPC in progress. It returns the number of proposals in its RPC, which is
        // then subtracted from `in_flight`.
        let mut calls: JoinSet<usize> = JoinSet::new();
        let mut in_flight = 0;
        loop {
            let queued = self.batches.next(|| {
                while let Some(ended) = calls.try_join_next() {
                    in_flight -= ended.unwrap_or(0);
                }
                in_flight
            });
            let Some(Some(queued)) = stop.run_until_cancelled(queued).await else {
                break;
            };

            let mut rest = queued.into_iter().peekable();
            while let Some(first) = rest.next() {
                let leader = first.leader.clone();
                let mut bytes = first.message.data.len();
                let mut batch = vec![first];
                while batch.len() < MAX_BATCH_PROPOSALS
                    && bytes < MAX_BATCH_BYTES
                    && let Some(next) = rest.next_if(|next| Arc::ptr_eq(&next.leader, &leader))
                {
                    bytes += next.message.data.len();
                    batch.push(next);
                }
                let count = batch.len();
                in_flight += count;
                calls.spawn(async move {
                    tokio::time::timeout(limit, call(&leader, batch)).await.ok();
                    count
                });
            }
        }
        calls.shutdown().await;
    }
}

async fn call(leader: &Arc<Link>, batch: Vec<PendingProposal>) {
    if batch.len() > 1 {
        let all = batch
            .iter()
            .map(|pending| pending.message.clone())
            .collect();
        let responses: Option<Vec<ForwardResult>> =
            match leader.client().propose_all(Payloads { all }).await {
                Ok(responses) => Some(responses.into_inner().all.into_iter().map(Ok).collect()),
                // The leader runs Trireme's first release, which does not implement the batch RPC. Fall back to one RPC
                // per proposal.
                Err(status) if status.code() == Code::Unimplemented => None,
                Err(status) => Some(vec![Err(status); batch.len()]),
            };
        if let Some(responses) = responses {
            for (pending, reply) in batch.into_iter().zip(responses) {
                pending.responder.send(reply).ok();
            }
            return;
        }
    }
    join_all(batch.into_iter().map(|pending| async move {
        let reply = leader.client().propose(pending.message).await;
        pending.responder.send(reply.map(Response::into_inner)).ok();
    }))
    .await;
}
