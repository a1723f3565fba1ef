//! Health checks: the one verdict on a server that `/readyz`, `trireme status`, the dashboard and the metrics report.
//!
//! A server is *healthy* if all checks pass. It is *ready*, which means that load balancers may send it requests, if
//! every failure is only [`Severity::Degraded`].

mod monitor;

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tonic::Code;
use trireme_proto::raft::CompareRequest;

use crate::alarm::Alarm;
use crate::fault_point::FaultPoint;
use crate::link::Purpose;
use crate::member::{ReplicaStatus, Role};
use crate::replica::Replica;
pub(crate) use monitor::HealthMonitor;

/// How long to wait for a peer's response to [`Replica::peer_state`]. It covers a TLS handshake between distant sites.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// A health check. The checks are ordered so that a cause comes before its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// The store is not damaged, diverged or under repair.
    Integrity,
    /// The disk completes writes in time.
    Disk,
    /// The disk has free space, and the store is below its quota.
    Space,
    /// The server is in contact with a leader or, as the leader, with a quorum.
    Quorum,
    /// The server applies the entries that the leader commits.
    Replication,
    /// Linearizable reads succeed.
    Store,
}

impl Check {
    pub const ALL: [Check; 6] = [
        Check::Integrity,
        Check::Disk,
        Check::Space,
        Check::Quorum,
        Check::Replication,
        Check::Store,
    ];

    /// Returns the check's name, as used by `/readyz` and in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Check::Integrity => "integrity",
            Check::Disk => "disk",
            Check::Space => "space",
            Check::Quorum => "quorum",
            Check::Replication => "replication",
            Check::Store => "store",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The server needs attention, but must keep receiving requests. Such a condition tends to affect all servers at
    /// once, and the requests that resolve it, such as deletes, must still reach a server.
    Degraded,
    /// The server must not receive requests.
    Unready,
}

/// The reason why a check fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub check: Check,
    pub severity: Severity,
    /// Anonymous clients can read this message, so it must not contain keys or paths.
    pub message: String,
}

/// The health verdict on one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// At most one problem for each check, in the order of [`Check::ALL`].
    problems: Vec<Problem>,
}

impl Health {
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty()
    }

    pub fn is_ready(&self) -> bool {
        let is_degraded = |problem: &Problem| problem.severity == Severity::Degraded;
        self.problems.iter().all(is_degraded)
    }

    /// Returns the reason why `check` fails, if it does.
    pub fn problem(&self, check: Check) -> Option<&Problem> {
        self.problems.iter().find(|problem| problem.check == check)
    }

    /// Returns the problems as one line, which is empty for a healthy server. The line ends with the first problem that
    /// makes the server unready, because the later problems are usually its effects.
    pub fn message(&self) -> String {
        let mut messages = Vec::new();
        for problem in &self.problems {
            messages.push(problem.message.as_str());
            if problem.severity == Severity::Unready {
                break;
            }
        }
        messages.join("; ")
    }

    /// Records a problem, unless the same check has already failed.
    fn add(&mut self, check: Check, severity: Severity, message: impl Into<String>) {
        if self.problem(check).is_none() {
            self.problems.push(Problem {
                check,
                severity,
                message: message.into(),
            });
            self.problems.sort_by_key(|problem| problem.check);
        }
    }
}

/// The inputs of the health verdict that a [`ReplicaStatus`] does not contain.
struct Observations {
    is_damaged: bool,
    has_undecided_divergence: bool,
    has_lost_quorum: bool,
    /// See [`Replica::overdue_index`].
    overdue_index: u64,
    read_failure: Option<String>,
}

