//! Cluster version in `trireme status`: the version that all servers have agreed on, and the servers that block
//! finalizing an upgrade. See `docs/operations/upgrades.md`.

use serde::Serialize;
use trireme_proto::v1::{ServerStatus, StatusReply};

/// The cluster version in the JSON output. Scripts rely on its field names.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct ClusterVersion {
    pub agreed: u32,
    /// The cluster version that takes effect when the upgrade in progress is finalized. It does not take effect if a
    /// server is rolled back first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<PendingVersion>,
    /// Servers that prevent an upgrade from being finalized, because they are unreachable or run an older release than
    /// the other servers.
    pub held_back_by: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct PendingVersion {
    pub level: u32,
    pub seconds: u64,
}

impl ClusterVersion {
    pub fn of(cluster: &StatusReply) -> ClusterVersion {
        let servers = || cluster.servers.iter();
        // Servers that run Trireme's first release report no cluster version. They support only version 1, so treat 0
        // as 1.
        let greatest = |server: &ServerStatus| server.greatest_level.max(1);
        let agreed = servers().map(|server| server.level).max();
        let agreed = agreed.unwrap_or(0).max(1);
        let possible = servers().map(greatest).max().unwrap_or(1);
        let leader = servers().find(|server| server.role == "leader" && server.next_level > 0);
        let behind = servers()
            .filter(|server| agreed < possible && (server.pid == 0 || greatest(server) < possible));
        ClusterVersion {
            agreed,
            next: leader.map(|leader| PendingVersion {
                level: leader.next_level,
                seconds: leader.next_level_seconds,
            }),
            held_back_by: behind
                .filter_map(|server| Some(server.server.as_ref()?.name.clone()))
                .collect(),
        }
    }

    /// Returns one line with the current cluster version and the state of any upgrade in progress.
    pub fn text(&self) -> String {
        let agreed = self.agreed;
        if !self.held_back_by.is_empty() {
            let servers = self.held_back_by.join(", ");
            return format!(
                "Cluster version {agreed}; finalizing the upgrade is blocked by {servers}"
            );
        }
        match &self.next {
            Some(PendingVersion { level, seconds }) => format!(
                "Cluster version {agreed}; the upgrade to {level} is finalized in {}, and servers can be rolled \
                 back until then",
                format_duration(*seconds)
            ),
            None => format!("Cluster version {agreed}"),
        }
    }
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        _ => format!("{} min", seconds / 60),
    }
}

#[cfg(test)]
mod tests {
    use trireme_proto::v1::Server;

    use super::*;

    fn server(name: &str, level: u32, greatest_level: u32) -> ServerStatus {
        ServerStatus {
            server: Some(Server {
                name: name.to_owned(),
                ..Server::default()
            }),
            role: "follower".to_owned(),
            pid: 1,
            level,
            greatest_level,
            ..ServerStatus::default()
        }
    }

    fn text(servers: Vec<ServerStatus>) -> String {
        ClusterVersion::of(&StatusReply {
            servers,
            answered_by: 1,
        })
        .text()
    }

    #[test]
    fn names_servers_that_block_finalization() {
        let old = || server("a", 0, 0);
        assert_eq!(text(vec![old(), old()]), "Cluster version 1");
        let new = || server("b", 1, 2);
        assert_eq!(
            text(vec![old(), new()]),
            "Cluster version 1; finalizing the upgrade is blocked by a"
        );

        let unreachable = ServerStatus {
            pid: 0,
            ..server("c", 0, 0)
        };
        assert_eq!(
            text(vec![new(), unreachable]),
            "Cluster version 1; finalizing the upgrade is blocked by c"
        );

        let leader = ServerStatus {
            role: "leader".to_owned(),
            next_level: 2,
            next_level_seconds: 3599,
            ..new()
        };
        assert_eq!(
            text(vec![new(), leader]),
            "Cluster version 1; the upgrade to 2 is finalized in 59 min, and servers can be rolled back until then"
        );
        assert_eq!(
            text(vec![server("a", 2, 2), server("b", 2, 2)]),
            "Cluster version 2"
        );
    }
}
