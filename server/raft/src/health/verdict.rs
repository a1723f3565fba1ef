//! The health verdict, and the rules that derive it from the observations of a replica.

use crate::types::alarm::Alarm;
use crate::types::status::{ReplicaStatus, Role};

/// A health check. The checks are ordered so that a cause comes before its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// The store is not damaged, diverged or under repair.
    Integrity,
    /// The disk completes writes in time.
    Disk,
    /// The disk has free space, and the store is below its quota.
    Space,
    /// The server is in contact with a leader or, as the leader, with a quorum, and its writes are committed.
    Quorum,
    /// The server applies the entries that the leader commits.
    Replication,
    /// Linearizable reads succeed.
    Store,
}

impl Check {
    /// All checks, in their sort order.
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

/// The effect of a failed check on readiness.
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
    /// The check that fails.
    pub check: Check,
    /// The effect of the failure on readiness.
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
    /// Returns true if all checks pass.
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty()
    }

    /// Returns true if the server may receive requests.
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
pub struct Observations {
    pub is_damaged: bool,
    pub has_undecided_divergence: bool,
    pub has_lost_quorum: bool,
    /// True if no entry has been committed for longer than the timeout of a write, although entries are waiting.
    pub is_commit_stalled: bool,

    /// See [`Replica::overdue_index`](crate::Replica::overdue_index).
    pub overdue_index: u64,
    pub read_failure: Option<String>,
}

/// Runs all checks.
pub fn evaluate(status: &ReplicaStatus, observations: Observations) -> Health {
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
    // Heartbeats and reads need no disk, so they continue while the leader's only quorum includes a hung disk.
    let message = "writes time out: no quorum of the servers stores them";
    fail_if(
        observations.is_commit_stalled,
        Check::Quorum,
        Degraded,
        message,
    );
    if let Some(message) = replication_problem(status.applied_index, observations.overdue_index) {
        health.add(Check::Replication, Unready, message);
    }
    if let Some(message) = observations.read_failure {
        health.add(Check::Store, Unready, message);
    }
    health
}

/// Returns the reason why a server that has applied the log up to `applied_index` fails [`Check::Replication`], if it
/// does. `overdue_index` is the result of
/// [`Replica::overdue_index`](crate::Replica::overdue_index) on any server.
pub fn replication_problem(applied_index: u64, overdue_index: u64) -> Option<String> {
    let lag = overdue_index.saturating_sub(applied_index);
    (lag > 0).then(|| format!("{lag} entries behind"))
}

/// The state of another member, as seen on its Raft port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// The member responds to Raft requests.
    Running,
    /// The member rejects all requests because its store is damaged.
    Damaged,
    /// The member does not respond, or runs a release that does not support the query.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Replica;
    use crate::types::member::Member;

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
            is_commit_stalled: false,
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
            verdict(|_, observations| observations.is_commit_stalled = true).await,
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
            (
                Check::Disk,
                verdict(|status, _| status.alarms = stalled).await,
            ),
            (
                Check::Integrity,
                verdict(|status, _| status.alarms = diverged).await,
            ),
            (
                Check::Integrity,
                verdict(|status, _| status.members = repairing).await,
            ),
            (
                Check::Integrity,
                verdict(|_, observations| observations.is_damaged = true).await,
            ),
            (
                Check::Quorum,
                verdict(|_, observations| observations.has_lost_quorum = true).await,
            ),
            (
                Check::Replication,
                verdict(|_, observations| observations.overdue_index += 1).await,
            ),
        ] {
            assert!(!health.is_ready(), "{health:?}");
            assert_eq!(health.message(), health.problem(check).unwrap().message);
        }
    }
}