fn evaluate(status: &ReplicaStatus, observations: Observations) -> Health {
    use Severity::{Degraded, Unready};
    let mut health = Health::default();
    let mut fail_if = |condition: bool, check, severity, message: &str| {
        if condition {
            health.add(check, severity, message);
        }
    };
    let message = "the store is damaged";
    fail_if(observations.is_damaged, Check::Integrity, Unready, message);

    let is_stopped = status.role == Role::Stopped;
    fail_if(is_stopped, Check::Integrity, Unready, "Raft has stopped");
    let is_repairing = status.ids_of_server(status.id).len() > 1;
    let message = "being repaired: refilling the store from the other servers";
    fail_if(is_repairing, Check::Integrity, Unready, message);

    let message = "the disk is full: writes are rejected until space is freed";
    fail_if(status.disk_full, Check::Space, Degraded, message);
    // The alarms are sorted, so a stalled disk takes precedence over a slow one.
    for alarm in &status.alarms {
        let (check, severity, message) = match alarm {
            Alarm::DiskStalled => (Check::Disk, Unready, "the disk does not complete writes"),
            Alarm::DiskSlow => (Check::Disk, Degraded, "the disk is persistently slow"),
            Alarm::QuotaExceeded => (
                Check::Space,
                Degraded,
                "the store has reached its quota: delete objects or raise the quota",
            ),
            Alarm::Divergence => (
                Check::Integrity,
                Unready,
                "the data differs between the servers",
            ),
        };
        fail_if(true, check, severity, message);
    }

    // An undecided divergence affects all servers, so only the leader, which raises the alarm, becomes unready.
    let is_undecided = observations.has_undecided_divergence;
    let message = "the data differs between the servers, and this copy may be wrong";
    fail_if(is_undecided, Check::Integrity, Degraded, message);
    let has_no_leader = status.leader.is_none();
    fail_if(has_no_leader, Check::Quorum, Unready, "no leader is known");

    let message = match status.role {
        // `trireme status` and the dashboard recognize quorum loss by this text.
        Role::Leader => "a quorum of the servers does not respond",
        _ => "no contact with the leader",
    };
    let has_lost_quorum = observations.has_lost_quorum;
    fail_if(has_lost_quorum, Check::Quorum, Unready, message);
    if let Some(message) = replication_problem(status.applied_index, observations.overdue_index) {
        health.add(Check::Replication, Unready, message);
    }
    if let Some(message) = observations.read_failure {
        health.add(Check::Store, Unready, message);
    }
    health
}

/// Returns the reason why a server that has applied the log up to `applied_index` fails [`Check::Replication`], if it
/// does. `overdue_index` is the result of [`Replica::overdue_index`] on any server.
pub fn replication_problem(applied_index: u64, overdue_index: u64) -> Option<String> {
    let lag = overdue_index.saturating_sub(applied_index);
    (lag > 0).then(|| format!("{lag} entries behind"))
}

/// The state of another member, as seen on its Raft port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    Running,
    /// The member rejects all requests because its store is damaged.
    Damaged,
    /// The member does not respond, or runs a release that does not support the query.
    Unknown,
}

impl Replica {
    /// Returns the current health verdict. It needs neither the disk nor the network, so it never waits.
    pub fn health(&self) -> Health {
        self.health_with(self.core.health.read_failure(self.core.timing.read()))
    }

