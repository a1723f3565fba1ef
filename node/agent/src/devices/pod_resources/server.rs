//! Serves the pod-resources API on its Unix socket.
//!
//! Go clients can send the socket path as `:authority`, which hyper rejects. This module therefore uses the HTTP/2 server
//! of `trireme-http-codec`. Its connections cannot move between threads, so each one runs on a blocking thread.

use crate::devices::DeviceManager;
use crate::devices::registration::{ACCEPT_BACKOFF, SOCKET, listen};
use crate::host::sync::lock;
use http_body_util::{BodyExt, Full, Limited};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::codegen::Service;
use trireme_http_codec::h1::{BodyError, Transport};
use trireme_http_codec::{Body, Drain, Response, h2};
use trireme_proto::pod_resources::pod_resources_lister_server::PodResourcesListerServer;

/// The socket's directory, relative to the kubelet directory.
pub(crate) const DIRECTORY: &str = "pod-resources";
/// Limit on concurrent connections, each of which occupies a thread. A node has only a few clients.
const MAX_CONNECTIONS: usize = 64;
/// Size limit of a request body, which contains at most a pod's namespace and name.
const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// Limit on concurrent calls per connection. This is the lowest value that RFC 9113 recommends.
const MAX_STREAMS: u32 = 100;
/// Limits for a request's headers, of which gRPC sends only a few short ones.
const HEADER_LIMITS: h2::Limits = h2::Limits {
    bytes: 16 * 1024,
    headers: 100,
    checks_authority: false,
};

/// Serves the pod-resources API until `shutdown`.
pub(crate) async fn serve(manager: Arc<DeviceManager>, shutdown: CancellationToken) {
    let path = manager.context.config.data.join(DIRECTORY);
    while !shutdown.is_cancelled() {
        let listener = match listen_for_root(&path) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "failed to listen on the pod-resources socket");
                return;
            }
        };
        let stop = shutdown.child_token();
        *lock(&manager.pod_resources) = Some(stop.clone());
        accept_connections(&manager, listener, stop).await;
    }
}

impl DeviceManager {
    /// Creates the pod-resources socket again if it has been deleted, and then returns true.
    pub fn restore_pod_resources_socket(&self) -> bool {
        let socket = self.context.config.data.join(DIRECTORY).join(SOCKET);
        let server = lock(&self.pod_resources).take_if(|_| !socket.exists());
        server.inspect(CancellationToken::cancel).is_some()
    }
}

fn listen_for_root(directory: &Path) -> io::Result<UnixListener> {
    let (_, listener) = listen(directory)?;
    std::fs::set_permissions(directory.join(SOCKET), Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn accept_connections(
    manager: &Arc<DeviceManager>,
    listener: UnixListener,
    stop: CancellationToken,
) {
    // Blocking threads cannot be aborted, so they must be told to stop if this task is.
    let _stop_on_abort = stop.clone().drop_guard();
    let connections = TaskTracker::new();
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a pod-resources connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        if connections.len() >= MAX_CONNECTIONS {
            tracing::warn!(
                limit = MAX_CONNECTIONS,
                "too many pod-resources connections; rejecting a new connection"
            );
            continue;
        }

        let manager = manager.clone();
        let stop = stop.clone();
        connections.spawn_blocking(move || {
            let connection = stop.run_until_cancelled(serve_connection(manager, stream));
            Handle::current().block_on(connection);
        });
    }
    connections.close();
    connections.wait().await;
}

async fn serve_connection(manager: Arc<DeviceManager>, stream: UnixStream) {
    let config = h2::server::ServerConfig {
        options: h2::Options {
            max_streams: MAX_STREAMS,
            stream_window: h2::STREAM_WINDOW_BYTES,
            connection_window: h2::CONNECTION_WINDOW_BYTES,
            connect_protocol: false,
            limits: HEADER_LIMITS,
        },
        idle_timeout: None,
        keepalive_interval: None,
        keepalive_timeout: h2::KEEPALIVE_TIMEOUT,
        drain: Drain::new(),
        resetting: Default::default(),
    };
    let stream: trireme_http_codec::Stream = Box::new(stream);
    let transport = Transport::new(stream, Default::default());
    let handler = |head, body| respond(manager.clone(), head, body);
    if let Err(error) = h2::server::serve(transport, config, handler).await {
        tracing::debug!(%error, "a pod-resources connection failed");
    }
}

/// Passes a request to the gRPC service.
async fn respond(manager: Arc<DeviceManager>, head: h2::Request, body: Body) -> Response {
    let message = match Limited::new(body, MAX_REQUEST_BYTES).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) => {
            let status = Status::resource_exhausted(format!("failed to read the request: {error}"));
            return convert_response(status.into_http());
        }
    };
    let mut request = http::Request::new(Full::new(message));
    *request.method_mut() = head.method;
    *request.uri_mut() = head.path.into();
    *request.headers_mut() = head.headers.into();

    let Ok(response) = PodResourcesListerServer::from_arc(manager)
        .call(request)
        .await;
    convert_response(response)
}

fn convert_response(response: http::Response<tonic::body::Body>) -> Response {
    let (head, body) = response.into_parts();
    // A gRPC error is a single header block, which must end the stream.
    let body = match head.headers.contains_key("grpc-status") {
        true => Body::Empty,
        false => Body::Boxed(Box::pin(body.map_err(|_| BodyError::Cancelled))),
    };
    Response {
        status: head.status,
        headers: (&head.headers).into(),
        body,
    }
}
