//! The kubelet API: the agent's HTTPS server for logs, exec, attach, port forwarding and metrics.
//!
//! A client certificate of the group `system:masters` gives full access. RBAC decides about other certificates, and
//! about bearer tokens, which can only read metrics and stats.

mod auth;
mod cgroup_metrics;
mod configz;
mod logs;
mod metrics;
mod node_logs;
mod pressure;
pub(crate) mod streams;
mod summary;
mod usage;
mod volume_stats;

use crate::config::AgentConfig;
use crate::context::NodeContext;
use crate::context::pod_index::{PodIndex, PodSnapshot};
use crate::error::AgentError;
use crate::host::kubelet_dir;
use crate::http_response::{Body, json_response, text};
use crate::node::registration::KUBELET_VERSION_PREFIX;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trireme_container::Runtime;
use trireme_identity::{CertificateId, GuardedStream, VerifiedChain};
use trireme_model::daemon::Maintenance;
use trireme_model::typed::Written;
use trireme_network::PodNetwork;
use trireme_stream::Sessions;

/// Limit on concurrent connections. API servers open a separate connection for each log, exec and port-forward stream.
const MAX_CONNECTIONS: usize = 1024;
/// Timeout for the TLS handshake and for reading the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after `accept` fails, for example when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Returns an error response with a Kubernetes Status body, which API servers forward unchanged.
pub(crate) fn status_error(code: StatusCode, reason: &str, message: String) -> Response<Body> {
    let mut response = json_response(&json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": message, "reason": reason, "code": code.as_u16(),
    }));
    *response.status_mut() = code;
    response
}

/// Builds the server's TLS configuration. The server asks clients for a certificate that is signed by the cluster CA.
pub(crate) fn tls(config: &AgentConfig) -> Result<Arc<rustls::ServerConfig>, AgentError> {
    trireme_identity::server_config(config.trust.clone(), config.identity.clone(), &["http/1.1"])
        .map_err(|error| AgentError::Tls(error.to_string()))
}

/// State shared by all kubelet API requests.
pub(crate) struct Server {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub runtime: Runtime,
    pub pod_network: PodNetwork,
    pub sessions: Sessions,
    pub usage: usage::Usage,
    pub volume_stats: volume_stats::VolumeStats,
    pub access: auth::Authorizer,
    pub shutdown: CancellationToken,
}

/// Serves the kubelet API until `shutdown`.
pub(crate) async fn serve(
    context: Arc<NodeContext>,
    pods: Arc<PodIndex>,
    runtime: Runtime,
    pod_network: PodNetwork,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    shutdown: CancellationToken,
) {
    let server = Arc::new(Server {
        context,
        pods,
        runtime,
        pod_network,
        sessions: Sessions::new(),
        usage: usage::Usage::default(),
        volume_stats: Default::default(),
        access: auth::Authorizer::default(),
        shutdown: shutdown.clone(),
    });
    let acceptor = TlsAcceptor::from(tls);
    let connections = TaskTracker::new();
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.cancelled() => break,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a kubelet API connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let Ok(permit) = slots.clone().try_acquire_owned() else {
            tracing::warn!(
                limit = MAX_CONNECTIONS,
                "too many kubelet API connections; rejecting a new connection"
            );
            continue;
        };
        let server = server.clone();
        let acceptor = acceptor.clone();
        let stop = shutdown.clone();
        connections.spawn(async move {
            tokio::select! {
                () = connection(server, acceptor, stream) => {}
                () = stop.cancelled() => {}
            }
            drop(permit);
        });
    }
    connections.close();
    connections.wait().await;
}

async fn connection(server: Arc<Server>, acceptor: TlsAcceptor, stream: TcpStream) {
    // Disable Nagle's algorithm, which would delay small terminal frames.
    let _ = stream.set_nodelay(true);
    let stream = match tokio::time::timeout(HEADER_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%error, "kubelet API TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    let chain = stream.get_ref().1.peer_certificates();
    let verified = chain.map(|chain| VerifiedChain::new(&server.context.config.trust, chain));
    let Ok(verified) = verified.transpose() else {
        return;
    };
    let certificate = verified
        .as_ref()
        .map(|verified| Arc::new(verified.id.clone()));
    let stream = GuardedStream::new(stream, verified);
    let service = hyper::service::service_fn(move |request| {
        let handling = handle_request(server.clone(), request, certificate.clone());
        async move { Ok::<_, !>(handling.await) }
    });

    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "kubelet API connection failed");
    }
}

