//! The `intact` check: after a fault, the cluster has its full redundancy again, and no server has discarded a store
//! that the fault did not damage.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use trireme_client::v1::ServerStatus;

use crate::cluster::Machines;
use crate::fault::DamagedFile;
use crate::workload::Verdict;

/// The name under which this check's verdict is reported.
pub const NAME: &str = "intact";
/// Time within which the cluster must be intact again. It covers the wait for the next scrub, which is about 30 s, and
/// the refill of a store on a loaded host.
pub const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of log entries that a healthy server may lag behind while the workloads run.
const MAX_LAG_ENTRIES: u64 = 50;

/// The number of times that each server has found its store damaged.
pub type RepairCounts = BTreeMap<String, u64>;

pub fn repair_counts(machines: &Machines) -> RepairCounts {
    let count = |server: &str| {
        let text = std::fs::read(machines.cluster.data().join(server).join("repair.json")).ok()?;
        serde_json::from_slice::<serde_json::Value>(&text).ok()?["count"].as_u64()
    };
    let servers = machines.servers.iter();
    servers
        .map(|server| (server.clone(), count(server).unwrap_or(0)))
        .collect()
}

/// Checks that the members are exactly the servers in `names`, and that each is a healthy voter that has caught up.
pub fn check_members(names: &[String], statuses: &[ServerStatus]) -> Result<()> {
    let newest = statuses.iter().map(|status| status.applied_index).max();
    for name in names {
        let is_named = |status: &&ServerStatus| {
            status
                .server
                .as_ref()
                .is_some_and(|server| server.name == *name)
        };
        let status = statuses.iter().find(is_named);
        let status = status.with_context(|| format!("{name} is not a member"))?;
        ensure!(status.healthy, "{name} is unhealthy: {}", status.message);
        let is_voter = status.role == "leader" || status.role == "follower";
        ensure!(is_voter, "{name} is a {}", status.role);
        let lag = newest.unwrap_or(0) - status.applied_index;
        ensure!(lag <= MAX_LAG_ENTRIES, "{name} is {lag} entries behind");
    }
    let actual = statuses.len();
    let expected = names.len();
    ensure!(
        actual == expected,
        "the cluster has {actual} members instead of {expected}"
    );
    let has_leader = statuses.iter().any(|status| status.role == "leader");
    ensure!(has_leader, "the cluster has no leader");
    Ok(())
}

fn check_once(machines: &Machines, damage: &[(String, DamagedFile)]) -> Result<()> {
    // Check the files before the members, because a server reports itself healthy until it has found its damage.
    for (server, file) in damage {
        ensure!(
            !file.kind.is_essential() || !file.is_present()?,
            "{server} still has the damaged file"
        );
    }
    check_members(&machines.servers, &machines.members.status()?)
}

/// Waits up to `timeout` until the cluster is intact. `damage` lists the files that the fault damaged, by server.
/// `repairable` lists the other servers that may discard their stores, and `before` holds the repair counts from
/// before the fault.
pub fn wait(
    machines: &Machines,
    damage: &[(String, DamagedFile)],
    repairable: &[String],
    before: &RepairCounts,
    timeout: Duration,
    is_interrupted: impl Fn() -> bool,
) -> Verdict {
    let begin = Instant::now();
    while let Err(reason) = check_once(machines, damage) {
        if begin.elapsed() >= timeout {
            return Verdict::Invalid(format!("{reason:#}"));
        }
        if is_interrupted() {
            return Verdict::Unknown(format!("interrupted: {reason:#}"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let damaged = damage.iter().map(|(server, _)| server).chain(repairable);
    let damaged: Vec<&str> = damaged.map(String::as_str).collect();
    match repaired_servers(before, &repair_counts(machines), &damaged) {
        Ok(repaired) => Verdict::Valid(format!(
            "all servers were healthy voters after {:.1} s; stores refilled: {repaired}",
            begin.elapsed().as_secs_f64()
        )),
        Err(reason) => Verdict::Invalid(reason.to_string()),
    }
}

/// Returns the number of servers that were repaired. Fails if one of them is not in `damaged`, because such a repair
/// hides a bug: either the server lost synced data, or it mistook an intact store for a damaged one.
fn repaired_servers(
    before: &RepairCounts,
    after: &RepairCounts,
    damaged: &[&str],
) -> Result<usize> {
    let mut repaired = 0;
    for (server, count) in after {
        if Some(count) > before.get(server) {
            ensure!(
                damaged.contains(&server.as_str()),
                "{server} discarded its store, although the fault did not damage it"
            );
            repaired += 1;
        }
    }
    Ok(repaired)
}

#[cfg(test)]
mod tests {
    use trireme_client::v1::Server;

    use super::*;

    #[test]
    fn members_must_be_exactly_the_expected_healthy_voters() {
        let names = ["a".to_owned(), "b".to_owned()];
        let status = |name: &str, role: &str| ServerStatus {
            server: Some(Server {
                name: name.into(),
                ..Server::default()
            }),
            role: role.into(),
            healthy: true,
            applied_index: 100,
            ..ServerStatus::default()
        };
        let is_accepted = |change: fn(&mut Vec<ServerStatus>)| {
            let mut statuses = vec![status("a", "leader"), status("b", "follower")];
            change(&mut statuses);
            check_members(&names, &statuses).is_ok()
        };
        assert!(is_accepted(|_| ()));
        assert!(is_accepted(|all| all[1].applied_index = 50));
        assert!(!is_accepted(|all| all[1].applied_index = 49));
        assert!(!is_accepted(|all| all[1].healthy = false));
        assert!(!is_accepted(|all| all[1].role = "learner".into()));
        assert!(!is_accepted(|all| all[0].role = "follower".into()));
        assert!(!is_accepted(|all| all.truncate(1)));
        assert!(!is_accepted(|all| all.push(all[1].clone())));
    }

    #[test]
    fn only_a_damaged_server_may_be_repaired() {
        let counts = |a, b| RepairCounts::from([("a".into(), a), ("b".into(), b)]);
        let repaired = |a, b| repaired_servers(&counts(1, 1), &counts(a, b), &["a"]).ok();
        assert_eq!(repaired(1, 1), Some(0));
        assert_eq!(repaired(2, 1), Some(1));
        assert_eq!(repaired(2, 2), None);
        // Replacing a server's disk resets its count.
        assert_eq!(repaired(1, 0), Some(0));
    }
}
