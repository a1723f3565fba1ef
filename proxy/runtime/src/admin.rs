//! The proxy's admin and status HTTP endpoints, on Istio's ports:
//!
//! - 15021 serves readiness.
//! - 15090 serves metrics.
//! - 15020, the Istio agent's status port, serves readiness, `/quitquitquit`, and the metrics of both the proxy and the
//!   application.
//! - 15000 serves the Envoy admin API.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use trireme_http_codec::h1::server::{self, Reply, Request};
use trireme_http_codec::h1::{Transport, head};
use trireme_http_codec::{Body, Drain, Response};

use crate::app_metrics::AppMetrics;
use crate::identity::{self, Identity};
use crate::net::{ListenOptions, Listener, Net};
use crate::shared::Shared;
use crate::telemetry::prometheus;

/// Idle timeout of connections to the admin ports. It can be short, because the only clients are metrics scrapers and
/// administrators.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Path that shuts the proxy down.
const QUIT: &str = "/quitquitquit";
const METRICS: &str = "/stats/prometheus";

/// The set of endpoints that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The readiness endpoints.
    Health,
    /// The metrics endpoint.
    Metrics,
    /// The endpoints of the Istio agent's status port: readiness, metrics and `/quitquitquit`. Only loopback clients
    /// may call `/quitquitquit`. Kubernetes Jobs written for Istio call it to stop their sidecar when they finish.
    Agent,
    /// All endpoints, including those that change the proxy's state.
    All,
}

/// Proxy state that the admin endpoints read and modify.
#[derive(Clone)]
pub struct Control {
    /// State shared by all workers.
    pub shared: Arc<Shared>,
    /// Drain signal for all workers.
    pub drain: Drain,
    /// Cancelling this token terminates the process.
    pub quit: CancellationToken,
    /// The application's metrics endpoint, if its metrics are merged.
    pub app_metrics: Option<AppMetrics>,
}

/// Binds `address` and serves the endpoints of `scope` in a background task.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn listen(
    net: &Rc<dyn Net>,
    address: SocketAddr,
    scope: Scope,
    control: &Control,
) -> std::io::Result<()> {
    let listener = net.listen(address, ListenOptions::default()).await?;
    let control = control.clone();
    tokio::task::spawn_local(async move { accept(listener, scope, control).await });
    Ok(())
}

