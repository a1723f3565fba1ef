//! Proposals: the leader commits a command itself, and a follower forwards it to the leader.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use trireme_state::{ClusterVersion, Command, Reply};

use crate::capacity::quota;
use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::disk_stall::DiskStall;
use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::protocol::describe;
use crate::protocol::entry::Proposal;
use crate::protocol::message::{ProposeMessage, ProposeResponse, parse, payload};
use crate::reads::linearizable::LinearizableReads;
use crate::storage::applied::Applied;

use crate::storage::key_space::KeySpace;
use crate::transport::link::{Links, Purpose, not_sent};
use crate::types::error::ProposeError;
use crate::writes::admission::Admission;
use crate::writes::commit::Committer;
use crate::writes::forward::ForwardQueue;

/// Maximum size of a log entry. The limit allows for the largest Kubernetes object (1.5 MiB), and for a transaction of
/// many smaller objects.
pub const MAX_COMMAND_BYTES: usize = 8 << 20;

/// The outcome of one attempt to submit a proposal to the current leader.
enum Attempt<T> {
    Done(T),
    /// The attempt had no effect and can be retried.
    Retry(String),
}

/// Routes commands to the leader, and retries them while there is none.
pub struct Proposer {
    node: Arc<RaftNode>,
    applied: Arc<Applied>,
    links: Arc<Links>,
    stall: Arc<DiskStall>,
    quorum: Arc<QuorumHealth>,
    waiter: Arc<ApplyWaiter>,
    reads: Arc<LinearizableReads>,
    committer: Arc<Committer>,
    admission: Admission,
    forward_queue: ForwardQueue,
}

impl Proposer {
    pub fn new(
        node: &Arc<RaftNode>,
        applied: &Arc<Applied>,
        links: &Arc<Links>,
        stall: &Arc<DiskStall>,
        quorum: &Arc<QuorumHealth>,
        waiter: &Arc<ApplyWaiter>,
        reads: &Arc<LinearizableReads>,
        committer: &Arc<Committer>,
        admission: Admission,
        forward_queue: ForwardQueue,
    ) -> Self {
        Self {
            node: node.clone(),
            applied: applied.clone(),
            links: links.clone(),
            stall: stall.clone(),
            quorum: quorum.clone(),
            waiter: waiter.clone(),
            reads: reads.clone(),
            committer: committer.clone(),
            admission,
            forward_queue,
        }
    }

    /// Replicates a command through the current leader, and waits until this replica has applied it.
    pub async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        if self.node.stop.is_cancelled() {
            return Err(ProposeError::Stopped("shutting down".into()));
        }
        self.check_cluster_version(command.required_version())
            .await?;