async fn handle_request(
    server: Arc<Server>,
    request: Request<Incoming>,
    certificate: Option<Arc<CertificateId>>,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    // A health check needs no credentials. A token that it does send is authorized, as by the kubelet.
    if path == "/healthz" && !request.headers().contains_key(http::header::AUTHORIZATION) {
        return text(StatusCode::OK, "ok");
    }
    let caller = auth::Request {
        certificate: certificate.as_deref(),
        method: request.method(),
        path: &path,
        headers: request.headers(),
    };
    if let Err(rejection) = server.access.check(&server.context, caller).await {
        return rejection;
    }

    if let Some((serve, action)) = server
        .context
        .config
        .maintenance
        .zip(Maintenance::of(request.method().as_str(), &path))
    {
        return match tokio::task::spawn_blocking(move || serve(action))
            .await
            .unwrap_or_else(|error| Err(error.into()))
        {
            Ok(result) => json_response(&result),
            Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        };
    }

    let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    let get = request.method() == Method::GET;
    match parts[..] {
        ["containerLogs", namespace, pod, container] if get => {
            logs::serve(&server, request, namespace, pod, container)
        }
        ["exec", namespace, pod, container] => {
            streams::exec(&server, request, namespace, pod, container)
        }
        ["attach", namespace, pod, container] => {
            streams::attach(&server, request, namespace, pod, container)
        }
        ["portForward", namespace, pod] => streams::port_forward(&server, request, namespace, pod),
        ["tunnel", namespace, pod, port] => {
            streams::tunnel(&server, request, namespace, pod, port).await
        }
        ["pods"] | ["pods", ""] if get => json_response(&pods(&server, |_| true)),
        ["runningpods"] | ["runningpods", ""] if get => {
            json_response(&pods(&server, |snapshot| snapshot.runtime.any_alive()))
        }
        ["healthz"] => text(StatusCode::OK, "ok"),
        ["checkpoint", ..] => text(
            StatusCode::NOT_IMPLEMENTED,
            "container checkpoints are not supported",
        ),
        ["configz"] if get => json_response(&configz::settings(&server.context.config)),
        ["logs", ref segments @ ..] if get => node_logs::serve(
            &kubelet_dir::log_dir(&server.context.config.data),
            &segments.join("/"),
            request.uri().query(),
        ),
        ["stats", "summary"] if get => {
            let usage = server.usage.measure(&server.pods, &server.runtime);
            json_response(&summary::summary(&server.context, &usage))
        }
        ["metrics"] if get => {
            let usage = server.usage.measure(&server.pods, &server.runtime);
            let config = &server.context.config;
            let mut page = metrics::agent(&config.name, &usage, config.identity.validity());
            let mut encoder = trireme_metrics::Encoder::new(&mut page);
            crate::context::metrics::encode(&mut encoder);
            crate::context::resize_metrics::encode(&server.pods, &mut encoder);
            trireme_network::dns::metrics::encode(&mut encoder);
            trireme_client::metrics::encode(&mut encoder);
            let version = format!("{KUBELET_VERSION_PREFIX}{}", config.version);
            trireme_metrics::process::encode(&mut encoder, &version, |path| {
                std::fs::read_to_string(path).ok()
            });
            server
                .volume_stats
                .encode(&config.data, &server.pods, &mut encoder)
                .await;
            text(StatusCode::OK, page)
        }
        ["metrics", "resource"] if get => {
            let usage = server.usage.measure(&server.pods, &server.runtime);
            text(StatusCode::OK, metrics::resource(&usage))
        }
        ["metrics", "cadvisor"] if get => {
            let usage = server.usage.measure(&server.pods, &server.runtime);
            let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
            text(StatusCode::OK, metrics::cadvisor(&usage, cores))
        }
        _ => text(StatusCode::NOT_FOUND, "404 page not found"),
    }
}

fn pods(server: &Server, filter: fn(&PodSnapshot) -> bool) -> Value {
    let items: Vec<Value> = server
        .pods
        .all()
        .into_iter()
        .map(|handle| handle.snapshot.borrow().clone())
        .filter(filter)
        .map(|snapshot| {
            let mut pod = snapshot.pod.as_ref().clone();
            pod.status = Some(snapshot.status.as_ref().clone());
            pod.write().unwrap_or_default()
        })
        .collect();
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}