async fn accept(listener: Box<dyn Listener>, scope: Scope, control: Control) {
    loop {
        match listener.accept().await {
            Ok(accepted) => {
                let control = control.clone();
                let options = server::Options {
                    idle_timeout: Some(IDLE_TIMEOUT),
                    max_requests: None,
                    drain: Drain::new(),
                    server_name: HeaderValue::from_static("envoy"),
                    limits: head::Limits::default(),
                };
                let transport = Transport::new(accepted.stream, BytesMut::new());
                let is_remote = scope == Scope::Agent && !accepted.peer.ip().is_loopback();
                tokio::task::spawn_local(async move {
                    server::serve(transport, options, |request| {
                        let mut reply = if is_remote && request.uri.path() == QUIT {
                            let message = "Only requests from localhost are allowed\n";
                            plain(StatusCode::FORBIDDEN, message)
                        } else {
                            handle_request(&request, scope, &control)
                        };
                        let is_merged = scope == Scope::Agent && request.uri.path() == METRICS;
                        let app = control.app_metrics.as_ref().filter(|_| is_merged);
                        async move {
                            if let Some(app) = app
                                && let Body::Full(page) = &mut reply.response.body
                            {
                                *page = app.merge(page, &request.headers).await;
                            }
                            reply
                        }
                    })
                    .await
                });
            }
            Err(error) => {
                tracing::debug!(%error, "failed to accept an admin connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

fn text(status: StatusCode, content_type: &'static str, body: String) -> Reply {
    let mut response = Response::new(Body::text(body));
    response.status = status;
    response
        .headers
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers.insert(
        "cache-control",
        HeaderValue::from_static("no-cache, max-age=0"),
    );
    Reply::from(response)
}

fn plain(status: StatusCode, body: impl Into<String>) -> Reply {
    text(status, "text/plain; charset=UTF-8", body.into())
}

/// Handles one admin request and returns the response.
#[must_use]
pub fn handle_request(request: &Request, scope: Scope, control: &Control) -> Reply {
    let shared = &control.shared;
    let path = request.uri.path();
    let query = request.uri.query().unwrap_or_default();
    match (scope, path) {
        (Scope::Health | Scope::Agent | Scope::All, "/healthz/ready" | "/ready") => {
            if shared.is_ready() {
                plain(StatusCode::OK, if path == "/ready" { "LIVE\n" } else { "" })
            } else {
                plain(StatusCode::SERVICE_UNAVAILABLE, "PRE_INITIALIZING\n")
            }
        }
        (_, METRICS) => text(
            StatusCode::OK,
            "text/plain; version=0.0.4; charset=utf-8",
            metrics(shared),
        ),
        (Scope::All, "/stats") if query.split('&').any(|part| part == "format=prometheus") => text(
            StatusCode::OK,
            "text/plain; version=0.0.4; charset=utf-8",
            metrics(shared),
        ),
        (Scope::All, "/stats") => plain(StatusCode::OK, statistics(shared, query)),
        (Scope::All, "/certs") => text(
            StatusCode::OK,
            "application/json",
            format!("{:#}\n", identity::certs_json(shared)),
        ),
        (Scope::All, "/clusters") => plain(StatusCode::OK, clusters(shared)),
        (Scope::All, "/config_dump") => text(
            StatusCode::OK,
            "application/json",
            format!("{:#}\n", dump(shared)),
        ),
        (Scope::All, "/server_info") => text(
            StatusCode::OK,
            "application/json",
            format!("{:#}\n", info(shared)),
        ),
        (Scope::All, "/drain_listeners")
            if request.method == Method::POST
                && query.contains("graceful")
                && query.contains("inboundonly") =>
        {
            shared.inbound_drain.cancel();
            plain(StatusCode::OK, "OK\n")
        }
        (Scope::All, "/drain_listeners" | "/drain") if request.method == Method::POST => {
            shared.drain();
            control.drain.start();
            // As in Envoy, listeners close immediately unless a graceful drain is requested.
            if path == "/drain_listeners" && !query.contains("graceful") {
                control.drain.stop_accepting(query.contains("inboundonly"));
            }
            plain(StatusCode::OK, "OK\n")
        }
        (Scope::Agent | Scope::All, QUIT) if request.method == Method::POST => {
            control.quit.cancel();
            plain(StatusCode::OK, "OK\n")
        }
        (Scope::Agent, QUIT) | (Scope::All, "/drain" | "/drain_listeners" | QUIT) => plain(
            StatusCode::METHOD_NOT_ALLOWED,
            "Method Not Allowed: use POST\n",
        ),
        (Scope::All, "/") => plain(
            StatusCode::OK,
            "/certs\n/clusters\n/config_dump\n/drain (POST)\n/quitquitquit (POST)\n/ready\n/server_info\n/stats\n/stats/prometheus\n",
        ),
        _ => plain(
            StatusCode::NOT_FOUND,
            "invalid path. admin commands are at /\n",
        ),
    }
}

fn metrics(shared: &Shared) -> String {
    let mut out = String::new();
    let identity = Identity::current(shared);
    prometheus::istio(
        &shared.istio(),
        identity.as_ref().map(|identity| &*identity.name),
        &mut out,
    );
    prometheus::dry_runs(shared, &mut out);
    prometheus::envoy(shared, &mut out);
    out
}

fn statistics(shared: &Shared, query: &str) -> String {
    let mut out = String::new();
    crate::telemetry::stats::write(shared, &mut out);
    let filter = query
        .split('&')
        .find_map(|part| part.strip_prefix("filter="));
    let used_only = query.split('&').any(|part| part == "usedonly");
    let mut lines: Vec<&str> = out
        .lines()
        .filter(|line| filter.is_none_or(|filter| line.contains(filter)))
        .filter(|line| !used_only || !line.ends_with(": 0"))
        .collect();
    lines.sort_unstable();
    let mut sorted = lines.join("\n");
    sorted.push('\n');
    sorted
}

fn clusters(shared: &Shared) -> String {
    use std::fmt::Write as _;
    use std::sync::atomic::Ordering::Relaxed;
    let mut out = String::new();
    let live = shared.live();
    for cluster in live.in_use() {
        let name = &cluster.config.name;
        for host in cluster.members.iter() {
            let prefix = format!("{name}::{}", host.address);
            let health = if host.is_ejected() {
                "/failed_outlier_check"
            } else if host.is_healthy() {
                "healthy"
            } else {
                "/failed_eds_health"
            };

            let _ = writeln!(out, "{prefix}::cx_active::{}", host.connections());
            let _ = writeln!(out, "{prefix}::rq_active::{}", host.active());
            let _ = writeln!(
                out,
                "{prefix}::rq_total::{}",
                host.totals.requests.load(Relaxed)
            );
            let _ = writeln!(
                out,
                "{prefix}::rq_success::{}",
                host.totals.successes.load(Relaxed)
            );
            let _ = writeln!(
                out,
                "{prefix}::rq_error::{}",
                host.totals.errors.load(Relaxed)
            );
            let _ = writeln!(
                out,
                "{prefix}::rq_timeout::{}",
                host.totals.timeouts.load(Relaxed)
            );
            let _ = writeln!(out, "{prefix}::health_flags::{health}");
            let _ = writeln!(out, "{prefix}::weight::{}", host.weight());
            let _ = writeln!(out, "{prefix}::priority::{}", host.priority);
            let _ = writeln!(out, "{prefix}::region::{}", host.locality.region);
            let _ = writeln!(out, "{prefix}::zone::{}", host.locality.zone);
        }
    }
    out
}

fn dump(shared: &Shared) -> Value {
    let snapshot = shared.snapshot();
    let control_plane = shared.control_plane();
    let version = |service: &str| {
        control_plane
            .versions
            .get(service)
            .cloned()
            .unwrap_or_default()
    };
    let origin = |origin: &Option<trireme_proxy_core::config::Origin>| {
        origin.as_ref().map(|origin| origin.path().to_owned())
    };
    let clusters: Vec<Value> = snapshot
        .clusters
        .values()
        .map(|cluster| {
            json!({"version_info": version("CDS"), "cluster": {
                "name": &*cluster.name,
                "type": format!("{:?}", cluster.kind),
                "lb_policy": format!("{:?}", cluster.lb),
                "connect_timeout": format!("{:?}", cluster.connection.connect_timeout),
                "origin": origin(&cluster.origin),
            }})
        })
        .collect();

    let endpoints: Vec<Value> = snapshot
        .endpoints
        .values()
        .map(|endpoints| {
            let hosts = endpoints.localities.iter().flat_map(|group| {
                group.endpoints.iter().map(move |endpoint| {
                    json!({
                        "address": endpoint.address.to_string(),
                        "health": format!("{:?}", endpoint.health),
                        "weight": endpoint.weight,
                        "priority": group.priority,
                        "locality": format!("{}/{}/{}", group.locality.region, group.locality.zone, group.locality.sub_zone),
                    })
                })
            });
            json!({"endpoint_config": {"cluster_name": &*endpoints.name, "endpoints": hosts.collect::<Vec<_>>()}})
        })
        .collect();

    let listeners: Vec<Value> = snapshot
        .listeners
        .values()
        .map(|listener| {
            let chains: Vec<&str> = listener.filter_chains.iter().map(|chain| &*chain.name).collect();
            json!({"name": &*listener.name, "active_state": {"version_info": version("LDS"), "listener": {
                "name": &*listener.name,
                "address": listener.address.to_string(),
                "bind_to_port": listener.bind_to_port,
                "filter_chains": chains,
                "origin": origin(&listener.origin),
            }}})
        })
        .collect();

    let routes: Vec<Value> = snapshot
        .routes
        .values()
        .map(|routes| {
            let hosts: Vec<Value> = routes
                .virtual_hosts
                .iter()
                .map(|host| {
                    let list: Vec<Value> = host
                        .routes
                        .iter()
                        .map(|route| {
                            json!({
                                "name": &*route.name,
                                "match": format!("{:?}", route.matches),
                                "action": format!("{:?}", route.action),
                                "origin": origin(&route.origin),
                            })
                        })
                        .collect();
                    let domains: Vec<&str> = host.domains.iter().map(|domain| &**domain).collect();
                    json!({"name": &*host.name, "domains": domains, "routes": list, "origin": origin(&host.origin)})
                })
                .collect();
            json!({"version_info": version("RDS"), "route_config": {"name": &*routes.name, "virtual_hosts": hosts}})
        })
        .collect();

    let kind = |name: &str| format!("type.googleapis.com/envoy.admin.v3.{name}");
    json!({"configs": [
        {"@type": kind("ClustersConfigDump"), "version_info": version("CDS"), "dynamic_active_clusters": clusters},
        {"@type": kind("EndpointsConfigDump"), "dynamic_endpoint_configs": endpoints},
        {"@type": kind("ListenersConfigDump"), "version_info": version("LDS"), "dynamic_listeners": listeners},
        {"@type": kind("RoutesConfigDump"), "dynamic_route_configs": routes},
    ]})
}

fn info(shared: &Shared) -> Value {
    let control_plane = shared.control_plane();
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "state": if shared.is_ready() { "LIVE" } else { "PRE_INITIALIZING" },
        "connections": shared.active_connections(),
        "control_plane": {
            "server": control_plane.server,
            "accepted": control_plane.accepted,
            "rejected": control_plane.rejected,
            "last_rejection": control_plane.last_rejection,
            "disconnects": control_plane.disconnects,
            "versions": control_plane.versions,
        },
    })
}
