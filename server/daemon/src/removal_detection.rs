//! Detects that this server was removed from the cluster while it was offline. The other servers no longer contact a
//! removed server, so this server has to ask them whether it is still a member.

use std::time::Duration;

use trireme_client::{Client, ClientConfig};
use trireme_raft::Replica;

use crate::directory::Identity;

/// Interval at which a server that has lost contact with the quorum asks the other servers whether it is still a
/// member.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive responses that must confirm the removal. A single response is not enough, because it may come
/// from a server with an outdated member list.
const REQUIRED_CONFIRMATIONS: u32 = 2;

/// Completes when the other servers report that this one is not a member.
pub async fn wait_until_removed(
    identity: &Identity,
    replica: &Replica,
    tls: &rustls::ClientConfig,
) {
    let mut confirmations = 0;
    while confirmations < REQUIRED_CONFIRMATIONS {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !replica.has_lost_quorum() {
            confirmations = 0;
            continue;
        }
        if let Some(is_member) = query_membership(identity, replica, tls).await {
            confirmations = if is_member { 0 } else { confirmations + 1 };
        }
    }
}

/// Asks the other servers whether this server is still a member. Returns `None` if no server with a known leader
/// responds.
async fn query_membership(
    identity: &Identity,
    replica: &Replica,
    tls: &rustls::ClientConfig,
) -> Option<bool> {
    let members = replica.status().members;
    let others = members.into_iter().filter(|(id, _)| *id != identity.id);
    let mut addresses: Vec<String> = others.map(|(_, member)| member.api_address).collect();
    addresses.extend(identity.others.iter().cloned());
    addresses.sort();
    addresses.dedup();
    addresses.retain(|address| *address != identity.api_address);
    let config = ClientConfig::new(addresses, tls.clone(), "trireme-server");
    let status = Client::new(config).ok()?.cluster_status().await.ok()?;
    let has_leader = status.servers.iter().any(|server| server.role == "leader");
    let mut servers = status
        .servers
        .iter()
        .filter_map(|server| server.server.as_ref());
    has_leader.then(|| servers.any(|server| server.id == identity.id))
}
