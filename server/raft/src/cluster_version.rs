//! What the members agree on: the [level](trireme_state::level) of what may be in their log.
//!
//! A leader asks the members what they can apply. When all have been able to apply more than is agreed on for as long as
//! an operator may want to take an upgrade back, it raises the level. What must never be is a member that cannot apply
//! what is in the log:
//!
//! - A server is added once it has said that it can apply the agreed level.
//! - On a leader, adding a server and raising the level exclude each other until the log has what came of it.
//! - A leader compares only when it has applied what earlier leaders may have left, up to its own term's first entry, and
//!   proposes for this term alone. So whatever another leader did is either seen, or will never be committed.
//!
//! - Before either, the members concerned close their stores to releases that do not know the level. So nobody who has
//!   said that it can apply something comes back as one who cannot.
//!
//! A member that does not answer holds the level back.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::impls::ProgressResponder;
use openraft::raft::Precondition;
use openraft::vote::leader_id_std::CommittedLeaderId;
use tokio::time::Instant;
use tonic::{Code, Status};
use trireme_proto::raft::{DescribeRequest, Description};
use trireme_state::{ClusterVersion, Command, FIRST_CLUSTER_VERSION, MAX_CLUSTER_VERSION, Meta};

use crate::describe;
use crate::entry::Proposal;
use crate::link::Purpose;
use crate::member::{Finalization, Member};
use crate::membership::change_response;
use crate::message::{ChangeResponse, ReadIndexResponse};
use crate::replica::Core;
use crate::state_machine::await_callback;

/// The members are asked this often in the time that the level waits.
const POLLS_PER_WINDOW: u32 = 60;
/// But no more often and no more seldom than this.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// A server that is to be added has this long to answer: its dial may have failed a moment ago.
const JOIN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_CHECK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Another release in this one's place. Only the simulator and tests ask for it, on the very build that ships.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Release {
    /// Commit 12b4c14: knows no levels, so nobody can ask it for them.
    First,
    #[default]
    This,
    /// Knows one command more.
    Next,
}

impl Release {
    /// The greatest level that it can apply.
    pub fn max_cluster_version(self) -> ClusterVersion {
        match self {
            Release::First => FIRST_CLUSTER_VERSION,
            Release::This => MAX_CLUSTER_VERSION,
            Release::Next => MAX_CLUSTER_VERSION + 1,
        }
    }
}

/// Since when all members have been able to apply a level that is not agreed on yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PendingVersion {
    version: ClusterVersion,
    since: Instant,
}

/// After a look: `all` can apply so much, if all have answered.
fn update_pending(
    before: Option<PendingVersion>,
    current_version: ClusterVersion,
    all: Option<ClusterVersion>,
    now: Instant,
) -> Option<PendingVersion> {
    let Some(all) = all else { return before };
    match before {
        Some(pending) if current_version < pending.version && pending.version <= all => {
            Some(pending)
        }
        _ => (current_version < all).then_some(PendingVersion {
            version: all,
            since: now,
        }),
    }
}

