//! Cluster version negotiation. The [cluster version](trireme_state::cluster_version) determines which commands may
//! appear in the Raft log.
//!
//! The leader polls the members for the versions that they support. When all members have supported a higher version
//! for the whole rollback window, the leader finalizes that version by committing it to the log. The rollback window is
//! the period in which an upgrade can still be undone.
//!
//! The invariant is that every member can apply every entry in the log. These rules maintain it:
//!
//! - A server is added only after it has reported that it supports the current cluster version.
//! - The leader never adds a server and finalizes a version concurrently. It holds a lock until the outcome of either
//!   operation is in the log.
//! - The leader compares versions only after it has applied all entries up to the first entry of its own term. Its
//!   proposal is valid for that term only. A change made by another leader is therefore either visible to this leader
//!   or never committed.
//! - Before a server is added or a version is finalized, the affected members mark their stores as requiring that
//!   version. Releases that do not support the version cannot open such a store, so the member cannot restart with an
//!   older release.
//!
//! An unresponsive member blocks finalization.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::impls::ProgressResponder;
use openraft::raft::Precondition;
use openraft::vote::leader_id_std::CommittedLeaderId;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};
use trireme_proto::raft::{DescribeRequest, Description};
use trireme_state::{ClusterVersion, Command, FIRST_CLUSTER_VERSION, Meta};

use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::node::RaftNode;
use crate::consensus::status::StatusReporter;
use crate::membership::join_check::{JoinError, check_compatibility};
use crate::membership::joint_consensus::RETAIN_REMOVED_VOTERS;
use crate::membership::response::change_response;
use crate::protocol::describe;
use crate::protocol::entry::Proposal;
use crate::protocol::message::{ChangeResponse, ReadIndexResponse};
use crate::reads::linearizable::LinearizableReads;
use crate::storage::applied::Applied;
use crate::storage::engine::{Engine, await_callback};
use crate::transport::link::{Links, Purpose};
use crate::types::member::Member;
use crate::types::status::Finalization;

/// How many times the leader polls the members for their supported cluster versions during the rollback window (the
/// period in which an upgrade can still be undone).
const POLLS_PER_WINDOW: u32 = 60;
/// Lower and upper bounds of the interval at which the leader polls the members for their supported cluster versions.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How long the leader waits for a joining server to report its supported cluster versions. The timeout outlasts the
/// reconnect backoff that applies if a connection attempt to that server has recently failed.
const JOIN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_CHECK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster version that is not finalized yet, and the time since which all members have supported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PendingVersion {
    version: ClusterVersion,
    since: Instant,
}

/// Returns the cluster version that is waiting to be finalized, given the result of the leader's latest poll of the
/// members. `before` is the result of the previous call. `common_version` is the highest version that every member
/// supports, or `None` if a member did not respond.
fn update_pending(
    before: Option<PendingVersion>,
    current_version: ClusterVersion,
    common_version: Option<ClusterVersion>,
    now: Instant,
) -> Option<PendingVersion> {
    let Some(common_version) = common_version else {
        return before;
    };
    match before {
        Some(pending) if current_version < pending.version && pending.version <= common_version => {
            Some(pending)
        }
        _ => (current_version < common_version).then_some(PendingVersion {
            version: common_version,
            since: now,
        }),
    }
}

/// Negotiates the cluster version, and adds servers that support it.
pub struct ClusterVersions {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    applied: Arc<Applied>,
    links: Arc<Links>,
    waiter: Arc<ApplyWaiter>,
    status: Arc<StatusReporter>,
    reads: Arc<LinearizableReads>,
    /// The ID of the cluster, if known.
    cluster: Option<String>,
    /// The higher cluster version that this replica plans to commit, and when. It is set only while this replica is the
    /// leader.
    finalization: watch::Sender<Option<Finalization>>,
    /// A lock that the leader holds while it adds a member or finalizes a cluster version, so that the two operations
    /// never overlap.
    version_lock: tokio::sync::Mutex<()>,
}

