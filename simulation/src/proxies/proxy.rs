//! A proxy host: runs the real workers and xDS client on the simulated network until the host crashes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use trireme_proxy::net::Net;
use trireme_proxy::telemetry::istio::Peer;
use trireme_proxy::{Drain, Shared, Worker, xds};
use trireme_proxy_xds::node::NodeMetadata;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::{NodeId, NodeType};

use super::net::Ports;
use super::record::{Record, now_ms};
use super::topology::{NAMESPACE, PORT, SERVICE_ADDRESS, proxy_name};
use crate::sim::Exit;

/// Start of simulated time, 2026-01-01T00:00:00Z, in Unix nanoseconds.
const EPOCH_UNIX_NANOS: u64 = 1_767_225_600_000_000_000;
/// The port at which a sidecar receives redirected outbound connections.
pub const OUTBOUND_PORT: u16 = 15_001;

/// Returns the port that the clients of a proxy connect to.
pub fn port_of(role: NodeType) -> u16 {
    match role {
        NodeType::Sidecar => OUTBOUND_PORT,
        NodeType::Router => PORT,
    }
}

/// Returns the xDS node identity of a proxy.
pub fn node_of(pod: &str, account: &str, role: NodeType, address: std::net::IpAddr) -> Node {
    let id = NodeId {
        node_type: role,
        address,
        pod: pod.to_owned(),
        namespace: NAMESPACE.to_owned(),
        domain: format!("{NAMESPACE}.svc.cluster.local"),
    };
    let metadata = NodeMetadata {
        name: pod.to_owned(),
        namespace: NAMESPACE.to_owned(),
        service_account: account.to_owned(),
        cluster_id: "Kubernetes".to_owned(),
        workload_name: pod.to_owned(),
        ..NodeMetadata::default()
    };
    trireme_proxy_xds::node::node(&id, &metadata, "simulation", None)
}

/// A running proxy process, as inspected by the simulation.
#[derive(Clone)]
pub struct Instance {
    pub number: u64,
    /// Simulated time at which the proxy process started. The process's own clock counts from this time.
    pub began_ms: u64,
    pub workers: u32,
    pub shared: Arc<Shared>,
}

/// The running proxies, by ID.
pub type Running = Rc<RefCell<BTreeMap<u64, Instance>>>;

/// The configuration that a proxy needs to start and restart.
#[derive(Clone)]
pub struct Proxy {
    pub id: u64,
    pub seed: u64,
    pub workers: usize,
    pub node: Node,
    /// The control plane servers, in order of preference.
    pub servers: Vec<String>,
    pub starts: Rc<Cell<u64>>,
    pub running: Running,
    pub record: Record,
}

/// Returns the shared state of a proxy process that starts now.
pub fn new_shared(seed: u64) -> Arc<Shared> {
    let unix_nanos = EPOCH_UNIX_NANOS + now_ms() * 1_000_000;
    Shared::new(Peer::default(), seed, unix_nanos)
}

/// Starts an xDS client that connects to `servers` without TLS.
pub fn spawn_xds_client(shared: &Arc<Shared>, net: Rc<dyn Net>, servers: Vec<String>, node: Node) {
    let options = xds::Options {
        servers,
        ca_file: None,
        server_name: None,
        token: None,
        node,
    };
    tokio::task::spawn_local(xds::run(shared.clone(), net, options));
}

/// Starts a worker that runs until its host crashes.
pub fn spawn_worker(shared: &Arc<Shared>, net: Rc<dyn Net>) {
    let worker = Worker::new(shared.clone(), net, Drain::new());
    tokio::task::spawn_local(async move { worker.run(std::future::pending()).await });
}

pub async fn run(proxy: Proxy) -> Exit {
    proxy.starts.update(|starts| starts + 1);
    let number = proxy.starts.get();
    let seed = proxy.seed.wrapping_add(number);
    proxy.record.note(proxy_name(proxy.id), "starts");

    let shared = new_shared(seed);
    let ports = Ports::new(seed, SocketAddr::from((SERVICE_ADDRESS, PORT)));
    let net = |worker| -> Rc<dyn Net> { Rc::new(ports.net(worker)) };
    trireme_proxy::spawn_background(&shared, &net(0));
    spawn_xds_client(&shared, net(0), proxy.servers, proxy.node);
    for worker in 0..proxy.workers {
        spawn_worker(&shared, net(worker));
    }

    let instance = Instance {
        number,
        began_ms: now_ms(),
        workers: proxy.workers as u32,
        shared,
    };
    proxy.running.borrow_mut().insert(proxy.id, instance);
    std::future::pending().await
}
