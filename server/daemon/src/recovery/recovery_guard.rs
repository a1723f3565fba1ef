//! The checks that keep a forced recovery from discarding a cluster that does not need it, or from creating two.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use trireme_identity::{CertificateAuthority, Subject};
use trireme_proto::raft::MembershipView;
use trireme_raft::{Dial, Member, RemoteMembership, Timing, TlsDial};

use crate::cluster::peers::Peers;
use crate::cluster::startup::fence;
use crate::decision::recovery::{Decision, decide};
use crate::replication::repair::known_members;
use crate::security::credentials::required;
use crate::security::server_certificates::{peer_subject, server_subject};
use crate::storage::directory::{Directory, Identity, port_of};

/// The API addresses of the former members, one per line. It exists from a recovery until the next start.
const FORMER_SERVERS: &str = "former-servers";
/// Timeout for a query on a Raft port.
const RAFT_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the other servers of `cluster` have a quorum, because a recovery would fence them and discard their writes.
/// The check does not apply to a copy of a server that is still running, because the cluster never contacts that copy.
pub async fn check_other_servers(
    directory: &Directory,
    identity: &Identity,
    cluster: &str,
) -> Result<()> {
    let tls = client_tls(directory, "ca", &server_subject(identity, &[]), 0)?;
    let peers = Peers::new(tls);
    let mut addresses = other_api_addresses(directory, identity);
    addresses.insert(identity.api_address.clone());
    let queries = addresses
        .iter()
        .map(|address| query_view(&peers, address, cluster));
    let views: Vec<_> = join_all(queries).await.into_iter().flatten().collect();

    match decide(&identity.name, cluster, &views) {
        Decision::CopyOfRunningServer => Ok(()),
        Decision::QuorumExists { server } => Err(quorum_exists(&server)),
        Decision::NoQuorum => check_raft_ports(directory, identity).await,
    }
}

fn quorum_exists(server: &str) -> anyhow::Error {
    anyhow!(
        "server {server} has a quorum, so the cluster needs no recovery, and nothing was changed. To discard that \
         cluster's state in favour of this server's, stop the other servers first"
    )
}

/// Asks the members that the API does not reach: a witness, and servers with a CA that this one has missed.
async fn check_raft_ports(directory: &Directory, identity: &Identity) -> Result<()> {
    // A recovery replaces the peer CA, so damage to it must not prevent one.
    let Ok(tls) = client_tls(
        directory,
        "peer-ca",
        &peer_subject(identity),
        identity.peer_epoch,
    ) else {
        return Ok(());
    };
    let dial = Arc::new(TlsDial::new(Arc::new(tls), None));
    let mut members = known_members(directory);
    members.retain(|_, member| member.name != identity.name);

    let checks = members
        .into_iter()
        .map(|(id, member)| check_raft_port(dial.clone(), id, member));
    join_all(checks).await.into_iter().collect()
}

async fn check_raft_port(dial: Arc<TlsDial>, id: u64, member: Member) -> Result<()> {
    let connecting = tokio::time::timeout(RAFT_QUERY_TIMEOUT, dial.dial(id, &member));
    if !matches!(connecting.await, Ok(Ok(_))) {
        return Ok(());
    }

    let client = RemoteMembership::new(dial, Timing::default());
    let only_member = BTreeMap::from([(id, member.clone())]);
    let query = tokio::time::timeout(RAFT_QUERY_TIMEOUT, client.confirmed_members(&only_member));
    if let Ok(Some(_)) = query.await {
        return Err(quorum_exists(&member.name));
    }
    if member.is_witness() {
        bail!(
            "witness {} is running, and may have acknowledged writes that this server lacks; nothing was changed. If the \
             witness and the surviving servers are a quorum, start those servers instead. Otherwise, stop the witness \
             first",
            member.name
        );
    }
    Ok(())
}

/// Returns a TLS configuration with a new certificate from the CA `name`. The stored one may be damaged or expired.
fn client_tls(
    directory: &Directory,
    name: &str,
    subject: &Subject,
    epoch: u64,
) -> Result<rustls::ClientConfig> {
    let stored = required(directory, name)?;
    let ca = CertificateAuthority::from_pem(&stored.certificate_pem, &stored.key_pem)?;
    let issued = ca.with_epoch(epoch).issue(subject)?;
    let credential = (&*issued.certificate_pem, &*issued.key_pem);
    Ok(trireme_client::client_config(
        &stored.certificate_pem,
        Some(credential),
    )?)
}

fn other_api_addresses(directory: &Directory, identity: &Identity) -> BTreeSet<String> {
    let members = known_members(directory).into_values();
    let mut addresses: BTreeSet<String> = members
        .filter_map(|member| api_address_of(member, identity))
        .collect();
    addresses.extend(identity.others.iter().cloned());
    addresses.remove(&identity.api_address);
    addresses.remove(Member::WITNESS);
    addresses
}

/// Returns a member's API address. Release 0.2.0 saves only the Raft address, and servers usually share an API port.
fn api_address_of(member: Member, own: &Identity) -> Option<String> {
    if !member.api_address.is_empty() {
        return Some(member.api_address);
    }
    let mut address: SocketAddr = member.peer_address.parse().ok()?;
    address.set_port(port_of(&own.api_address).ok()?);
    Some(address.to_string())
}

/// Returns the view of the server at `address`. A server of release 0.2.0 reports only its status, and is taken for a
/// member of `cluster`.
async fn query_view(peers: &Peers, address: &str, cluster: &str) -> Option<MembershipView> {
    match peers.view(address).await {
        Ok(view) => Some(view),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            let status = peers.status(address).await.ok()?;
            Some(MembershipView {
                server: status.server,
                cluster: cluster.to_owned(),
                has_quorum: status.healthy,
                ..MembershipView::default()
            })
        }
        Err(_) => None,
    }
}

/// Saves the addresses of the other servers for [`check_first_start`]. A repeated recovery no longer knows them.
pub fn save_former_servers(directory: &Directory, identity: &Identity) -> Result<()> {
    let addresses = Vec::from_iter(other_api_addresses(directory, identity));
    if !addresses.is_empty() {
        directory.write(FORMER_SERVERS, &addresses.join("\n"))?;
    }
    Ok(())
}

/// At the first start after a recovery, fences this server if another one has been recovered from the same cluster. That
/// server may have been stopped when this one was recovered. This server's API must be serving, so that two servers that
/// start together cannot miss each other.
pub async fn check_first_start(directory: &Directory, cluster: &str, peers: &Peers) -> Result<()> {
    let Ok(Some(addresses)) = directory.read(FORMER_SERVERS) else {
        return Ok(());
    };
    let replaced = directory.replaced_clusters()?;
    let mut responses: FuturesUnordered<_> = addresses
        .lines()
        .map(|address| peers.view(address))
        .collect();
    while let Some(response) = responses.next().await {
        let Ok(view) = response else { continue };
        let has_same_origin = view
            .replaced_clusters
            .iter()
            .any(|id| replaced.contains(id));
        if has_same_origin && view.cluster != cluster && !replaced.contains(&view.cluster) {
            let name = view.server.unwrap_or_default().name;
            let reason =
                format!("its cluster was recovered twice, and server {name} runs the other copy");
            return Err(fence(directory, &reason));
        }
    }
    Ok(directory.remove(FORMER_SERVERS)?)
}
