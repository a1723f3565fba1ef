//! A proxy host: runs the real workers and xDS client on the simulated network until the host crashes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use trireme_proxy::telemetry::istio::Peer;
use trireme_proxy::{Drain, Shared, Worker, xds};
use trireme_proxy_xds::node::NodeMetadata;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::{NodeId, NodeType};

use super::net::{Ports, SimulatedNet};
use super::record::{Record, now_ms};
use super::topology::{NAMESPACE, PORT, SERVICE_ADDRESS, proxy_name};
use crate::sim::Exit;

/// Start of simulated time, 2026-01-01T00:00:00Z, in Unix nanoseconds.
pub const EPOCH_UNIX_NANOS: u64 = 1_767_225_600_000_000_000;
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
        labels: BTreeMap::new(),
        service_account: account.to_owned(),
        node_name: String::new(),
        cluster_id: "Kubernetes".to_owned(),
        workload_name: pod.to_owned(),
        generator: String::new(),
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
#[derive(Clone, Default)]
pub struct Running(Arc<Mutex<BTreeMap<u64, Instance>>>);

impl Running {
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Instance>> {
        self.0
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The configuration that a proxy needs to start and restart.
#[derive(Clone)]
pub struct Proxy {
    pub id: u64,
    pub seed: u64,
    pub workers: usize,
    pub node: Node,
    /// The control plane servers, in order of preference.
    pub servers: Vec<String>,
    pub starts: Arc<AtomicU64>,
    pub running: Running,
    pub record: Record,
}

pub async fn run(proxy: Proxy) -> Exit {
    let number = 1 + proxy.starts.fetch_add(1, Ordering::Relaxed);
    let seed = proxy.seed.wrapping_add(number);
    let began_ms = now_ms();
    proxy.record.note(proxy_name(proxy.id), "starts");
    let unix_nanos = EPOCH_UNIX_NANOS + began_ms * 1_000_000;
    let shared = Shared::new(Peer::default(), seed, unix_nanos);
    let ports = Ports::new(seed, SocketAddr::from((SERVICE_ADDRESS, PORT)));
    let net = |worker| -> Rc<dyn trireme_proxy::net::Net> {
        let ports = ports.clone();
        Rc::new(SimulatedNet { ports, worker })
    };
    trireme_proxy::spawn_background(&shared, &net(0));

    let options = xds::Options {
        servers: proxy.servers,
        ca_file: None,
        server_name: None,
        token: None,
        node: proxy.node,
    };
    tokio::task::spawn_local(xds::run(shared.clone(), net(0), options));

    let instance = Instance {
        number,
        began_ms,
        workers: proxy.workers as u32,
        shared: shared.clone(),
    };
    proxy.running.lock().insert(proxy.id, instance);

    let mut workers = tokio::task::JoinSet::new();
    for number in 0..proxy.workers {
        let worker = Worker::new(shared.clone(), net(number), Drain::new());
        workers.spawn_local(async move { worker.run(std::future::pending()).await });
    }

    while let Some(ended) = workers.join_next().await {
        ended?;
    }
    Ok(())
}
