//! Makes this server a member of the Raft group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_proto::raft::RejoinReply;
use trireme_proto::v1::Server;
use trireme_raft::Replica;

use crate::replication::member_record::to_proto;
use crate::replication::repair::RepairRecord;
use crate::replication::set_aside::rejoin_advice;
use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::storage::directory::{Directory, Identity};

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
    // The log of a server that is moving can have an uncommitted new address, or lack a superseded ID.
    let is_still_moving = identity.member && identity.is_moving;
    let address_changed = is_still_moving || known.is_some_and(|known| known != member);
    if identity.member && !address_changed {
        return Ok(());
    }
    if address_changed && !identity.is_moving {
        // A server with a superseded ID is added as a learner first. If it then restarts, it must ask again.
        identity.is_moving = true;
        directory.write_identity(identity)?;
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
        request_membership(directory, identity, replica, tls, shutdown).await?;
    }

    identity.member = true;
    identity.is_moving = false;
    directory.write_identity(identity)?;
    Ok(())
}

/// Asks the other servers to make this one a voter, until they do.
async fn request_membership(
    directory: &Directory,
    identity: &Identity,
    replica: &Replica,
    tls: &rustls::ClientConfig,
    shutdown: &CancellationToken,
) -> Result<()> {
    // Include this server's own new address: if this server is the only member and its address has changed, none of the
    // stored addresses is reachable.
    let status = replica.status();
    let cluster_members = status.api_servers();
    let mut servers: Vec<String> = cluster_members
        .map(|(_, member)| member.api_address.clone())
        .collect();
    servers.extend(identity.others.iter().cloned());
    servers.push(identity.api_address.clone());
    servers.sort();
    servers.dedup();
    let client = Client::new(ClientConfig::new(servers, tls.clone(), "trireme-server"))?;

    let server = to_proto(identity.id, &identity.as_member());
    let was_member = identity.member || RepairRecord::read(directory)?.is_refilling(identity);
    let mut backoff = LIFECYCLE_BACKOFF;
    loop {
        match request_once(&client, &server, was_member).await {
            Ok(RejoinReply { is_removed: false }) => return Ok(()),
            Ok(RejoinReply { is_removed: true }) => bail!(
                "server {} was removed from the cluster; {}",
                identity.name,
                rejoin_advice(directory)
            ),
            Err(error) => tracing::warn!(%error, "failed to become a Raft member; retrying"),
        }
        sleep_with_backoff(&mut backoff, shutdown).await?;
    }
}

async fn request_once(
    client: &Client,
    server: &Server,
    was_member: bool,
) -> Result<RejoinReply, trireme_client::Error> {
    if was_member {
        match client.rejoin(server.clone()).await {
            Err(error) if error.is_unknown_call() => {}
            reply => return reply,
        }
    }
    client.add_server(server.clone()).await?;
    Ok(RejoinReply { is_removed: false })
}
