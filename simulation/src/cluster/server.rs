//! A server with the leader's tasks, assembled from the product's own parts.
//!
//! A client is identified by its address instead of a certificate or a token. It is authorized as usual.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::io::AsyncReadExt;
use tokio::task::spawn_local;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use trireme_api::{Identity, MASTERS, Port};
use trireme_client::v1::heartbeats_server::HeartbeatsServer;
use trireme_client::{Client, ClientConfig, Dialer};
use trireme_daemon::NodeOptions;
use trireme_daemon::assembly::{
    self, AssemblyInputs, HeartbeatEndpoint, HeartbeatService, LeaderInputs, Peers,
};
use trireme_identity::CertificateAuthority;
use trireme_model::components::Component;
use trireme_model::meta;
use trireme_raft::{Replica, Timing};
use trireme_scenario::Manifests;
use trireme_server_xds::{MeshSource, Registry};

use super::topology::{
    KUBELET_PORT, SERVERS, TLS_PORT, XDS_PORT, node_addresses, node_host, server_addresses,
};
use super::{World, unused};
use crate::machine::{API_PORT, member, name};
use crate::scenarios::pods;
use crate::server::{self, Server};
use crate::sim::{self, Exit, TcpListener, TcpStream};

pub const HISTORY: Duration = Duration::from_secs(30);
/// Exceeds the duration of most scenarios.
const INTEGRITY_CHECK_INTERVAL_MS: u64 = 3_600_000;
/// That of the largest clusters. Frequent renewals would be half of the work of an idle cluster.
const LEASE_INTERVAL: Duration = Duration::from_secs(60);
const LOOPBACK: &str = "127.0.0.1";

pub struct Credentials {
    ca: Arc<CertificateAuthority>,
    pub token_key_pem: String,
    client_tls: rustls::ClientConfig,
    pub certificate_pem: String,
    pub acceptor: TlsAcceptor,
}

/// `own_host` takes the place of the loopback address.
fn dialer(own_host: String) -> Dialer {
    Arc::new(move |address| {
        let host = address
            .split(':')
            .next()
            .filter(|host| *host != LOOPBACK)
            .unwrap_or(&own_host)
            .to_owned();
        Box::pin(async { Ok(Box::new(TcpStream::connect((host, TLS_PORT)).await?) as _) })
    })
}

/// Connects to the kubelet API of a node.
fn node_dialer(manifests: &Manifests) -> Dialer {
    let addresses = node_addresses(manifests);
    Arc::new(move |address| {
        let node = addresses
            .iter()
            .find(|(_, ip)| address == format!("{ip}:{KUBELET_PORT}"));
        let host = node.map(|(name, _)| node_host(name));
        Box::pin(async move {
            let host = host.ok_or(std::io::ErrorKind::HostUnreachable)?;
            Ok(Box::new(TcpStream::connect((host, KUBELET_PORT)).await?) as _)
        })
    })
}

impl Credentials {
    /// Generates one certificate for the servers, the nodes and the webhooks.
    pub fn generate(manifests: &Manifests) -> Result<Credentials> {
        let service_namespaces: BTreeSet<&str> = manifests
            .of_kind("Service")
            .map(meta::namespace)
            .filter(|name| name.is_ascii())
            .collect();
        let mut names: Vec<String> = (1..=SERVERS).map(name).collect();
        names.push(LOOPBACK.into());
        names.extend(node_addresses(manifests).into_values());
        for namespace in service_namespaces {
            names.push(format!("*.{namespace}.svc"));
        }

        let serving = rcgen::generate_simple_self_signed(names)?;
        let key = trireme_identity::private_key(&serving.signing_key.serialize_pem())?;
        let mut tls =
            rustls::ServerConfig::builder_with_provider(trireme_identity::crypto_provider().into())
                .with_safe_default_protocol_versions()
                .expect("ring supports the default TLS versions")
                .with_no_client_auth()
                .with_single_cert(vec![serving.cert.der().clone()], key)?;
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Credentials {
            ca: CertificateAuthority::generate("simulation")?.into(),
            token_key_pem: trireme_identity::signing_key_pem()?,
            client_tls: trireme_client::client_config(&serving.cert.pem(), None)?,
            certificate_pem: serving.cert.pem(),
            acceptor: Arc::new(tls).into(),
        })
    }

    pub fn client(&self, field_manager: &str) -> Result<Client> {
        let servers = server_addresses(API_PORT);
        Ok(Client::new(ClientConfig {
            dialer: dialer(String::new()),
            ..ClientConfig::new(servers, self.client_tls.clone(), field_manager)
        })?)
    }
}

fn timing(world: &World) -> Timing {
    let mut timing = Timing {
        // The mesh CA needs the finalized cluster version.
        finalize_ms: 1,
        ..Timing::default()
    };
    if world.job.suite.is_none() {
        // No fault of a scenario damages a disk or loses single packets. The election timeouts stay the same.
        timing.compare_ms = INTEGRITY_CHECK_INTERVAL_MS;
        timing.scrub_ms = INTEGRITY_CHECK_INTERVAL_MS;
        timing.heartbeat_ms *= 2;
    }
    timing
}