impl ClusterVersions {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        applied: &Arc<Applied>,
        links: &Arc<Links>,
        waiter: &Arc<ApplyWaiter>,
        status: &Arc<StatusReporter>,
        reads: &Arc<LinearizableReads>,
        cluster: Option<String>,
        finalization: watch::Sender<Option<Finalization>>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            applied: applied.clone(),
            links: links.clone(),
            waiter: waiter.clone(),
            status: status.clone(),
            reads: reads.clone(),
            cluster,
            finalization,
            version_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Returns this server's response to the `Describe` RPC: its supported cluster versions, release and cluster ID.
    pub fn description(&self) -> Description {
        Description {
            least_level: FIRST_CLUSTER_VERSION,
            greatest_level: self.node.timing.release.max_cluster_version(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.cluster.clone().unwrap_or_default(),
            ..Description::default()
        }
    }

    /// Marks this server's store as unreadable by releases that do not support the given cluster version. Does nothing
    /// if the running release does not support that version.
    pub async fn prepare_for_version(&self, version: ClusterVersion) -> io::Result<()> {
        if version <= FIRST_CLUSTER_VERSION
            || version > self.node.timing.release.max_cluster_version()
        {
            return Ok(());
        }
        await_callback(|done| self.engine.require_cluster_version(version, done)).await
    }

    /// Sends the `Describe` RPC to a peer, and returns the cluster versions that the peer supports. The RPC also asks
    /// the peer to mark its store as unreadable by releases that do not support `version`.
    async fn describe_peer(
        &self,
        id: u64,
        member: &Member,
        version: ClusterVersion,
    ) -> Result<Description, Status> {
        let mut client = self.links.get(id, member, Purpose::Log).client();
        let request = client.describe(DescribeRequest { ready_for: version });
        match tokio::time::timeout(self.node.timing.election(), request).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(Description {
                least_level: FIRST_CLUSTER_VERSION,
                greatest_level: FIRST_CLUSTER_VERSION,
                ..Description::default()
            }),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Status::deadline_exceeded(
                "timed out waiting for a response",
            )),
        }
    }

    /// Returns the highest cluster version that all members support, or `None` if a member does not respond. Each
    /// member is also asked to mark its store as unreadable by releases that do not support `version`.
    async fn max_common_version(&self, version: ClusterVersion) -> Option<ClusterVersion> {
        if self.node.timing.finalize_unchecked {
            return Some(self.node.timing.release.max_cluster_version());
        }
        self.prepare_for_version(version).await.ok()?;
        let members = self.status.current().members;
        let others = members.iter().filter(|(id, _)| **id != self.node.id);
        let requests = others.map(|(id, member)| self.describe_peer(*id, member, version));
        let responses = futures_util::future::join_all(requests).await;
        let local_max = self.node.timing.release.max_cluster_version();
        responses
            .into_iter()
            .try_fold(local_max, |lowest, response| {
                response
                    .ok()
                    .map(|response| lowest.min(response.greatest_level))
            })
    }

    /// Waits until all entries that earlier leaders may have committed are applied, then returns this leader's term.
    /// Returns `None` if this server is not the leader.
    async fn established_term(&self) -> Option<CommittedLeaderId<u64>> {
        let term = self.node.raft.as_leader().ok()?.to_committed_leader_id();
        let ReadIndexResponse::Index(index) = self.reads.read_index_as_leader().await else {
            return None;
        };
        let deadline = Instant::now() + self.node.timing.read();
        self.waiter
            .wait_for_index(index, deadline)
            .await
            .then_some(term)
    }

    /// On the leader, raises the cluster version once all members have supported a higher version for the whole
    /// rollback window (the period in which an upgrade can still be undone). Runs until the replica stops.
    pub async fn run_finalizer(self: Arc<Self>) {
        let wait = Duration::from_millis(self.node.timing.finalize_ms);
        let pause = (wait / POLLS_PER_WINDOW).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        let mut leadership = self.node.leadership.clone();
        let mut pending = None;
        loop {
            let is_leader = leadership.borrow_and_update().is_leader;
            if !is_leader
                || self.applied.cluster_version() >= self.node.timing.release.max_cluster_version()
            {
                pending = None;
                self.publish_finalization(pending, wait);
                tokio::select! {
                    () = self.node.stop.cancelled() => return,
                    changed = leadership.changed() => if changed.is_err() { return },
                }
                continue;
            }

            let common_version = self.max_common_version(FIRST_CLUSTER_VERSION).await;
            pending = update_pending(
                pending,
                self.applied.cluster_version(),
                common_version,
                Instant::now(),
            );
            self.publish_finalization(pending, wait);
            if let Some(PendingVersion { version, since }) = pending
                && since.elapsed() >= wait
            {
                self.finalize_version(version).await;
            }

            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn publish_finalization(&self, pending: Option<PendingVersion>, wait: Duration) {
        self.finalization
            .send_replace(pending.map(|pending| Finalization {
                version: pending.version,
                at: pending.since + wait,
            }));
    }

    /// Sets a new, empty cluster to the highest cluster version that this release supports. The usual waiting period
    /// for rollbacks is skipped, because there is no data from an older release. Returns true if that version is set or
    /// if the cluster already contains data.
    pub async fn start_at_max_cluster_version(&self) -> bool {
        let max_version = self.node.timing.release.max_cluster_version();
        let is_used = || self.applied.progress().revision > Meta::default().revision;
        if !is_used() && self.applied.cluster_version() < max_version {
            self.finalize_version(max_version).await;
        }
        is_used() || self.applied.cluster_version() >= max_version
    }

    /// Finalizes the cluster version if all members currently support it.
    async fn finalize_version(&self, version: ClusterVersion) {
        let _guard = self.version_lock.lock().await;
        let Some(term) = self.established_term().await else {
            return;
        };
        if self.applied.cluster_version() >= version {
            return;
        }

        // Poll the members twice. The first poll only asks which versions they support. The second poll also marks
        // their stores as unreadable by older releases. If a member does not support the version, finalization stops
        // after the first poll, and no store is marked needlessly.
        for ready_for in [FIRST_CLUSTER_VERSION, version] {
            if self
                .max_common_version(ready_for)
                .await
                .is_none_or(|common_version| common_version < version)
            {
                return;
            }
        }

        let (responder, written) = ProgressResponder::complete_only();
        let command = Proposal::encode(&Command::FinalizeVersion { version });
        let proposed = self.node.raft.write(command).with_leader(term);
        // Wait for the outcome while holding the lock, so that no server is added in the meantime.
        let outcome = match proposed.responder(responder).await {
            Ok(()) => written.await,
            Err(fatal) => {
                tracing::debug!(%fatal, "failed to propose the new cluster version");
                return;
            }
        };
        match outcome {
            Ok(Ok(_)) => tracing::info!(version, "finalized cluster version"),
            Ok(Err(error)) => {
                tracing::warn!(version, error = %describe::write(&error), "failed to finalize cluster version")
            }
            Err(_) => {}
        }
    }

    /// Adds a server as a learner if it supports the cluster version, and waits until log replication to it has
    /// started.
    pub async fn add_compatible_learner(
        self: Arc<Self>,
        id: u64,
        member: Member,
    ) -> ChangeResponse {
        let adding = self.version_lock.lock().await;
        let Some(term) = self.established_term().await else {
            return ChangeResponse::NotLeader { leader: None };
        };
        if let Err(error) = self.check_joining_server(id, &member).await {
            let reason = error.to_string();
            return ChangeResponse::Rejected { reason };
        }

        let new = ChangeMembers::AddNodes(BTreeMap::from([(id, member)]));
        let this_term = Precondition::CommittedLeaderId {
            committed_leader_id: term,
        };
        let added = change_response(
            self.node
                .raft
                .change_membership_if(new, RETAIN_REMOVED_VOTERS, [this_term])
                .await,
        );
        drop(adding);

        if matches!(added, ChangeResponse::Done) {
            let metrics = self.node.raft.wait(None);
            let sent = metrics.metrics(
                |metrics| {
                    let members = metrics.membership_config.membership();
                    let replication = metrics.replication.as_ref();
                    members.get_node(&id).is_none()
                        || replication.is_none_or(|replication| replication.contains_key(&id))
                },
                "replication to the new member has started",
            );
            // Ignore the result: waiting for replication to the new member to start fails only when Raft stops.
            sent.await.ok();
        }
        added
    }

    /// Checks that a joining server supports the cluster version and belongs to this cluster.
    async fn check_joining_server(&self, id: u64, member: &Member) -> Result<(), JoinError> {
        let deadline = Instant::now() + JOIN_CHECK_TIMEOUT;
        let described = loop {
            match self
                .describe_peer(id, member, self.applied.cluster_version())
                .await
            {
                Ok(described) => break described,
                Err(status) if Instant::now() >= deadline => {
                    let member = member.clone();
                    return Err(JoinError::Unreachable { member, status });
                }
                Err(_) => tokio::time::sleep(JOIN_CHECK_RETRY_INTERVAL).await,
            }
        };
        check_compatibility(
            member,
            described,
            self.applied.cluster_version(),
            self.cluster.as_deref(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_window_starts_when_all_members_support_the_version() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let pending = |version, seconds| {
            Some(PendingVersion {
                version,
                since: after(seconds),
            })
        };
        assert_eq!(update_pending(None, 1, Some(1), after(0)), None);
        assert_eq!(update_pending(None, 1, None, after(1)), None);
        assert_eq!(update_pending(None, 1, Some(2), after(2)), pending(2, 2));

        // If a member is unreachable (`None`), for example during a restart, the pending version and its start time are
        // kept.
        assert_eq!(
            update_pending(pending(2, 2), 1, None, after(3)),
            pending(2, 2)
        );

        // Rolling one member back to an older release cancels the pending version. Upgrading it again restarts the
        // waiting period.
        assert_eq!(update_pending(pending(2, 2), 1, Some(1), after(4)), None);
        assert_eq!(update_pending(None, 1, Some(2), after(5)), pending(2, 5));

        // If all members support version 3 while version 2 is still pending, version 2 is finalized first.
        assert_eq!(
            update_pending(pending(2, 5), 1, Some(3), after(6)),
            pending(2, 5)
        );
        assert_eq!(
            update_pending(pending(2, 5), 2, Some(3), after(7)),
            pending(3, 7)
        );
        assert_eq!(
            update_pending(pending(3, 7), 1, Some(2), after(8)),
            pending(2, 8)
        );
        assert_eq!(update_pending(pending(3, 7), 3, Some(3), after(9)), None);
    }
}
