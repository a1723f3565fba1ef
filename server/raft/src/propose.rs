//! Proposals and linearizable reads, handled locally on the leader and forwarded from followers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::{LinearizerOption, ReadPolicy};
use tokio::time::Instant;
use trireme_proto::raft::Payload;
use trireme_state::{ClusterVersion, Command, Reply, Revision};

use crate::describe;
use crate::entry::Proposal;
use crate::error::{ProposeError, ReadError};
use crate::etcd::KeySpace;
use crate::link::{Purpose, not_sent};
use crate::message::{ProposeMessage, ProposeResponse, ReadIndexResponse, parse, payload};
use crate::quota;
use crate::replica::Core;

/// Maximum size of a log entry. The limit allows for the largest Kubernetes object (1.5 MiB), and for a transaction of
/// many smaller objects.
pub const MAX_COMMAND_BYTES: usize = 8 << 20;
/// Interval between retries while there is no leader. A leadership change triggers a retry immediately.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Time to wait for a leader once the quorum is known to be lost. After this time the request fails. The wait is short
/// so that clients do not block for long, but not zero so that they do not retry in a tight loop.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

/// The outcome of one attempt to submit a proposal to the current leader.
enum Attempt<T> {
    Done(T),
    /// The attempt had no effect and can be retried.
    Retry(String),
}

impl Core {
    pub async fn propose(self: &Arc<Self>, command: Command) -> Result<Reply, ProposeError> {
        if self.stop.is_cancelled() {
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

        let deadline = Instant::now() + self.timing.propose();
        loop {
            match self.try_propose(&encoded.0, deadline).await? {
                Attempt::Done((index, reply)) => {
                    // Wait until this replica has applied the command. The command is already committed, so report
                    // success even if the wait times out. A timeout only means that the write becomes visible on this
                    // replica later.
                    self.wait_applied(index, deadline).await;
                    return Ok(reply);
                }
                Attempt::Retry(reason) => {
                    if !self.wait_before_retry(deadline).await {
                        return Err(self.no_leader(reason));
                    }
                }
            }
        }
    }

    /// Rejects a command that requires a cluster version higher than the finalized version. The cluster version never
    /// decreases, so a check that passes against this replica's state stays valid.
    async fn check_cluster_version(
        self: &Arc<Self>,
        needed: ClusterVersion,
    ) -> Result<(), ProposeError> {
        if needed > self.cluster_version() {
            // The required version may already be finalized, with this replica lagging behind. Catch up before
            // rejecting the command.
            Box::pin(self.read_barrier()).await.ok();
        }
        match self.cluster_version() {
            current if needed > current => Err(ProposeError::ClusterVersion {
                needed,
                agreed: current,
            }),
            _ => Ok(()),
        }
    }

    fn no_leader(&self, reason: String) -> ProposeError {
        match self.stop_reason() {
            Some(reason) => ProposeError::Stopped(reason.into()),
            None => ProposeError::NoLeader(reason),
        }
    }

    /// If this replica has stopped, and will therefore never learn of a leader, returns the reason.
    pub fn stop_reason(&self) -> Option<&'static str> {
        if self.stop.is_cancelled() {
            return Some("shutting down");
        }
        // The leadership channel is closed when Raft stops.
        let raft_stopped = self.leadership.has_changed().is_err();
        raft_stopped.then_some("Raft has stopped, possibly after a failed disk write")
    }

    /// Waits for a leadership change or for the retry interval. Returns false if the deadline has passed or retrying is
    /// pointless.
    pub async fn wait_before_retry(&self, deadline: Instant) -> bool {
        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        let lost = self.has_lost_quorum();
        let pause = if lost {
            NO_QUORUM_TIMEOUT
        } else {
            RETRY_INTERVAL
        };
        tokio::select! {
            () = self.stop.cancelled() => return false,
            changed = tokio::time::timeout(pause, leadership.changed()) => match changed {
                Ok(Ok(())) => {}
                // The leadership channel is closed because Raft has stopped. Do not treat this as a leadership change,
                // or the caller would retry in a busy loop.
                Ok(Err(_)) => return false,
                Err(_) if lost => return false,
                Err(_) => {}
            }
        }
        Instant::now() < deadline
    }

