//! `healthCheckNodePort`: reports to an external load balancer whether this node has endpoints for a Service.

use super::derive::{has_other_proxy, port_number};
use super::{Key, Services, topology};
use crate::http_response::{Body, json_response};
use crate::network::NodeNetwork;
use http::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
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

fn ports(view: &Services) -> BTreeSet<(u16, Key)> {
    let all = view.services.iter().filter_map(|(key, service)| {
        let port = port_number(service.spec.as_ref()?.health_check_node_port)?;
        (!has_other_proxy(service)).then(|| (port, key.clone()))
    });
    all.collect()
}

/// Serves the health check ports of all Services until `shutdown`.
pub(crate) async fn serve(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    let mut view = network.services.clone();
    let mut open = BTreeMap::new();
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
        let Err(error) = listen(&network, port, &key).await;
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
                .service(&service, EventType::Warning, reason, message);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn listen(network: &Arc<NodeNetwork>, port: u16, key: &Key) -> std::io::Result<Infallible> {
    // Listen on `::`, which accepts both IP families. Fall back to `0.0.0.0` if the kernel does not support IPv6.
    let addresses: [SocketAddr; 2] = [
        (Ipv6Addr::UNSPECIFIED, port).into(),
        (Ipv4Addr::UNSPECIFIED, port).into(),
    ];
    let listener = TcpListener::bind(&addresses[..]).await?;
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let (stream, _) = listener.accept().await?;
        let (network, key) = (network.clone(), key.clone());
        let service = hyper::service::service_fn(move |_| {
            std::future::ready(Ok::<_, Infallible>(health_response(&network, &key)))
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
