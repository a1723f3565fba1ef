//! Decides from the views of the running servers whether a forced recovery may proceed.

use trireme_proto::raft::MembershipView;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// No server that responds has a quorum, so the recovery may proceed.
    NoQuorum,
    /// The recovery may proceed, because the cluster never contacts a copy of a server that is still running.
    CopyOfRunningServer,
    /// The recovery would fence a working cluster, or create a second successor.
    QuorumExists { server: String },
}

/// Decides on the recovery of the server `name` of the Raft cluster `cluster`.
pub fn decide(name: &str, cluster: &str, views: &[MembershipView]) -> Decision {
    let name_of = |view: &MembershipView| view.server.clone().unwrap_or_default().name;
    if views.iter().any(|view| name_of(view) == name) {
        return Decision::CopyOfRunningServer;
    }

    let is_related = |view: &MembershipView| {
        view.cluster == cluster || view.replaced_clusters.iter().any(|id| id == cluster)
    };
    match views
        .iter()
        .find(|view| view.has_quorum && is_related(view))
    {
        Some(view) => Decision::QuorumExists {
            server: name_of(view),
        },
        None => Decision::NoQuorum,
    }
}

#[cfg(test)]
mod tests {
    use trireme_proto::v1::Server;

    use super::*;

    fn view(name: &str, cluster: &str, has_quorum: bool) -> MembershipView {
        MembershipView {
            server: Some(Server {
                name: name.to_owned(),
                ..Server::default()
            }),
            cluster: cluster.to_owned(),
            has_quorum,
            ..MembershipView::default()
        }
    }

    #[test]
    fn only_a_quorum_of_this_cluster_or_its_successor_prevents_a_recovery() {
        let refused = Decision::QuorumExists {
            server: "s2".to_owned(),
        };
        assert_eq!(decide("s1", "a", &[view("s2", "a", true)]), refused);
        for harmless in [view("s2", "a", false), view("s2", "b", true)] {
            assert_eq!(decide("s1", "a", &[harmless]), Decision::NoQuorum);
        }

        let mut successor = view("s2", "b", true);
        successor.replaced_clusters.push("a".to_owned());
        assert_eq!(decide("s1", "a", &[successor]), refused);
    }

    #[test]
    fn a_copy_of_a_running_server_can_be_recovered() {
        let views = [view("s2", "a", true), view("s1", "a", true)];
        assert_eq!(decide("s1", "a", &views), Decision::CopyOfRunningServer);
    }
}