    /// Performs a linearizable read that may take up to `timeout`, and returns the health verdict with its result.
    pub fn probe_health(&self, timeout: Duration) -> BoxFuture<'_, Health> {
        Box::pin(async move {
            if self.core.leadership.borrow().leader.is_none() {
                let message = "this server does not know the current Raft leader";
                return self.health_with(Some(message.to_owned()));
            }
            let failure = match tokio::time::timeout(timeout, self.core.probe_read()).await {
                Ok(result) => result.err().map(|error| error.to_string()),
                Err(_) => Some(
                    "timed out waiting for the Raft leader to confirm a linearizable read".into(),
                ),
            };
            self.health_with(failure)
        })
    }

    fn health_with(&self, read_failure: Option<String>) -> Health {
        if FaultPoint::SkipHealthChecks.fires() {
            return Health::default();
        }
        let observations = Observations {
            is_damaged: self.core.damage().is_some(),
            has_undecided_divergence: self.core.health.has_undecided_divergence(),
            has_lost_quorum: self.core.has_lost_quorum(),
            overdue_index: self.overdue_index(),
            read_failure,
        };
        evaluate(&self.status(), observations)
    }

    /// Returns the leader's commit index as of one read timeout ago. Every healthy server has applied that entry.
    /// Unlike a limit on the number of unapplied entries, this criterion does not depend on the write rate.
    pub fn overdue_index(&self) -> u64 {
        self.core
            .health
            .overdue_index(Instant::now(), self.core.timing.read())
    }

    /// Queries the Raft port of another member.
    pub fn peer_state(&self, id: u64) -> BoxFuture<'_, PeerState> {
        Box::pin(async move {
            let Some(member) = self.core.member(id) else {
                return PeerState::Unknown;
            };
            let mut client = self.core.links.get(id, &member, Purpose::Log).client();
            let query = client.compare(CompareRequest::default());
            match tokio::time::timeout(PEER_TIMEOUT, query).await {
                Ok(Ok(_)) => PeerState::Running,
                Ok(Err(status)) if status.code() == Code::DataLoss => PeerState::Damaged,
                Ok(Err(_)) | Err(_) => PeerState::Unknown,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Member;

    fn member(name: &str) -> Member {
        Member {
            name: name.to_owned(),
            ..Member::default()
        }
    }

    /// Returns the verdict on a healthy leader after `change` has modified the inputs.
    async fn verdict(change: impl FnOnce(&mut ReplicaStatus, &mut Observations)) -> Health {
        let directory = tempfile::tempdir().unwrap();
        let config = crate::ReplicaConfig::single(1, directory.path());
        let replica = Replica::open(config).await.unwrap();
        replica.initialize([(1, member("a"))].into()).await.unwrap();
        replica.read_barrier().await.unwrap();
        let mut status = replica.status();
        replica.shutdown().await;
        let mut observations = Observations {
            is_damaged: false,
            has_undecided_divergence: false,
            has_lost_quorum: false,
            overdue_index: status.applied_index,
            read_failure: None,
        };
        change(&mut status, &mut observations);
        evaluate(&status, observations)
    }

    #[tokio::test]
    async fn conditions_that_can_affect_all_servers_keep_a_server_ready() {
        assert!(verdict(|_, _| {}).await.is_healthy());
        for health in [
            verdict(|status, _| status.disk_full = true).await,
            verdict(|status, _| status.alarms = vec![Alarm::QuotaExceeded]).await,
            verdict(|status, _| status.alarms = vec![Alarm::DiskSlow]).await,
        ] {
            assert!(!health.is_healthy() && health.is_ready(), "{health:?}");
        }
    }

    #[tokio::test]
    async fn a_stuck_damaged_or_diverged_server_is_unready() {
        let stalled = vec![Alarm::DiskStalled, Alarm::DiskSlow];
        let diverged = vec![Alarm::Divergence];
        let repairing = [(1, member("a")), (2, member("a"))].into();
        for (check, health) in [
            (Check::Disk, verdict(|it, _| it.alarms = stalled).await),
            (
                Check::Integrity,
                verdict(|it, _| it.alarms = diverged).await,
            ),
            (
                Check::Integrity,
                verdict(|it, _| it.members = repairing).await,
            ),
            (
                Check::Integrity,
                verdict(|_, it| it.is_damaged = true).await,
            ),
            (
                Check::Quorum,
                verdict(|_, it| it.has_lost_quorum = true).await,
            ),
            (
                Check::Replication,
                verdict(|_, it| it.overdue_index += 1).await,
            ),
        ] {
            assert!(!health.is_ready(), "{health:?}");
            assert_eq!(health.message(), health.problem(check).unwrap().message);
        }
    }
}
