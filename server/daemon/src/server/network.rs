//! Applies a starting server's network options, and opens its ports.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;
use trireme_raft::{Replica, Timing};

use crate::api::etcd::EtcdOptions;
use crate::cluster::clone_check;
use crate::network::dual_stack_cidr;
use crate::network::dual_stack_cidr::{ClusterCidrs, enable_ipv6};
use crate::network::listener::{LISTEN_BACKLOG, bind, listen};
use crate::options::ServerOptions;
use crate::replication::repair;
use crate::replication::replica::PeerTransport;
use crate::security::credentials::Credentials;
use crate::storage::directory::{Directory, Identity, port_of};

/// Checks the network options against the cluster's CIDRs, and stores the IPv6 CIDRs if the options add them.
pub(super) fn apply_network_options(
    directory: &Directory,
    identity: &mut Identity,
    options: &ServerOptions,
    cidrs: &ClusterCidrs,
) -> Result<()> {
    cidrs.check_against(identity)?;
    options
        .nodes
        .check(&identity.cluster_cidr, &identity.service_cidr)?;
    if let Some(address) = options.address {
        dual_stack_cidr::check_address(&identity.cluster_cidr, address, true)?;
    }

    if enable_ipv6(identity, cidrs.ipv6)? {
        directory.write_identity(identity)?;
        tracing::info!(ranges = identity.ipv6, "enabled IPv6 for the cluster");
    }
    Ok(())
}

/// Loads the server's credentials. If the options move the server to another address, `identity` is updated and the
/// certificates are reissued.
pub(super) async fn open_credentials(
    directory: &Directory,
    identity: &mut Identity,
    options: &ServerOptions,
) -> Result<Credentials> {
    let stored = identity.clone();
    let address_changed = relocate(identity, options)?;
    if address_changed {
        check_reachable(directory, identity)?;
        clone_check::check_move(directory, &stored, options).await?;
    }
    let credentials = Credentials::open(
        directory,
        identity,
        options.certificate_lifetime,
        address_changed,
        &options.endpoint,
    )?;

    if address_changed {
        tracing::info!(
            api = identity.api_address,
            peer = identity.peer_address,
            "moved"
        );
        // Save the identity only after the certificates have been reissued for the new address.
        identity.is_moving = true;
        directory.write_identity(identity)?;
    }
    Ok(credentials)
}

/// Applies the address and port options to `identity`. Returns true if they changed it.
fn relocate(identity: &mut Identity, options: &ServerOptions) -> Result<bool> {
    let mut address_changed = false;
    for (local, port) in [
        (&mut identity.api_address, options.api_port),
        (&mut identity.peer_address, options.peer_port),
    ] {
        let old: SocketAddr = local.parse().with_context(|| format!("{local:?}"))?;
        let new = SocketAddr::new(
            options.address.unwrap_or(old.ip()),
            port.unwrap_or(old.port()),
        );
        address_changed |= new != old;
        *local = new.to_string();
    }
    Ok(address_changed)
}

/// Rejects a move to an address at which the servers on other machines would reach themselves.
fn check_reachable(directory: &Directory, moved: &Identity) -> Result<()> {
    let is_local = |address: &str| {
        address.parse().is_ok_and(|address: SocketAddr| {
            address.ip().is_loopback() || address.ip().is_unspecified()
        })
    };
    if !is_local(&moved.peer_address) {
        return Ok(());
    }
    for member in repair::known_members(directory).values() {
        ensure!(
            member.name == moved.name || is_local(&member.peer_address),
            "server {} could not reach this server at {}; set --address to an address that other machines can reach",
            member.name,
            moved.peer_address
        );
    }
    Ok(())
}

/// The ports of a server. The client ports refuse connections until this server can serve requests, so that clients
/// move on to another server.
pub(super) struct Ports {
    pub api: TcpSocket,
    pub etcd: Option<TcpSocket>,
    pub peer: TcpListener,
}

impl Ports {
    pub fn reserve(identity: &Identity, etcd: Option<&EtcdOptions>) -> Result<Ports> {
        let api = bind(port_of(&identity.api_address)?)?;
        let etcd = etcd.map(|etcd| bind(etcd.port)).transpose()?;
        let peer = listen(port_of(&identity.peer_address)?)?;
        Ok(Ports { api, etcd, peer })
    }
}

/// Starts the Raft thread, which takes over the Raft port.
pub(super) fn start_transport(
    listener: TcpListener,
    credentials: &Credentials,
    client_tls: &rustls::ClientConfig,
    timing: &Timing,
) -> Result<PeerTransport> {
    PeerTransport::start(
        credentials.peer_trust.clone(),
        credentials.peer.clone(),
        timing.clone(),
        Some(client_tls.clone()),
        listener.into_std()?,
    )
}

/// Starts serving the etcd API on its reserved port, and returns the threads that serve it.
pub(super) fn start_etcd(
    options: &EtcdOptions,
    socket: TcpSocket,
    credentials: &Credentials,
    replica: &Arc<Replica>,
    stop: &CancellationToken,
) -> Result<Vec<std::thread::JoinHandle<()>>> {
    let port = options.port;
    let listener = socket
        .listen(LISTEN_BACKLOG)
        .with_context(|| format!("failed to listen on port {port} (is it in use?)"))?;
    let listener = listener.into_std()?;
    crate::api::etcd::start(
        options,
        listener,
        credentials,
        replica.clone(),
        stop.clone(),
    )
}
