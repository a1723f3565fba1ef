//! kube-proxy's health checks for external load balancers: the node's own, and each Service's `healthCheckNodePort`.

use super::derive::port_number;
use super::{Key, Services, topology};
use crate::http_response::{Body, json_response, text};
use crate::network::NodeNetwork;
use http::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_node_lifecycle::EventType;

/// Limit on concurrent connections per port. Further connections wait to be accepted. Each connection carries one short
/// request.
const MAX_CONNECTIONS: usize = 64;
/// Maximum lifetime of a connection. It is longer than the time that load balancers wait for a health check response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying a health check port on which the agent failed to listen.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// kube-proxy's health port. External load balancers probe it for Services with `externalTrafficPolicy: Cluster`.
const NODE_HEALTH_PORT: u16 = 10256;
/// kube-proxy's status port, on the loopback address.
const STATUS_PORT: u16 = 10249;
const DELETION_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

fn ports(view: &Services) -> BTreeSet<(u16, Key)> {
    let all = view.services.iter().filter_map(|(key, service)| {
        let port = port_number(service.health_check_node_port)?;
        (!service.has_other_proxy).then(|| (port, key.clone()))
    });
    all.collect()
}

/// Serves the health check ports of all Services until `shutdown`.
pub(crate) async fn serve(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    let mut view = network.services.clone();
    let mut open = BTreeMap::new();
    let _node_ports = [
        any_address(NODE_HEALTH_PORT),
        vec![(Ipv4Addr::LOCALHOST, STATUS_PORT).into()],
    ]
    .map(|addresses| {
        AbortOnDropHandle::new(tokio::spawn(serve_node_status(network.clone(), addresses)))
    });
    loop {
        let desired = ports(&view.borrow_and_update());
        open.retain(|port, _| desired.contains(port));
        for (port, key) in desired {
            open.entry((port, key.clone())).or_insert_with(|| {
                AbortOnDropHandle::new(tokio::spawn(serve_port(network.clone(), port, key)))
            });
        }
        tokio::select! {
            changed = view.changed() => if changed.is_err() { return },
            () = shutdown.cancelled() => return,
        }
    }
}

async fn serve_port(network: Arc<NodeNetwork>, port: u16, key: Key) {
    let mut last_message = String::new();
    loop {
        let shared = network.clone();
        let service = key.clone();
        let Err(error) = listen(&any_address(port), move |_| {
            health_response(&shared, &service)
        })
        .await;
        let message = format!(
            "node {} failed to serve health checks on port {port}: {error}",
            network.context.config.name
        );
        let service = network.services.borrow().services.get(&key).cloned();
        if let Some(service) = service.filter(|_| last_message != message) {
            last_message.clone_from(&message);
            let reason = "FailedToStartServiceHealthcheck";
            network
                .context
                .events
                .service(&key, &service.uid, EventType::Warning, reason, message);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn listen(
    addresses: &[SocketAddr],
    respond: impl Fn(&str) -> Response<Body> + Clone + Send + 'static,
) -> std::io::Result<!> {
    let listener = TcpListener::bind(addresses).await?;
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let (stream, _) = listener.accept().await?;
        let respond = respond.clone();
        let service = hyper::service::service_fn(move |request: http::Request<_>| {
            std::future::ready(Ok::<_, !>(respond(request.uri().path())))
        });
        let served = hyper::server::conn::http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service);
        connections.spawn(tokio::time::timeout(CONNECTION_TIMEOUT, served));
    }
}

/// Builds the health check response in kube-proxy's format.
fn health_response(network: &NodeNetwork, key: &Key) -> Response<Body> {
    let count = topology::ready_on(
        &network.services.borrow(),
        key,
        &network.context.config.name,
    );
    let is_healthy = network.network_problem().is_none();
    let mut response = json_response(&json!({
        "service": {"namespace": key.0, "name": key.1}, "localEndpoints": count, "serviceProxyHealthy": is_healthy,
    }));
    response
        .headers_mut()
        .insert("x-load-balancing-endpoint-weight", count.into());
    if count == 0 || !is_healthy {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    response
}

/// Returns the wildcard addresses to try. The IPv6 socket also accepts IPv4, but fails on a kernel without IPv6.
fn any_address(port: u16) -> Vec<SocketAddr> {
    vec![
        (Ipv6Addr::UNSPECIFIED, port).into(),
        (Ipv4Addr::UNSPECIFIED, port).into(),
    ]
}

async fn serve_node_status(network: Arc<NodeNetwork>, addresses: Vec<SocketAddr>) {
    let mut last_error = None;
    loop {
        let network = network.clone();
        let Err(error) = listen(&addresses, move |path| node_response(&network, path)).await;
        if last_error.replace(error.kind()) != Some(error.kind()) {
            tracing::warn!(port = addresses[0].port(), %error, "failed to serve kube-proxy's health checks");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Responds like kube-proxy. Unlike `/livez`, `/healthz` also fails on a node that is about to be deleted (KEP-3836).
fn node_response(network: &NodeNetwork, path: &str) -> Response<Body> {
    let is_leaving = network.context.node.borrow().as_ref().is_some_and(|node| {
        let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
        node.metadata.deletion_timestamp.is_some()
            || taints.any(|taint| taint.key == DELETION_TAINT)
    });
    let synced_at = network
        .rules_synced_at
        .borrow()
        .map(|time| time.to_string());
    let is_live = synced_at.is_some() && network.network_problem().is_none();
    let is_healthy = match path {
        "/healthz" => is_live && !is_leaving,
        "/livez" => is_live,
        "/proxyMode" => return text(StatusCode::OK, "nftables"),
        _ => return text(StatusCode::NOT_FOUND, "404 page not found"),
    };
    let mut response = json_response(&json!({
        "lastUpdated": synced_at, "currentTime": trireme_client::now().to_string(), "healthy": is_live, "nodeEligible": !is_leaving,
    }));
    if !is_healthy {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    response
}