impl Core {
    /// What all members have agreed to understand, as far as this replica has applied.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.applied.progress().cluster_version
    }

    /// What this server says of itself.
    pub fn description(&self) -> Description {
        Description {
            least_level: FIRST_CLUSTER_VERSION,
            greatest_level: self.timing.release.max_cluster_version(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.cluster.clone().unwrap_or_default(),
        }
    }

    /// Closes this server's store to releases that do not know this level, if it knows it itself.
    pub async fn prepare_for_version(&self, version: ClusterVersion) -> io::Result<()> {
        if version <= FIRST_CLUSTER_VERSION || version > self.timing.release.max_cluster_version() {
            return Ok(());
        }
        await_callback(|done| self.engine.require_cluster_version(version, done)).await
    }

    /// What a server can apply, once it is ready for `level`.
    async fn describe_peer(
        &self,
        id: u64,
        member: &Member,
        version: ClusterVersion,
    ) -> Result<Description, Status> {
        let mut client = self.links.get(id, member, Purpose::Log).client();
        let request = client.describe(DescribeRequest { ready_for: version });
        match tokio::time::timeout(self.timing.election(), request).await {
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

    /// The greatest level that every member can apply, once all are ready for `level`; `None` while one does not answer.
    async fn max_common_version(&self, version: ClusterVersion) -> Option<ClusterVersion> {
        if self.timing.finalize_unchecked {
            return Some(self.timing.release.max_cluster_version());
        }
        self.prepare_for_version(version).await.ok()?;
        let members = self.status().members;
        let others = members.iter().filter(|(id, _)| **id != self.id);
        let request = others.map(|(id, member)| self.describe_peer(*id, member, version));
        let responses = futures_util::future::join_all(request).await;
        let own = self.timing.release.max_cluster_version();
        responses.into_iter().try_fold(own, |least, response| {
            response
                .ok()
                .map(|response| least.min(response.greatest_level))
        })
    }

    /// This server's term as the leader, once everything is applied that earlier leaders may have agreed on.
    async fn established_term(&self) -> Option<CommittedLeaderId<u64>> {
        let term = self.raft.as_leader().ok()?.to_committed_leader_id();
        let ReadIndexResponse::Index(index) = self.read_index_as_leader().await else {
            return None;
        };
        let deadline = Instant::now() + self.timing.read();
        self.wait_applied(index, deadline).await.then_some(term)
    }

    /// Raises the level when it is time, for as long as this replica runs.
    pub async fn run_version_finalizer(self: Arc<Self>) {
        let wait = Duration::from_millis(self.timing.finalize_ms);
        let pause = (wait / POLLS_PER_WINDOW).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        let mut leadership = self.leadership.clone();
        let mut pending = None;
        loop {
            let is_leader = leadership.borrow_and_update().is_leader;
            if !is_leader || self.cluster_version() >= self.timing.release.max_cluster_version() {
                pending = None;
                self.publish_finalization(pending, wait);
                tokio::select! {
                    () = self.stop.cancelled() => return,
                    changed = leadership.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let all = self.max_common_version(FIRST_CLUSTER_VERSION).await;
            pending = update_pending(pending, self.cluster_version(), all, Instant::now());
            self.publish_finalization(pending, wait);
            if let Some(PendingVersion { version, since }) = pending
                && since.elapsed() >= wait
            {
                self.finalize_version(version).await;
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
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

    /// Without the wait, which is for the sake of what an older release has stored.
    pub async fn start_at_max_cluster_version(&self) -> bool {
        let max_version = self.timing.release.max_cluster_version();
        let is_used = || self.applied.progress().revision > Meta::default().revision;
        if !is_used() && self.cluster_version() < max_version {
            self.finalize_version(max_version).await;
        }
        is_used() || self.cluster_version() >= max_version
    }

    /// Raises the level, if all members can apply it at this very moment.
    async fn finalize_version(&self, version: ClusterVersion) {
        let _guard = self.version_lock.lock().await;
        let Some(term) = self.established_term().await else {
            return;
        };
        if self.cluster_version() >= version {
            return;
        }
        // Nobody is asked to get ready in vain, as long as that can be known.
        for ready_for in [FIRST_CLUSTER_VERSION, version] {
            if self
                .max_common_version(ready_for)
                .await
                .is_none_or(|all| all < version)
            {
                return;
            }
        }
        let (responder, written) = ProgressResponder::complete_only();
        let command = Proposal::encode(&Command::FinalizeVersion { version });
        let proposed = self.raft.write(command).with_leader(term);
        // Waited for to the end: only then may a server be added again.
        let raised = match proposed.responder(responder).await {
            Ok(()) => written.await,
            Err(fatal) => {
                tracing::debug!(%fatal, "failed to propose the new cluster version");
                return;
            }
        };
        match raised {
            Ok(Ok(_)) => tracing::info!(version, "finalized cluster version"),
            Ok(Err(error)) => {
                tracing::warn!(version, error = %describe::write(&error), "failed to finalize cluster version")
            }
            Err(_) => {}
        }
    }

    /// Adds a server that can apply what is agreed on, and waits until it is sent the log.
    pub async fn add_as_leader(self: Arc<Self>, id: u64, member: Member) -> ChangeResponse {
        let adding = self.version_lock.lock().await;
        let Some(term) = self.established_term().await else {
            return ChangeResponse::NotLeader { leader: None };
        };
        if let Err(reason) = self.check_joining_server(id, &member).await {
            return ChangeResponse::Rejected { reason };
        }
        let new = ChangeMembers::AddNodes(BTreeMap::from([(id, member)]));
        let this_term = Precondition::CommittedLeaderId {
            committed_leader_id: term,
        };
        let added = change_response(self.raft.change_membership_if(new, true, [this_term]).await);
        drop(adding);
        if matches!(added, ChangeResponse::Done) {
            let metrics = self.raft.wait(None);
            let sent = metrics.metrics(
                |metrics| {
                    let members = metrics.membership_config.membership();
                    let replication = metrics.replication.as_ref();
                    members.get_node(&id).is_none()
                        || replication.is_none_or(|replication| replication.contains_key(&id))
                },
                "replication to the new member has started",
            );
            // It ends with Raft.
            sent.await.ok();
        }
        added
    }

    /// Asks a server that is to be added what it can apply; an error says why it cannot be added.
    async fn check_joining_server(&self, id: u64, member: &Member) -> Result<(), String> {
        let deadline = Instant::now() + JOIN_CHECK_TIMEOUT;
        let described = loop {
            match self.describe_peer(id, member, self.cluster_version()).await {
                Ok(described) => break described,
                Err(status) if Instant::now() >= deadline => {
                    let reason = describe::status(&status);
                    return Err(format!(
                        "failed to query the supported cluster versions of server {member}: {reason}"
                    ));
                }
                Err(_) => tokio::time::sleep(JOIN_CHECK_RETRY_INTERVAL).await,
            }
        };
        let current_version = self.cluster_version();
        let Description {
            least_level,
            greatest_level,
            program,
            cluster,
        } = described;
        if current_version > greatest_level {
            return Err(format!(
                "the cluster version is {current_version}, but the release on {member} supports at most cluster \
                 version {greatest_level}: upgrade it to the release that the other servers run"
            ));
        }
        if current_version < least_level {
            return Err(format!(
                "the cluster version is {current_version}, but trireme {program} on {member} requires at least \
                 cluster version {least_level}: upgrade the other servers to an intermediate release first"
            ));
        }
        match &self.cluster {
            Some(ours) if !cluster.is_empty() && *ours != cluster => {
                Err(format!("server {member} belongs to another cluster"))
            }
            _ => Ok(()),
        }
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
        // One is away, as while it is started again.
        assert_eq!(
            update_pending(pending(2, 2), 1, None, after(3)),
            pending(2, 2)
        );
        // One has come back as an older release, and then as this one.
        assert_eq!(update_pending(pending(2, 2), 1, Some(1), after(4)), None);
        assert_eq!(update_pending(None, 1, Some(2), after(5)), pending(2, 5));
        // All can apply even more: what they could apply before comes first.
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
