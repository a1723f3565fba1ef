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

use crate::gather::Gathering;
use crate::link::Link;

/// In one call. Each answer may hold an object that was replaced, and so many of the largest fit into a message.
const CALL_PROPOSALS: usize = 32;
/// No further proposal joins a call that has so many bytes.
const CALL_BYTES: usize = 256 << 10;

type Answer = Result<Payload, Status>;

struct Waiting {
    leader: Arc<Link>,
    message: Payload,
    answer: oneshot::Sender<Answer>,
}

/// Where proposals are handed in.
pub struct Forwarding {
    queue: mpsc::Sender<Waiting>,
}

/// The other end, for the task that sends them.
pub struct Forwarded {
    rounds: Gathering<Waiting>,
}

impl Forwarding {
    pub fn new() -> (Forwarding, Forwarded) {
        let (queue, rounds) = Gathering::new();
        (Forwarding { queue }, Forwarded { rounds })
    }

    /// The leader's answer to one proposal.
    pub async fn ask(&self, leader: Arc<Link>, message: Payload) -> Answer {
        let (answer, answered) = oneshot::channel();
        let waiting = Waiting {
            leader,
            message,
            answer,
        };
        // Nobody sends it after a stop: the dropped sender says so.
        self.queue.send(waiting).await.ok();
        answered
            .await
            .unwrap_or_else(|_| Err(Status::cancelled("the call was given up")))
    }
}

impl Forwarded {
    /// Sends what arrives until `stop`. A call is given up after `limit`, when nobody waits for it any more.
    pub async fn send(mut self, limit: Duration, stop: CancellationToken) {
        // Each ends with the number of its proposals.
        let mut calls: JoinSet<usize> = JoinSet::new();
        let mut under_way = 0;
        loop {
            let round = self.rounds.next(|| {
                while let Some(ended) = calls.try_join_next() {
                    under_way -= ended.unwrap_or(0);
                }
                under_way
            });
            let Some(Some(round)) = stop.run_until_cancelled(round).await else {
                break;
            };
            let mut rest = round.into_iter().peekable();
            while let Some(first) = rest.next() {
                let leader = first.leader.clone();
                let mut bytes = first.message.data.len();
                let mut together = vec![first];
                while together.len() < CALL_PROPOSALS
                    && bytes < CALL_BYTES
                    && let Some(next) = rest.next_if(|next| Arc::ptr_eq(&next.leader, &leader))
                {
                    bytes += next.message.data.len();
                    together.push(next);
                }
                let count = together.len();
                under_way += count;
                calls.spawn(async move {
                    tokio::time::timeout(limit, call(&leader, together))
                        .await
                        .ok();
                    count
                });
            }
        }
        calls.shutdown().await;
    }
}

async fn call(leader: &Arc<Link>, together: Vec<Waiting>) {
    if together.len() > 1 {
        let all = together.iter().map(|it| it.message.clone()).collect();
        let answers: Option<Vec<Answer>> = match leader.client().propose_all(Payloads { all }).await
        {
            Ok(answers) => Some(answers.into_inner().all.into_iter().map(Ok).collect()),
            // A leader of the first release.
            Err(status) if status.code() == Code::Unimplemented => None,
            Err(status) => Some(vec![Err(status); together.len()]),
        };
        if let Some(answers) = answers {
            for (waiting, answer) in together.into_iter().zip(answers) {
                waiting.answer.send(answer).ok();
            }
            return;
        }
    }
    join_all(together.into_iter().map(|waiting| async move {
        let answer = leader.client().propose(waiting.message).await;
        waiting.answer.send(answer.map(Response::into_inner)).ok();
    }))
    .await;
}
