//! The fixture of a resilience scenario: a real proxy with one listener and one cluster, its upstreams and a client.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use rand::RngExt;
use trireme_proxy::Shared;
use trireme_proxy::net::Net;
use trireme_proxy_core::config::{
    Cluster, ClusterKind, ClusterSpecifier, Endpoint, Endpoints, Filter, FilterChain,
    FilterChainMatch, HttpConnectionManager, HttpProtocol, Listener, ListenerFilters,
    LocalityEndpoints, PathMatch, Route, RouteAction, RouteConfiguration, RouteForward, RouteMatch,
    RouteParts, RouteSource, Snapshot, TcpProxy, TrafficDirection, VirtualHost,
};
use trireme_proxy_core::upstream::ClusterState;

use super::Scenario;
use super::upstreams::{FIRST_PORT, Upstreams};
use crate::proxies::net::Ports;
use crate::proxies::proxy;
use crate::proxies::wire::Http1Connection;
use crate::sim::{self, TcpStream};

const CLUSTER: &str = "upstream";
const LISTENER_PORT: u16 = 80;
/// Time for the proxy's workers to bind the listener.
const STARTUP_TIME: Duration = Duration::from_millis(5);

/// Returns a round robin cluster without endpoints, outlier detection or panic mode.
pub fn cluster(http2: bool) -> Cluster {
    let mut cluster = Cluster::new(CLUSTER, ClusterKind::Static);
    cluster.common_lb.panic_threshold.percent = 0.0;
    if http2 {
        cluster.http.protocol = HttpProtocol::Http2;
    }
    cluster
}

/// Returns an HTTP filter that routes all requests to the cluster. `configure` sets the route's policies.
pub fn http_filter(configure: impl FnOnce(&mut RouteForward)) -> anyhow::Result<Filter> {
    let mut forward = RouteForward::new(ClusterSpecifier::Cluster(CLUSTER.into()));
    configure(&mut forward);
    let route = Route {
        name: "all".into(),
        matches: RouteMatch::path(PathMatch::Prefix("/".into())),
        operation: None,
        action: RouteAction::Forward(Box::new(forward)),
        headers: Default::default(),
        filters: Default::default(),
        request_body_buffer_limit: None,
        origin: None,
    };
    let routes = RouteConfiguration::new(RouteParts {
        virtual_hosts: vec![VirtualHost {
            domains: vec!["*".into()],
            routes: vec![Arc::new(route)],
            ..VirtualHost::default()
        }],
        ..RouteParts::default()
    })?;
    let manager = HttpConnectionManager::new("http", RouteSource::Inline(Arc::new(routes)));
    Ok(Filter::Http(Arc::new(manager)))
}

/// Returns a TCP proxy filter that forwards all connections to the cluster.
pub fn tcp_filter() -> Filter {
    Filter::Tcp(Arc::new(TcpProxy {
        stat_prefix: "tcp".into(),
        cluster: CLUSTER.into(),
        weighted: Vec::new(),
        metadata_match: Vec::new(),
        idle_timeout: Duration::ZERO,
        max_connection_duration: None,
        max_connect_attempts: 1,
        hash_policy: Vec::new(),
        access_logs: Vec::new(),
    }))
}

fn listener(address: SocketAddr, filter: Filter) -> Listener {
    Listener {
        name: "listener".into(),
        address,
        additional_addresses: Vec::new(),
        bind_to_port: true,
        use_original_dst: false,
        transparent: false,
        direction: TrafficDirection::Outbound,
        listener_filters: ListenerFilters::default(),
        filter_chains: vec![FilterChain {
            name: "chain".into(),
            matches: FilterChainMatch::default(),
            tls: None,
            handshake_timeout: None,
            access: Vec::new(),
            metrics: Arc::default(),
            filter,
            origin: None,
        }],
        default_filter_chain: None,
        buffer_limit_bytes: 1 << 20,
        connection_limit: None,
        dns_names: Default::default(),
        access_logs: Vec::new(),
        origin: None,
    }
}

/// A running proxy and its upstream hosts.
pub struct Fixture {
    pub shared: Arc<Shared>,
    pub cluster: Arc<ClusterState>,
    pub upstreams: Rc<Upstreams>,
    pub address: SocketAddr,
}

impl Fixture {
    /// Starts `hosts` upstream hosts, and a proxy with `workers` workers that has them as the endpoints of `cluster`.
    pub async fn start(
        scenario: &mut Scenario,
        filter: Filter,
        mut cluster: Cluster,
        hosts: usize,
        workers: usize,
    ) -> anyhow::Result<Fixture> {
        let machine = sim::lookup(&scenario.name);
        let upstreams = Upstreams::start(hosts, cluster.http.protocol == HttpProtocol::Http2)?;
        let endpoint = |port| Endpoint::new(SocketAddr::new(machine, port), Arc::default());
        let mut endpoints = Endpoints::new(CLUSTER);
        endpoints.localities.push(LocalityEndpoints {
            endpoints: (FIRST_PORT..).take(hosts).map(endpoint).collect(),
            ..LocalityEndpoints::default()
        });
        cluster.endpoints = Some(Arc::new(endpoints));

        let address = SocketAddr::new(machine, LISTENER_PORT);
        let shared = proxy::new_shared(scenario.random.random());
        let snapshot = Snapshot::default().with_listener(listener(address, filter));
        shared.replace(snapshot.with_cluster(cluster));

        // Create the cluster's state now instead of at the first request, so that its sweeps count from time zero.
        let cluster = shared.live().cluster(CLUSTER, shared.now()).cloned();
        let ports = Ports::new(scenario.random.random(), address);
        for worker in 0..workers {
            let upstreams = upstreams.clone();
            let mut net = ports.net(worker);
            net.refuses = Box::new(move |address| upstreams.refuses(address));
            let net: Rc<dyn Net> = Rc::new(net);
            if worker == 0 {
                trireme_proxy::spawn_background(&shared, &net);
            }
            proxy::spawn_worker(&shared, net);
        }

        tokio::time::sleep(STARTUP_TIME).await;
        Ok(Fixture {
            shared,
            cluster: cluster.context("the proxy did not load the cluster")?,
            upstreams,
            address,
        })
    }

    /// Returns the time since the proxy started.
    pub fn now_ms(&self) -> u64 {
        self.shared.now().0 / 1_000_000
    }
}

/// The result of a request, as the client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    Status(u16),
    /// Status 503 with the header `x-envoy-overloaded`.
    Overloaded,
    /// The connection ended without a response.
    Closed,
}

/// Sends the request with this ID to the proxy at `address`, on a new connection.
pub async fn send(address: SocketAddr, id: u64) -> Response {
    let exchange = async {
        let mut connection = Http1Connection::new(TcpStream::connect(address).await.ok()?);
        let request = format!("GET /{id} HTTP/1.1\r\nhost: {CLUSTER}\r\n\r\n");
        connection.write(&request).await.ok()?;
        let head = connection.head().await.ok()??;
        connection.body(&head).await.ok()?;
        Some(match head.status()? {
            503 if head.get("x-envoy-overloaded").is_some() => Response::Overloaded,
            status => Response::Status(status),
        })
    };
    exchange.await.unwrap_or(Response::Closed)
}