pub async fn run(world: Rc<World>, machine: u64) -> Exit {
    let server = Server {
        machine,
        machines: world.machines.clone(),
        timing: timing(&world),
        history: HISTORY,
        token_key_pem: world.credentials.token_key_pem.clone(),
        record: world.record.clone(),
    };
    server::supervise(&server, serve(&server, world)).await
}

async fn serve(server: &Server, world: Rc<World>) -> Result<Arc<Replica>> {
    let replica = server::open(server).await?;
    let member = member(server.machine);
    let never = CancellationToken::new();
    let tls = world.credentials.client_tls.clone();
    let dialer = dialer(member.name.clone());
    let ca = world.credentials.ca.clone();
    let tests_trireme = world.job.suite.is_some();
    let peers = Peers::with_dialer(tls.clone(), dialer.clone());
    let mut heartbeats = HeartbeatService::new(replica.clone(), peers);
    if !tests_trireme {
        heartbeats = heartbeats.with_min_lease_interval(LEASE_INTERVAL);
    }
    let heartbeats = Arc::new(heartbeats);
    tokio::spawn(heartbeats.clone().run_relay());

    let mut api = server::api_config(server, replica.clone())?;
    let source = MeshSource::new();
    let endpoint = HeartbeatEndpoint {
        service: heartbeats.clone(),
        shutdown: never.clone(),
    };
    api.extra_grpc = api.extra_grpc.with(HeartbeatsServer::new(endpoint));
    api.node_tls = Arc::new(tls.clone());
    api.node_dialer = node_dialer(&world.job.manifests);
    api.add_ons = true;
    if !tests_trireme {
        api.trim = Some(unused::trim);
    }
    api.disabled = vec![Component::IngressGateway, Component::EgressGateway];

    let identity = trireme_daemon::Identity {
        id: server.machine,
        name: member.name.clone(),
        api_address: member.api_address,
        peer_address: member.peer_address,
        cluster_cidr: "10.42.0.0/16".into(),
        service_cidr: api.service_cidr.clone(),
        cluster_domain: api.cluster_domain.clone(),
        cluster_dns: String::new(),
        bootstrap: false,
        member: true,
        others: Vec::new(),
        restored: false,
        restored_revision: 0,
        ipv6: String::new(),
        is_moving: false,
        key_digest: String::new(),
        peer_epoch: 0,
    };

    let inputs = AssemblyInputs {
        name: member.name,
        api,
        source: source.clone(),
        registry: Registry::new(),
        history: server.history,
    };
    let assembly::Assembly {
        api, conditions, ..
    } = assembly::assemble(inputs, never.clone())?;
    let leader = LeaderInputs {
        identity,
        directory: None,
        ca: Arc::new(move || ca.clone()),
        ca_rotations: tokio::sync::watch::channel(0).1,
        tls,
        dialer,
        mesh_source: source,
        mesh_changes: conditions,
        heartbeats,
        nodes: NodeOptions {
            grace_period: world.job.scenario.profile.node_grace_period().duration(),
            cidr_mask_size: 24,
            additional_cidrs: Vec::new(),
            annotations: Vec::new(),
        },
        disabled: Vec::new(),
        omitted_controllers: if tests_trireme {
            &[]
        } else {
            unused::CONTROLLERS
        },
        trim_plan: unused::plan_trimmer(&world.job),
        shared_view: Default::default(),
    };
    let clients = TcpListener::bind(API_PORT)?;
    spawn_local(server::serve_clients(api.clone(), replica.clone(), clients));
    for number in [TLS_PORT, XDS_PORT] {
        let listener = TcpListener::bind(number)?;
        let port = Port::new(api.clone());
        let world = world.clone();
        spawn_local(async move {
            while let Ok((stream, peer)) = listener.accept().await {
                let world = world.clone();
                spawn_local(serve_connection(world, port.clone(), number, stream, peer));
            }
        });
    }

    let led = replica.clone();
    spawn_local(async move { assembly::supervise_leader_tasks(&led, &api, &leader, &never).await });
    Ok(replica)
}

async fn serve_connection(
    world: Rc<World>,
    port: Port,
    number: u16,
    mut stream: TcpStream,
    peer: SocketAddr,
) -> Option<()> {
    let (identity, stream): (_, Box<dyn trireme_client::Stream>) = if number == XDS_PORT {
        let pod_ip = stream.read_u32().await.ok()?.into();
        let pod = world.network.sandbox(pod_ip)?.pod();
        let account = pods::service_account(&pod)?;
        let identity = Identity::of_service_account(pods::namespace(&pod), account, "");
        (identity, Box::new(stream))
    } else {
        let is_peer = |node: &&str| sim::lookup(&node_host(node)) == peer.ip();
        let identity = match world.nodes().find(is_peer) {
            Some(node) => Identity::new(format!("system:node:{node}"), ["system:nodes"]),
            None => Identity::new("simulation", [MASTERS]),
        };
        let stream = world.credentials.acceptor.accept(stream).await.ok()?;
        (identity, Box::new(stream))
    };
    port.serve_connection(stream, Some(identity), true, CancellationToken::new())
        .await
        .ok()
}
