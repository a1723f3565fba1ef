//! Split brain: several servers that each lead a cluster of their own.
//!
//! It arises when the old servers return after a forced recovery and do not fence themselves, as those of release 0.2.0.

use std::time::Duration;

use anyhow::Result;
use trireme_client::Client;
use trireme_client::v1::{ServerStatus, StatusReply};

/// How long a deposed leader can still report that it is healthy. The servers' statuses are not taken at one instant.
const ELECTION_OVERLAP: Duration = Duration::from_secs(3);

fn is_healthy_leader(server: &ServerStatus) -> bool {
    server.healthy && server.role == "leader"
}

fn has_several_leaders(cluster: &StatusReply) -> bool {
    let servers = cluster.servers.iter();
    servers.filter(|server| is_healthy_leader(server)).count() > 1
}

/// Fetches the cluster's status. If it shows several leaders, fetches it again after an election would have ended.
pub async fn fetch_settled_status(client: &Client) -> Result<StatusReply> {
    let cluster = client.cluster_status().await?;
    if !has_several_leaders(&cluster) {
        return Ok(cluster);
    }

    tokio::time::sleep(ELECTION_OVERLAP).await;
    Ok(client.cluster_status().await?)
}

/// If there are several leaders, marks them as unhealthy and returns their names.
pub fn mark_leaders(cluster: &mut StatusReply) -> Vec<String> {
    if !has_several_leaders(cluster) {
        return Vec::new();
    }

    let mut names = Vec::new();
    for leader in &mut cluster.servers {
        if is_healthy_leader(leader) {
            leader.healthy = false;
            leader.message = "split brain: another server is a leader too".to_owned();
            names.extend(leader.server.as_ref().map(|server| server.name.clone()));
        }
    }
    names
}

pub fn advice(leaders: &[String]) -> String {
    format!(
        "split brain: {} lead separate clusters, and each accepts writes. Stop the servers that `trireme recover` was \
         meant to replace. `trireme store export` saves their writes; then run `trireme store set-aside` and join them again",
        leaders.join(" and ")
    )
}

#[cfg(test)]
mod tests {
    use trireme_client::v1::Server;

    use super::*;

    fn cluster(servers: &[(&str, &str, bool)]) -> StatusReply {
        let servers = servers.iter().map(|&(name, role, healthy)| ServerStatus {
            server: Some(Server {
                name: name.to_owned(),
                ..Server::default()
            }),
            role: role.to_owned(),
            healthy,
            ..ServerStatus::default()
        });
        StatusReply {
            servers: servers.collect(),
            ..StatusReply::default()
        }
    }

    #[test]
    fn two_healthy_leaders_are_a_split_brain() {
        let mut split = cluster(&[
            ("a", "leader", true),
            ("b", "follower", true),
            ("c", "leader", true),
        ]);
        assert_eq!(mark_leaders(&mut split), ["a", "c"]);
        let health: Vec<bool> = split.servers.iter().map(|server| server.healthy).collect();
        assert_eq!(health, [false, true, false]);
    }

    #[test]
    fn an_isolated_former_leader_is_not_a_split_brain() {
        let mut partitioned = cluster(&[("a", "leader", false), ("b", "leader", true)]);
        assert!(mark_leaders(&mut partitioned).is_empty());
        assert!(partitioned.servers[1].healthy);
    }
}
