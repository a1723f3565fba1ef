//! The SPIFFE Workload API (X.509 profile). It streams the workload's certificate, key and CA bundle to applications,
//! and sends an update after every renewal. Callers are not authenticated: the socket is in a pod volume, and any
//! process that can reach the socket can act as the workload.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use trireme_http_codec::h1::{Transport, head};
use trireme_http_codec::{Body, Drain, Response, h2};
use trireme_proxy_xds::pb::spiffe::workload::{X509BundlesResponse, X509Svid, X509SvidResponse};

use super::Identity;
use crate::grpc::{Outgoing, framed};
use crate::shared::Shared;
use crate::tls;

/// Path of the socket in Istio pods.
pub const SOCKET: &str = "/var/run/secrets/workload-spiffe-uds/socket";
/// Maximum number of connections to the SPIFFE Workload API socket. The same limit applies to the number of streams on
/// each connection. An application normally has one connection with one or two streams.
const MAX_CALLERS: u32 = 64;
/// Delay after a failed `accept`, which usually means that file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// gRPC status codes.
const INVALID_ARGUMENT: u16 = 3;
const UNIMPLEMENTED: u16 = 12;
const UNAVAILABLE: u16 = 14;

/// Binds the Unix socket and serves the API in a background task.
///
/// # Errors
/// Fails if the socket cannot be created.
pub fn listen(shared: Arc<Shared>, socket: &Path) -> io::Result<()> {
    // Remove a stale socket file left by a previous run of the proxy container.
    let _ = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    // Allow all users to connect, because applications do not run as the same user as the proxy.
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o666))?;
    let permits = Arc::new(Semaphore::new(MAX_CALLERS as usize));
    tokio::task::spawn_local(async move {
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            let shared = shared.clone();
            tokio::task::spawn_local(async move {
                serve(&shared, stream).await;
                drop(permit);
            });
        }
    });
    Ok(())
}

async fn serve(shared: &Arc<Shared>, stream: UnixStream) {
    let config = h2::server::ServerConfig {
        options: h2::Options {
            max_streams: MAX_CALLERS,
            stream_window: h2::STREAM_WINDOW_BYTES,
            connection_window: h2::CONNECTION_WINDOW_BYTES,
            connect_protocol: false,
            limits: h2::Limits {
                bytes: head::MAX_HEAD_BYTES,
                headers: head::MAX_HEADERS,
                checks_authority: true,
            },
        },
        idle_timeout: None,
        keepalive_interval: None,
        keepalive_timeout: h2::KEEPALIVE_TIMEOUT,
        resetting: std::rc::Rc::default(),
        drain: Drain::new(),
    };

    let handler = |request: h2::Request, _, _| {
        let mut response = handle_request(shared, &request);
        response
            .headers
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        std::future::ready(response)
    };
    let transport = Transport::new(Box::new(stream), BytesMut::new());
    if let Err(error) = h2::server::serve(transport, config, handler).await {
        tracing::debug!(%error, "Workload API connection failed");
    }
}

fn grpc_error(status: u16, message: &'static str) -> Response {
    let mut response = Response::new(Body::Empty);
    response.headers.insert("grpc-status", status.into());
    response
        .headers
        .insert("grpc-message", HeaderValue::from_static(message));
    response
}

fn handle_request(shared: &Arc<Shared>, request: &h2::Request) -> Response {
    // The SPIFFE Workload API specification requires clients to send this header, as a defence against server-side
    // request forgery (SSRF).
    if request
        .headers
        .get("workload.spiffe.io")
        .is_none_or(|value| value != "true")
    {
        return grpc_error(
            INVALID_ARGUMENT,
            "the header workload.spiffe.io must be true",
        );
    }

    let message: fn(Identity) -> Option<Bytes> = match request.path.as_str() {
        "/SpiffeWorkloadAPI/FetchX509SVID" => svid,
        "/SpiffeWorkloadAPI/FetchX509Bundles" => bundles,
        _ => {
            return grpc_error(
                UNIMPLEMENTED,
                "this Workload API server implements only FetchX509SVID and FetchX509Bundles",
            );
        }
    };
    if Identity::current(shared).is_none() {
        return grpc_error(UNAVAILABLE, "the proxy has no certificate yet");
    }

    let (sender, receiver) = mpsc::channel(1);
    let shared = shared.clone();
    tokio::task::spawn_local(async move {
        let mut changes = shared.subscribe_secrets();
        let mut last = Bytes::new();
        loop {
            if let Some(next) = Identity::current(&shared)
                .and_then(message)
                .filter(|next| *next != last)
            {
                last = next.clone();
                // A send error means that the caller has disconnected. The `select!` below handles that case.
                let _ = sender.send(next).await;
            }
            tokio::select! {
                () = sender.closed() => return,
                _ = changes.changed() => {}
            }
        }
    });
    Response::new(Body::Boxed(Box::pin(Outgoing(receiver))))
}

/// Converts PEM certificates to concatenated DER, as the API requires.
fn der(pem: &[u8]) -> Option<Vec<u8>> {
    Some(
        tls::chain(pem)
            .ok()?
            .iter()
            .flat_map(|certificate| certificate.iter().copied())
            .collect(),
    )
}

fn svid(identity: Identity) -> Option<Bytes> {
    let svid = X509Svid {
        x509_svid: der(&identity.secret.certificate_chain)?,
        x509_svid_key: tls::key(&identity.secret.private_key)
            .ok()?
            .secret_der()
            .to_vec(),
        bundle: der(&identity.ca_bundle)?,
        spiffe_id: identity.name,
    };
    Some(framed(&X509SvidResponse { svids: vec![svid] }))
}

fn bundles(identity: Identity) -> Option<Bytes> {
    let domain = identity.name.strip_prefix("spiffe://")?.split('/').next()?;
    let bundles = [(format!("spiffe://{domain}"), der(&identity.ca_bundle)?)].into();
    Some(framed(&X509BundlesResponse { bundles }))
}
