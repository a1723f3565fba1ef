//! Failure tolerance: how many servers can fail without interrupting the API for any node.
//!
//! The dashboard's `servers.js` applies the same rules.

use serde::Serialize;

use super::Node;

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
    /// The ready nodes that reach too few servers to tolerate as many failures as the quorum does.
    pub nodes_with_few_servers: Vec<String>,
}

impl FailureTolerance {
    /// Computes the failure tolerance from that of the quorum. `nodes` is `None` if the nodes cannot be listed.
    pub fn of(quorum: usize, nodes: Option<&[Node]>) -> FailureTolerance {
        let ready = nodes.into_iter().flatten().filter(|node| node.ready);
        let fixed = ready
            .clone()
            .filter(|node| node.version.contains(FIXED_SERVER_LIST_VERSION));
        let tolerance_of = |node: &Node| node.reachable_servers.map_or(quorum, |count| count - 1);
        let limited = ready.filter(|node| tolerance_of(node) < quorum);
        let tolerance = limited.clone().map(tolerance_of).min().unwrap_or(quorum);
        let is_known = tolerance == 0 || (nodes.is_some() && fixed.clone().next().is_none());
        FailureTolerance {
            quorum,
            servers: is_known.then_some(tolerance),
            nodes_with_fixed_servers: fixed.map(|node| node.name.clone()).collect(),
            nodes_with_few_servers: limited.map(|node| node.name.clone()).collect(),
        }
    }

    /// Returns one line that describes the failure tolerance.
    pub fn text(&self) -> String {
        let unknown = "Failure tolerance is unknown";
        let known = match (self.servers, summarize(&self.nodes_with_fixed_servers)) {
            (Some(0), _) => "No failure tolerance".to_owned(),
            (Some(1), _) => "Tolerates 1 server failure".to_owned(),
            (Some(count), _) => format!("Tolerates {count} server failures"),
            (None, None) => return format!("{unknown}: the nodes cannot be listed"),
            (None, Some(nodes)) => {
                return format!(
                    "{unknown}: nodes of release 0.1 use only the servers that existed when they joined; upgrade {nodes}"
                );
            }
        };
        match summarize(&self.nodes_with_few_servers) {
            Some(nodes) => {
                format!("{known}: only a minority of the servers is reachable from {nodes}")
            }
            None => known,
        }
    }
}

/// Returns the first name and the number of other names, or `None` if there are no names.
fn summarize(names: &[String]) -> Option<String> {
    Some(match names.split_first()? {
        (first, []) => first.clone(),
        (first, others) => format!("{first} and {} more", others.len()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(release: &str, ready: bool) -> Node {
        Node {
            name: "n1".to_owned(),
            ready,
            version: format!("v1.36.0-trireme{release}"),
            ..Node::default()
        }
    }

    #[test]
    fn tolerance_is_claimed_only_if_every_ready_node_can_fail_over() {
        let text = |nodes: Option<&[Node]>| FailureTolerance::of(1, nodes).text();
        let current = [node("0.2.0+abc", true), node("0.1.0", false)];
        assert_eq!(text(Some(&current)), "Tolerates 1 server failure");
        assert!(text(Some(&[node("0.1.0+abc", true)])).ends_with("upgrade n1"));
        assert!(text(None).ends_with("the nodes cannot be listed"));
        let firewalled = Node {
            reachable_servers: Some(1),
            ..node("0.2.0", true)
        };
        assert_eq!(
            text(Some(&[firewalled])),
            "No failure tolerance: only a minority of the servers is reachable from n1"
        );
    }
}
