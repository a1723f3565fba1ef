//! The conclusions that `trireme status` draws from the servers' statuses: the quorum and the failure tolerance.

use trireme_proto::v1::ServerStatus;
use trireme_raft::{Member, Role};

/// Part of the health message of a server that cannot be asked for its status, but counts towards the quorum.
pub(crate) const ONLY_RAFT_PORT_RESPONDS: &str =
    "its Raft port responds, but its API port does not";
/// The health message of a leader that has lost contact with a quorum.
const LEADER_WITHOUT_QUORUM: &str = "a quorum of the servers does not respond";

pub(super) fn voters(servers: &[ServerStatus]) -> impl Iterator<Item = &ServerStatus> + Clone {
    let learner = Role::Learner.as_str();
    servers.iter().filter(move |status| status.role != learner)
}

/// Returns true if the status is that of a witness, which votes but has no API.
pub fn is_witness(status: &ServerStatus) -> bool {
    let server = status.server.as_ref();
    server.is_some_and(|server| server.api_address == Member::WITNESS)
}

/// Returns the name of the server that a status describes.
pub fn name(status: &ServerStatus) -> &str {
    status.server.as_ref().map_or("", |server| &server.name)
}

/// Returns the newest leader. A deposed leader keeps its role until it learns of the new term.
pub fn leader(servers: &[ServerStatus]) -> Option<&ServerStatus> {
    let leaders = servers
        .iter()
        .filter(|status| status.role == Role::Leader.as_str());
    leaders.max_by_key(|status| status.term)
}

/// Returns true if more than half of the voters are reachable, unless the leader reports that it cannot reach them. A
/// server can respond on its API port while its Raft port is partitioned. The result `false` is not certain until a read
/// has failed too, because the leader may reach more servers than the one that was asked.
pub fn has_quorum(servers: &[ServerStatus]) -> bool {
    if leader(servers).is_some_and(|status| status.message.contains(LEADER_WITHOUT_QUORUM)) {
        return false;
    }

    let reachable = voters(servers)
        .filter(|status| status.pid != 0 || status.message.contains(ONLY_RAFT_PORT_RESPONDS));
    2 * reachable.count() > voters(servers).count()
}

/// Returns the number of servers that can fail while the remaining healthy voters still form a quorum with an API.
pub fn failure_tolerance(servers: &[ServerStatus]) -> usize {
    let quorum = voters(servers).count() / 2 + 1;
    let healthy = voters(servers).filter(|status| status.healthy);
    let with_api = healthy.clone().filter(|status| !is_witness(status));

    let spare_voters = healthy.count().saturating_sub(quorum);
    spare_voters.min(with_api.count().saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_healthy_voters_add_failure_tolerance() {
        let tolerance = |roles: &[(&str, bool)]| {
            let servers = roles.iter().map(|&(role, healthy)| ServerStatus {
                role: role.to_owned(),
                healthy,
                ..ServerStatus::default()
            });
            failure_tolerance(&Vec::from_iter(servers))
        };
        let leader = ("leader", true);
        let follower = ("follower", true);
        assert_eq!(tolerance(&[leader]), 0);
        assert_eq!(tolerance(&[leader, follower, follower]), 1);
        assert_eq!(tolerance(&[leader, follower, ("learner", true)]), 0);
        assert_eq!(tolerance(&[leader, follower, ("follower", false)]), 0);
    }
}