    async fn try_propose(
        &self,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Attempt<(u64, Reply)>, ProposeError> {
        let leadership = *self.leadership.borrow();
        let response = match leadership.leader {
            None => return Ok(Attempt::Retry("no leader is known".into())),
            Some(leader) if leader == self.id => self.propose_as_leader(command.clone()).await,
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

    async fn forward(
        &self,
        leader: u64,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Attempt<ProposeResponse>, ProposeError> {
        let Some(member) = self.member(leader) else {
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
            () = self.stop.cancelled() => {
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

    pub async fn propose_as_leader(&self, command: Bytes) -> ProposeResponse {
        if self.is_disk_blocked() {
            return ProposeResponse::NotLeader { leader: None };
        }
        match self.admit(&command).await {
            Ok(()) => self.commit(Proposal(command)).await,
            Err(response) => response,
        }
    }

    /// Appends a proposal to the leader's log, regardless of the quota and the free space, and waits for its outcome.
    pub async fn commit(&self, proposal: Proposal) -> ProposeResponse {
        if self.has_lease_expired() {
            return ProposeResponse::NotLeader { leader: None };
        }
        let written = async { self.proposals.enqueue(proposal).await.await };
        let written = tokio::select! {
            biased;
            written = tokio::time::timeout(self.timing.propose(), written) => written,
            () = self.wait_until_disk_blocked() => {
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
                    self.timing.propose_ms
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

    /// Returns the reason if writes that grow the store must be rejected for lack of disk space.
    pub fn disk_full_reason(&self) -> Option<String> {
        if self.space.low() {
            let reserve = crate::disk_space::RESERVE_BYTES >> 20;
            let id = self.id;
            return Some(format!(
                "less than {reserve} MiB of disk space is free on the leader (server {id})"
            ));
        }
        let full = self.links.peers_with_full_disk();
        let rejected = !full.is_empty() && !self.is_quorum_without(&full);
        rejected.then(|| {
            format!(
                "the disks of servers {} are full, which leaves no quorum to store the write",
                describe::list(&full)
            )
        })
    }

    /// Returns true if the voters that are not in `excluded` still form a quorum.
    pub fn is_quorum_without(&self, excluded: &[u64]) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.get_joint_config().iter().all(|voters| {
            let remaining = voters.iter().filter(|id| !excluded.contains(id)).count();
            remaining > voters.len() / 2
        })
    }

    pub async fn read_barrier(self: &Arc<Self>) -> Result<Revision, ReadError> {
        self.read_barrier_in(KeySpace::Cluster).await
    }

    pub async fn read_barrier_in(self: &Arc<Self>, space: KeySpace) -> Result<Revision, ReadError> {
        let deadline = Instant::now() + self.timing.read();
        let core = self.clone();
        let confirm = move || {
            let core = core.clone();
            // One ReadIndex request to the leader serves all concurrent reads that are waiting for it. The request
            // therefore gets its own deadline, instead of inheriting the deadline of the first read.
            async move {
                if space == KeySpace::Etcd
                    && let Some(index) = core.read_index_by_term_check().await
                {
                    return Ok(index);
                }
                core.confirm(Instant::now() + core.timing.read()).await
            }
        };

        let batcher = match space {
            KeySpace::Cluster => &self.read_index_batcher,
            KeySpace::Etcd => &self.etcd.read_index_batcher,
        };
        let waiting = batcher.wait(&self.tasks, confirm);
        let index = match tokio::time::timeout_at(deadline, waiting).await {
            Ok(confirmed) => confirmed?,
            Err(_) => {
                let leader = self.leadership.borrow().leader;
                let reason = leader.map_or("no leader is known".to_owned(), |leader| {
                    format!("timed out waiting for server {leader} to confirm its leadership")
                });
                return Err(ReadError::NoLeader(reason));
            }
        };
        if self.wait_applied(index, deadline).await {
            Ok(self.applied.progress().revision)
        } else if self.stop.is_cancelled() {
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
            let leader = self.leadership.borrow().leader;
            let reason = match leader {
                None => "no leader is known".to_owned(),
                Some(leader) => {
                    let response = if leader == self.id {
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
            if !self.wait_before_retry(deadline).await {
                return Err(match self.stop_reason() {
                    Some(reason) => ReadError::Stopped(reason.into()),
                    None => ReadError::NoLeader(reason),
                });
            }
        }
    }

    async fn request_read_index(&self, leader: u64, deadline: Instant) -> ReadIndexResponse {
        let Some(member) = self.member(leader) else {
            return ReadIndexResponse::NotLeader { leader: None };
        };
        let mut client = self.links.get(leader, &member, Purpose::Log).client();
        // Limit the wait, so that the read is retried on a new leader if the current leader has failed. A new leader is
        // elected well within this time.
        let limit = 2 * (self.timing.election() + self.heartbeat_round());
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

    pub async fn read_index_as_leader(&self) -> ReadIndexResponse {
        // The leader confirms a ReadIndex request by contacting a quorum. If this server has lost its quorum or its
        // leadership, that never completes, so apply a timeout.
        let round = self.heartbeat_round();
        let limit = self.timing.election() + round;
        let option = LinearizerOption::from(ReadPolicy::ReadIndex);
        let option = option.with_wait_timeout(self.timing.lease() + round);
        let confirmed = self.raft.get_read_log_id(option);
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
