//! Makes this server a member of the Raft group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_proto::v1::Server;
use trireme_raft::Replica;

use crate::backoff::{INITIAL_BACKOFF, sleep_with_backoff};
use crate::directory::{Directory, Identity};

/// How often a restarting server checks whether its Raft replica has loaded the member list from the Raft log.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for a new cluster to elect its first leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until this server is a member of the Raft group. The first server initializes the group; the others request to
/// be added.
pub async fn become_member(
    directory: &Directory,
    identity: &mut Identity,
    replica: &Arc<Replica>,
    tls: &rustls::ClientConfig,
    shutdown: &CancellationToken,
) -> Result<()> {
    let member = identity.as_member();
    if identity.member {
        // The log is loaded asynchronously after the replica is opened.
        let read = async {
            while replica.status().members.is_empty() {
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(LEADER_TIMEOUT, read).await;
    }

    let known = replica.member(identity.id);
    let address_changed = known.is_some_and(|known| known != member);
    if identity.member && !address_changed {
        return Ok(());
    }

    if identity.bootstrap && !address_changed {
        if replica.status().members.is_empty() {
            replica
                .initialize(BTreeMap::from([(identity.id, member)]))
                .await?;
        }
        // Set `identity.member` on disk only after this server has become the leader, because only then is its Raft
        // store guaranteed to be non-empty. If no leader is elected in time, the flag is set at the next start.
        if replica.wait_for_leader(LEADER_TIMEOUT).await.is_none() {
            return Ok(());
        }
        // Set the cluster version before any write, so that even the first Secret is encrypted.
        let started = async {
            while !replica.start_at_max_cluster_version().await {
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(LEADER_TIMEOUT, started).await.is_err() {
            tracing::warn!(
                "timed out setting the initial cluster version; the cluster starts at an older version and is upgraded later"
            );
        }
    } else {
        // Collect the API addresses to which the membership request can be sent. Include this server's own new address:
        // if this server is the only member and its address has changed, none of the stored addresses is reachable.
        let cluster_members = replica.status().members.into_values();
        let mut servers: Vec<String> = cluster_members.map(|member| member.api_address).collect();
        servers.extend(identity.others.iter().cloned());
        servers.push(identity.api_address.clone());
        servers.sort();
        servers.dedup();
        let client = Client::new(ClientConfig::new(servers, tls.clone(), "trireme-server"))?;
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let server = Server {
                id: identity.id,
                name: identity.name.clone(),
                api_address: identity.api_address.clone(),
                peer_address: identity.peer_address.clone(),
            };
            match client.add_server(server).await {
                Ok(_) => break,
                Err(error) => tracing::warn!(%error, "failed to become a Raft member; retrying"),
            }
            sleep_with_backoff(&mut backoff, shutdown).await?;
        }
    }

    identity.member = true;
    directory.write_identity(identity)?;
    Ok(())
}
