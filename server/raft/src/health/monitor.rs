//! The health monitor: samples the commit index, and verifies periodically that linearizable reads succeed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;
use tonic::{Code, Status};
use trireme_proto::raft::{CompareRequest, DescribeRequest, Payload};

use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::consensus::status::StatusReporter;
use crate::fault_point::FaultPoint;
use crate::health::samples::HealthSamples;
use crate::health::verdict::{Health, Observations, PeerState, evaluate};
use crate::integrity::divergence::UndecidedDivergence;
use crate::integrity::quarantine::Quarantine;
use crate::protocol::describe;
use crate::reads::linearizable::LinearizableReads;
use crate::storage::key_space::KeySpace;
use crate::transport::link::{Links, Purpose};
use crate::types::error::ReadError;

/// Interval between samples of the commit index, and between retries of a failed read.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a peer's response to [`HealthMonitor::peer_state`]. It covers a TLS handshake between distant
/// sites.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Collects the observations for the health verdict.
pub struct HealthMonitor {
    node: Arc<RaftNode>,
    links: Arc<Links>,
    quorum: Arc<QuorumHealth>,
    status: Arc<StatusReporter>,
    reads: Arc<LinearizableReads>,
    quarantine: Arc<Quarantine>,
    divergence: Arc<UndecidedDivergence>,
    samples: HealthSamples,
}

impl HealthMonitor {
    pub fn new(
        node: &Arc<RaftNode>,
        links: &Arc<Links>,
        quorum: &Arc<QuorumHealth>,
        status: &Arc<StatusReporter>,
        reads: &Arc<LinearizableReads>,
        quarantine: &Arc<Quarantine>,
        divergence: &Arc<UndecidedDivergence>,
    ) -> Self {
        Self {
            node: node.clone(),
            links: links.clone(),
            quorum: quorum.clone(),
            status: status.clone(),
            reads: reads.clone(),
            quarantine: quarantine.clone(),
            divergence: divergence.clone(),
            samples: HealthSamples::default(),
        }
    }

    /// Returns the current health verdict. It needs neither the disk nor the network, so it never waits.
    pub fn health(&self) -> Health {
        self.health_with(self.samples.read_failure(self.node.timing.read()))
    }

    /// Performs a linearizable read that may take up to `timeout`, and returns the health verdict with its result.
    pub async fn probe_health(&self, timeout: Duration) -> Health {
        if self.node.leadership.borrow().leader.is_none() {
            let message = "this server does not know the current Raft leader";
            return self.health_with(Some(message.to_owned()));
        }
        let failure = match tokio::time::timeout(timeout, self.probe_read()).await {
            Ok(result) => result.err().map(|error| error.to_string()),
            Err(_) => {
                Some("timed out waiting for the Raft leader to confirm a linearizable read".into())
            }
        };
        self.health_with(failure)
    }

    fn health_with(&self, read_failure: Option<String>) -> Health {
        if FaultPoint::SkipHealthChecks.fires() {
            return Health::default();
        }
        let observations = Observations {
            is_damaged: self.quarantine.damage().is_some(),
            has_undecided_divergence: self.divergence.exists(),
            has_lost_quorum: self.quorum.has_lost_quorum(),
            is_commit_stalled: self.samples.is_commit_stalled(
                Instant::now(),
                self.commit_index(),
                self.node.timing.propose(),
            ),
            overdue_index: self.overdue_index(),
            read_failure,
        };
        evaluate(&self.status.current(), observations)
    }

    /// Returns the leader's commit index as of one read timeout ago.
    pub fn overdue_index(&self) -> u64 {
        self.samples
            .overdue_index(Instant::now(), self.node.timing.read())
    }

    /// Queries the Raft port of another member.
    pub async fn peer_state(&self, id: u64) -> PeerState {
        let Some(member) = self.node.member(id) else {
            return PeerState::Unknown;
        };
        let mut client = self.links.get(id, &member, Purpose::Log).client();
        let query = client.compare(CompareRequest::default());
        match tokio::time::timeout(PEER_TIMEOUT, query).await {
            Ok(Ok(_)) => PeerState::Running,
            Ok(Err(status)) if status.code() == Code::DataLoss => PeerState::Damaged,
            Ok(Err(_)) | Err(_) => PeerState::Unknown,
        }
    }

    /// Returns the details in another member's description.
    pub async fn peer_details(&self, id: u64) -> Result<Bytes, Status> {
        let member = self.node.member(id);
        let member = member.ok_or_else(|| Status::not_found("the server is not a member"))?;
        let mut client = self.links.get(id, &member, Purpose::Log).client();
        let description = client.describe(DescribeRequest::default()).await;
        let failed = |status: Status| Status::new(status.code(), describe::status(&status));
        Ok(description.map_err(failed)?.into_inner().details)
    }

    pub async fn query_peer(&self, id: u64, data: Bytes) -> Result<Bytes, Status> {
        let member = self.node.member(id);
        let member = member.ok_or_else(|| Status::not_found("the server is not a member"))?;
        let mut client = self.links.get(id, &member, Purpose::Log).client();
        let query = Payload {
            data,
            ..Payload::default()
        };
        let failed = |status: Status| Status::new(status.code(), describe::status(&status));
        Ok(client.query(query).await.map_err(failed)?.into_inner().data)
    }

    /// Performs a linearizable read for the health verdict. If the read fails or is cancelled, it remains due, so the
    /// monitor repeats it.
    async fn probe_read(&self) -> Result<(), ReadError> {
        self.samples.record_read_start();
        self.reads.barrier(KeySpace::Cluster).await?;
        self.samples.record_read_success();
        Ok(())
    }

    fn commit_index(&self) -> u64 {
        let committed = self.node.raft.metrics().borrow_watched().cluster_committed;
        committed.map_or(0, |id| id.index)
    }

    fn sample_log(&self) {
        let now = Instant::now();
        let last_log_index = self.node.raft.metrics().borrow_watched().last_log_index;
        let commit_index = self.commit_index();
        self.samples
            .record_commit(now, commit_index, self.node.timing.read());
        self.samples
            .record_log(now, commit_index, last_log_index.unwrap_or(0));
    }

    /// Updates the inputs of the health verdict until the replica stops.
    pub async fn run(self: Arc<Self>) {
        let mut leadership = self.node.leadership.clone();
        let monitoring = async {
            while leadership
                .wait_for(|now| now.leader.is_some())
                .await
                .is_ok()
            {
                self.sample_log();
                if self.samples.is_read_due()
                    && let Err(error) = self.probe_read().await
                {
                    tracing::debug!(%error, "the health check's linearizable read failed");
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        self.node.stop.run_until_cancelled(monitoring).await;
    }
}
