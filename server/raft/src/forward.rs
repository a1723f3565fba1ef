//! Proposals of a follower on their way to the leader, several in a call.
//!
//! A call costs both servers more than applying a command does, and commands that arrive together share an append and a sync.
//! Each stays an entry of its own, with its own answer. Who proposes alone waits for nobody.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};
use trireme_proto::raft::{Payload, Payloads};

use crate::batch_delay::Batcher;
use crate::link::Link;

/// In one call. Each answer may hold an object that was replaced, and so many of the largest fit into a message.
const MAX_BATCH_PROPOSALS: usize = 32;
/// No further proposal joins a call that has so many bytes.
const MAX_BATCH_BYTES: usize = 256 << 10;

type ForwardResult = Result<Payload, Status>;

struct PendingProposal {
    leader: Arc<Link>,
    message: Payload,
    responder: oneshot::Sender<ForwardResult>,
}

/// Where proposals are handed in.
pub struct ForwardQueue {
    queue: mpsc::Sender<PendingProposal>,
}

/// The other end, for the task that sends them.
pub struct ForwardWorker {
    batches: Batcher<PendingProposal>,
}

impl ForwardQueue {
    pub fn new() -> (ForwardQueue, ForwardWorker) {
        let (queue, rounds) = Batcher::new();
        (ForwardQueue { queue }, ForwardWorker { batches: rounds })
    }

    /// The leader's answer to one proposal.
    pub async fn forward(&self, leader: Arc<Link>, message: Payload) -> ForwardResult {
        let (answer, response) = oneshot::channel();
        let pending = PendingProposal {
            leader,
            message,
            responder: answer,
        };
        // Nobody sends it after a stop: the dropped sender says so.
        self.queue.send(pending).await.ok();
        response
            .await
            .unwrap_or_else(|_| Err(Status::cancelled("the forwarding RPC was cancelled")))
    }
}

impl ForwardWorker {
    /// Sends what arrives until `stop`. A call is given up after `limit`, when nobody waits for it any more.
    pub async fn run(mut self, limit: Duration, stop: CancellationToken) {
        // Each ends with the number of its proposals.
        let mut calls: JoinSet<usize> = JoinSet::new();
        let mut in_flight = 0;
        loop {
            let round = self.batches.next(|| {
                while let Some(ended) = calls.try_join_next() {
                    in_flight -= ended.unwrap_or(0);
                }
                in_flight
            });
            let Some(Some(round)) = stop.run_until_cancelled(round).await else {
                break;
            };
            let mut rest = round.into_iter().peekable();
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
        let all = batch.iter().map(|it| it.message.clone()).collect();
        let responses: Option<Vec<ForwardResult>> =
            match leader.client().propose_all(Payloads { all }).await {
                Ok(responses) => Some(responses.into_inner().all.into_iter().map(Ok).collect()),
                // A leader of the first release.
                Err(status) if status.code() == Code::Unimplemented => None,
                Err(status) => Some(vec![Err(status); batch.len()]),
            };
        if let Some(responses) = responses {
            for (pending, answer) in batch.into_iter().zip(responses) {
                pending.responder.send(answer).ok();
            }
            return;
        }
    }
    join_all(batch.into_iter().map(|pending| async move {
        let answer = leader.client().propose(pending.message).await;
        pending
            .responder
            .send(answer.map(Response::into_inner))
            .ok();
    }))
    .await;
}
