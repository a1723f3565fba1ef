//! Builders for small test configurations.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;
use trireme_proxy_core::config::{
    Cluster, ClusterKind, ClusterSpecifier, Endpoint, Endpoints, HttpConnectionManager, Labels,
    LocalityEndpoints, PathMatch, Route, RouteAction, RouteConfiguration, RouteForward, RouteMatch,
    RouteParts, RouteSource, Snapshot, VirtualHost,
};
use trireme_proxy_core::exchange::{Connection, Protocol};

/// Returns a seeded random number generator.
pub fn rng(seed: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(seed)
}

/// Returns the address `10.0.0.n:80`.
pub fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, n], 80))
}

/// Returns one endpoint per entry of `weights`, with the addresses `10.0.0.1:80`, `10.0.0.2:80` and so on. All
/// endpoints are in one locality with priority 0.
pub fn endpoints(name: &str, weights: &[u32]) -> Endpoints {
    let labels = Arc::new(Labels::default());
    let mut endpoints = Endpoints::new(name);
    endpoints.localities.push(LocalityEndpoints {
        endpoints: weights
            .iter()
            .zip(1u8..)
            .map(|(weight, n)| Endpoint {
                weight: *weight,
                ..Endpoint::new(address(n), labels.clone())
            })
            .collect(),
        ..LocalityEndpoints::default()
    });
    endpoints
}

/// Returns a static cluster with `hosts` endpoints of weight 1.
pub fn cluster(name: &str, hosts: u8) -> Cluster {
    Cluster {
        endpoints: Some(Arc::new(endpoints(name, &vec![1; usize::from(hosts)]))),
        ..Cluster::new(name, ClusterKind::Static)
    }
}

/// Returns a route that matches a path prefix.
pub fn route(prefix: &str, action: RouteAction) -> Route {
    Route {
        name: Arc::from(prefix),
        matches: RouteMatch::path(PathMatch::Prefix(Arc::from(prefix))),
        operation: None,
        action,
        headers: Default::default(),
        filters: Default::default(),
        request_body_buffer_limit: None,
        origin: None,
    }
}

/// Returns an action that forwards to one cluster.
pub fn forward(cluster: &str) -> RouteForward {
    RouteForward {
        timeout: Some(Duration::ZERO),
        ..RouteForward::new(ClusterSpecifier::Cluster(Arc::from(cluster)))
    }
}

/// Returns a virtual host that matches every domain.
pub fn catch_all_host(routes: Vec<Route>) -> VirtualHost {
    VirtualHost {
        name: Arc::from("all"),
        domains: vec![Arc::from("*")],
        routes: routes.into_iter().map(Arc::new).collect(),
        ..VirtualHost::default()
    }
}

/// Returns a route configuration with these virtual hosts.
pub fn routes(virtual_hosts: Vec<VirtualHost>) -> RouteConfiguration {
    RouteConfiguration::new(RouteParts {
        name: Arc::from("routes"),
        virtual_hosts,
        ..RouteParts::default()
    })
    .expect("route configuration should be valid")
}

/// Returns a snapshot with these clusters and this route configuration.
pub fn snapshot(clusters: Vec<Cluster>, configuration: RouteConfiguration) -> Snapshot {
    let mut snapshot = Snapshot::default().with_routes(configuration);
    for cluster in clusters {
        snapshot = snapshot.with_cluster(cluster);
    }
    snapshot
}

/// Returns a connection manager that uses the route configuration named `routes`.
pub fn hcm() -> HttpConnectionManager {
    HttpConnectionManager::new("test", RouteSource::Rds(Arc::from("routes")))
}

/// Returns a downstream HTTP/1.1 connection.
pub fn connection(hcm: HttpConnectionManager) -> Arc<Connection> {
    Arc::new(Connection::new(
        Arc::new(hcm),
        SocketAddr::from(([10, 1, 0, 1], 40_000)),
        SocketAddr::from(([10, 2, 0, 1], 80)),
        Protocol::Http11,
    ))
}
