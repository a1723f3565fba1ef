//! Failure tolerance: how many servers can fail without interrupting the API for any node.
//!
//! The dashboard's `servers.js` applies the same rules.

use serde::Serialize;

use super::{Node, Server};

/// The part of a node's `kubeletVersion` that identifies release 0.1. Such a node uses only the servers that existed
/// when it joined, and does not report which servers those are. Later releases track the members continuously.
const FIXED_SERVER_LIST_VERSION: &str = "-trireme0.1.";

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct FailureTolerance {
    /// The number of servers that can fail while the remaining healthy voters still form a quorum.
    pub quorum: usize,
    /// The number of servers that can fail without affecting the quorum or any node. `None` if that is unknown, because
    /// the nodes cannot be listed or `nodes_with_fixed_servers` is not empty.
    pub servers: Option<usize>,
    /// The ready nodes that may not know all servers.
    pub nodes_with_fixed_servers: Vec<String>,
}

impl FailureTolerance {
    /// Computes the failure tolerance. `nodes` is `None` if the nodes cannot be listed.
    pub fn of(servers: &[Server], nodes: Option<&[Node]>) -> FailureTolerance {
        let voters = servers.iter().filter(|server| server.role != "learner");
        let healthy = voters.clone().filter(|server| server.healthy).count();
        let quorum = healthy.saturating_sub(voters.count() / 2 + 1);
        let fixed: Vec<String> = (nodes.into_iter().flatten())
            .filter(|node| node.ready && node.version.contains(FIXED_SERVER_LIST_VERSION))
            .map(|node| node.name.clone())
            .collect();
        let is_known = quorum == 0 || (nodes.is_some() && fixed.is_empty());
        FailureTolerance {
            quorum,
            servers: is_known.then_some(quorum),
            nodes_with_fixed_servers: fixed,
        }
    }

    /// Returns one line that describes the failure tolerance.
    pub fn text(&self) -> String {
        let unknown = "Failure tolerance is unknown";
        match (self.servers, &self.nodes_with_fixed_servers[..]) {
            (Some(0), _) => "No failure tolerance".to_owned(),
            (Some(1), _) => "Tolerates 1 server failure".to_owned(),
            (Some(count), _) => format!("Tolerates {count} server failures"),
            (None, []) => format!("{unknown}: the nodes cannot be listed"),
            (None, [first, others @ ..]) => {
                let nodes = match others.len() {
                    0 => first.clone(),
                    count => format!("{first} and {count} more"),
                };
                format!(
                    "{unknown}: nodes of release 0.1 use only the servers that existed when they joined; upgrade {nodes}"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(roles: &[(&str, bool)]) -> Vec<Server> {
        let server = |(role, healthy): &(&str, bool)| Server {
            role: (*role).to_owned(),
            healthy: *healthy,
            ..Server::default()
        };
        roles.iter().map(server).collect()
    }

    fn node(release: &str, ready: bool) -> Node {
        Node {
            name: "n1".to_owned(),
            ready,
            version: format!("v1.36.0-trireme{release}"),
            ..Node::default()
        }
    }

    #[test]
    fn only_healthy_voters_count() {
        let tolerance =
            |roles: &[(&str, bool)]| FailureTolerance::of(&servers(roles), Some(&[])).servers;
        let (leader, follower) = (("leader", true), ("follower", true));
        assert_eq!(tolerance(&[leader]), Some(0));
        assert_eq!(tolerance(&[leader, follower, follower]), Some(1));
        assert_eq!(tolerance(&[leader, follower, ("learner", true)]), Some(0));
        assert_eq!(tolerance(&[leader, follower, ("follower", false)]), Some(0));
    }

    #[test]
    fn tolerance_is_claimed_only_if_every_ready_node_tracks_the_members() {
        let three = servers(&[("leader", true), ("follower", true), ("follower", true)]);
        let text = |nodes: Option<&[Node]>| FailureTolerance::of(&three, nodes).text();
        let current = [node("0.2.0+abc", true), node("0.1.0", false)];
        assert_eq!(text(Some(&current)), "Tolerates 1 server failure");
        assert!(text(Some(&[node("0.1.0+abc", true)])).ends_with("upgrade n1"));
        assert!(text(None).ends_with("the nodes cannot be listed"));
    }
}
