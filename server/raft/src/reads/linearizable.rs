//! Linearizable reads with Raft's ReadIndex protocol. The leader confirms its leadership with a quorum, and the reader
//! waits until it has applied the leader's commit index.

use std::sync::Arc;

use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{LinearizerOption, ReadPolicy};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use trireme_proto::raft::Payload;
use trireme_state::Revision;

use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::protocol::describe;
use crate::protocol::message::{ReadIndexResponse, parse};
use crate::reads::read_index::ReadIndexBatcher;
use crate::reads::term_check::TermCheck;
use crate::storage::applied::Applied;
use crate::storage::disk_space::DiskMonitor;
use crate::storage::key_space::KeySpace;
use crate::transport::link::{Links, Purpose};
use crate::types::error::ReadError;

/// Provides the barrier that makes a read from the local store linearizable.
pub struct LinearizableReads {
    node: Arc<RaftNode>,
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    links: Arc<Links>,
    quorum: Arc<QuorumHealth>,
    waiter: Arc<ApplyWaiter>,
    term_check: Arc<TermCheck>,
    tasks: TaskTracker,
    cluster_batcher: Arc<ReadIndexBatcher>,
    /// Separate from the cluster's batcher, because a batch runs on the thread of its first reader.
    etcd_batcher: Arc<ReadIndexBatcher>,
}

impl LinearizableReads {
    pub fn new(
        node: &Arc<RaftNode>,
        applied: &Arc<Applied>,
        space: &Arc<DiskMonitor>,
        links: &Arc<Links>,
        quorum: &Arc<QuorumHealth>,
        waiter: &Arc<ApplyWaiter>,
        term_check: &Arc<TermCheck>,
        tasks: &TaskTracker,
    ) -> Self {
        Self {
            node: node.clone(),
            applied: applied.clone(),
            space: space.clone(),
            links: links.clone(),
            quorum: quorum.clone(),
            waiter: waiter.clone(),
            term_check: term_check.clone(),
            tasks: tasks.clone(),
            cluster_batcher: Arc::default(),
            etcd_batcher: Arc::default(),
        }
    }

    /// Waits until this replica has applied every write that was acknowledged before the call. Returns the revision of
    /// the cluster key space that is then readable.
    pub async fn barrier(self: &Arc<Self>, space: KeySpace) -> Result<Revision, ReadError> {
        let deadline = Instant::now() + self.node.timing.read();
        let reads = self.clone();
        let confirm = move || {
            let reads = reads.clone();
            // One ReadIndex request to the leader serves all concurrent reads that are waiting for it. The request
            // therefore gets its own deadline, instead of inheriting the deadline of the first read.
            async move {
                if space == KeySpace::Etcd
                    && let Some(index) = reads.term_check.read_index().await
                {
                    return Ok(index);
                }
                reads
                    .confirm(Instant::now() + reads.node.timing.read())
                    .await
            }
        };

        let batcher = match space {
            KeySpace::Cluster => &self.cluster_batcher,
            KeySpace::Etcd => &self.etcd_batcher,
        };
        let waiting = batcher.wait(&self.tasks, confirm);
        let index = match tokio::time::timeout_at(deadline, waiting).await {
            Ok(confirmed) => confirmed?,
            Err(_) => {
                let leader = self.node.leadership.borrow().leader;
                let reason = leader.map_or("no leader is known".to_owned(), |leader| {
                    format!("timed out waiting for server {leader} to confirm its leadership")
                });
                return Err(ReadError::NoLeader(reason));
            }
        };

        if self.waiter.wait_for_index(index, deadline).await {
            Ok(self.applied.progress().revision)
        } else if self.node.stop.is_cancelled() {
            Err(ReadError::Stopped("shutting down".into()))
        } else if self.space.critical() {
            Err(ReadError::DiskFull { index })
        } else {
            Err(ReadError::Behind { index })
        }
    }

    /// Requests a read index from the current leader, retrying until the deadline.
    async fn confirm(&self, deadline: Instant) -> Result<u64, ReadError> {
        loop {
            let leader = self.node.leadership.borrow().leader;
            let reason = match leader {
                None => "no leader is known".to_owned(),
                Some(leader) => {
                    let response = if leader == self.node.id {
                        self.read_index_as_leader().await
                    } else {
                        self.request_read_index(leader, deadline).await
                    };
                    match response {
                        ReadIndexResponse::Index(index) => return Ok(index),
                        ReadIndexResponse::NotLeader { .. } => {
                            "an election is in progress".to_owned()
                        }
                        ReadIndexResponse::Failed { reason } => reason,
                    }
                }
            };
            if !self.quorum.wait_before_retry(deadline).await {
                return Err(match self.node.stop_reason() {
                    Some(reason) => ReadError::Stopped(reason.into()),
                    None => ReadError::NoLeader(reason),
                });
            }
        }
    }

    /// Sends one ReadIndex request to the leader.
    async fn request_read_index(&self, leader: u64, deadline: Instant) -> ReadIndexResponse {
        let Some(member) = self.node.member(leader) else {
            return ReadIndexResponse::NotLeader { leader: None };
        };
        let mut client = self.links.get(leader, &member, Purpose::Log).client();
        // Limit the wait, so that the read is retried on a new leader if the current leader has failed. A new leader is
        // elected well within this time.
        let limit = 2 * (self.node.timing.election() + self.quorum.heartbeat_round());
        let limit = deadline.min(Instant::now() + limit);
        match tokio::time::timeout_at(limit, client.read_index(Payload::default())).await {
            Ok(Ok(response)) => {
                parse(response.get_ref()).unwrap_or_else(|status| ReadIndexResponse::Failed {
                    reason: describe::status(&status),
                })
            }
            Ok(Err(status)) => ReadIndexResponse::Failed {
                reason: describe::status(&status),
            },
            Err(_) => ReadIndexResponse::Failed {
                reason: format!("timed out waiting for a response from server {leader}"),
            },
        }
    }

    /// Confirms this server's leadership with a quorum, and returns the read index.
    pub async fn read_index_as_leader(&self) -> ReadIndexResponse {
        // The leader confirms a ReadIndex request by contacting a quorum. If this server has lost its quorum or its
        // leadership, that never completes, so apply a timeout.
        let round = self.quorum.heartbeat_round();
        let limit = self.node.timing.election() + round;
        let option = LinearizerOption::from(ReadPolicy::ReadIndex);
        let option = option.with_wait_timeout(self.node.timing.lease() + round);
        let confirmed = self.node.raft.get_read_log_id(option);

        match tokio::time::timeout(limit, confirmed).await {
            Ok(Ok((read, _))) => ReadIndexResponse::Index(read.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to)))) => {
                ReadIndexResponse::NotLeader {
                    leader: to.leader_id,
                }
            }
            Ok(Err(error)) => ReadIndexResponse::Failed {
                reason: describe::raft(&error, describe::read),
            },
            Err(_) => {
                let reason = format!("no quorum responded within {} ms", limit.as_millis());
                ReadIndexResponse::Failed { reason }
            }
        }
    }
}