        let encoded = Proposal::encode(&command);
        let bytes = encoded.0.len();
        if bytes > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge {
                bytes,
                limit: MAX_COMMAND_BYTES,
            });
        }

        let deadline = Instant::now() + self.node.timing.propose();
        loop {
            match self.try_propose(&encoded.0, deadline).await? {
                Attempt::Done((index, reply)) => {
                    // Wait until this replica has applied the command. The command is already committed, so report
                    // success even if the wait times out. A timeout only means that the write becomes visible on this
                    // replica later.
                    self.waiter.wait_for_index(index, deadline).await;
                    return Ok(reply);
                }
                Attempt::Retry(reason) => {
                    if !self.quorum.wait_before_retry(deadline).await {
                        return Err(self.no_leader(reason));
                    }
                }
            }
        }
    }

    /// Rejects a command that requires a cluster version higher than the finalized version. The cluster version never
    /// decreases, so a check that passes against this replica's state stays valid.
    async fn check_cluster_version(&self, needed: ClusterVersion) -> Result<(), ProposeError> {
        if needed > self.applied.cluster_version() {
            // The required version may already be finalized, with this replica lagging behind. Catch up before
            // rejecting the command.
            Box::pin(self.reads.barrier(KeySpace::Cluster)).await.ok();
        }
        match self.applied.cluster_version() {
            current if needed > current => Err(ProposeError::ClusterVersion {
                needed,
                agreed: current,
            }),
            _ => Ok(()),
        }
    }

    fn no_leader(&self, reason: String) -> ProposeError {
        match self.node.stop_reason() {
            Some(reason) => ProposeError::Stopped(reason.into()),
            None => ProposeError::NoLeader(reason),
        }
    }

    /// Submits a command to the current leader once. On success, returns its log index and its reply.
    async fn try_propose(
        &self,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Attempt<(u64, Reply)>, ProposeError> {
        let leadership = *self.node.leadership.borrow();
        let response = match leadership.leader {
            None => return Ok(Attempt::Retry("no leader is known".into())),
            Some(leader) if leader == self.node.id => self.propose_as_leader(command.clone()).await,
            // The box keeps the future small, which the leader moves for every write.
            Some(leader) => match Box::pin(self.forward(leader, command, deadline)).await? {
                Attempt::Done(response) => response,
                Attempt::Retry(reason) => return Ok(Attempt::Retry(reason)),
            },
        };

        match response {
            ProposeResponse::Applied { index, reply } => Ok(Attempt::Done((index, reply))),
            ProposeResponse::NotLeader { leader } => Ok(Attempt::Retry(match leader {
                Some(leader) => format!("leadership is moving to server {leader}"),
                None => "an election is in progress".into(),
            })),
            ProposeResponse::DiskFull { reason } if reason.starts_with(quota::REASON_PREFIX) => {
                Err(ProposeError::QuotaExceeded(reason))
            }
            ProposeResponse::DiskFull { reason } => Err(ProposeError::DiskFull(reason)),
            ProposeResponse::Unknown { reason } => Err(ProposeError::Unknown(reason)),
        }
    }

    /// Forwards a command to the leader.
    async fn forward(
        &self,
        leader: u64,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Attempt<ProposeResponse>, ProposeError> {
        let Some(member) = self.node.member(leader) else {
            return Ok(Attempt::Retry(format!(
                "the leader (server {leader}) is not in this server's member list"
            )));
        };

        let message = payload(&ProposeMessage {
            command: command.clone(),
        });
        let link = self.links.get(leader, &member, Purpose::Log);
        let request = tokio::time::timeout_at(deadline, async {
            // etcd commands are already batched, and their large replies must stay out of the cluster's own batches.
            match Command::is_etcd(command) {
                true => link
                    .client()
                    .propose(message)
                    .await
                    .map(tonic::Response::into_inner),
                false => self.forward_queue.forward(link, message).await,
            }
        });

        let response = tokio::select! {
            () = self.node.stop.cancelled() => {
                return Err(ProposeError::Unknown("shutting down".into()));
            }
            response = request => response,
        };
        match response {
            Ok(Ok(response)) => match parse(&response) {
                Ok(response) => Ok(Attempt::Done(response)),
                Err(status) => Err(ProposeError::Unknown(describe::status(&status))),
            },
            Ok(Err(status)) if not_sent(&status) => {
                Ok(Attempt::Retry(format!("server {leader} is unreachable")))
            }
            Ok(Err(status)) => {
                let cause = describe::status(&status);
                let reason = format!("no response from the leader (server {leader}): {cause}");
                Err(ProposeError::Unknown(reason))
            }
            Err(_) => Err(ProposeError::Unknown(format!(
                "timed out waiting for a response from server {leader}"
            ))),
        }
    }

    /// Admits and commits a command, if this server is the leader.
    pub async fn propose_as_leader(&self, command: Bytes) -> ProposeResponse {
        if self.stall.is_blocked() {
            return ProposeResponse::NotLeader { leader: None };
        }
        match self.admission.admit(&command).await {
            Ok(()) => self.committer.commit(Proposal(command)).await,
            Err(response) => response,
        }
    }
}
