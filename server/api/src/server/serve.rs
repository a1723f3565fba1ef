//! The secure serving loop: REST (HTTP/1.1, HTTP/2) and gRPC on one TLS port, with optional client certificates and
//! graceful shutdown.

mod browser;
mod dashboard;
mod failover;
mod token_guard;
mod unauthenticated;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{Request, Response, Version, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use jiff::fmt::rfc2822::DateTimePrinter;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_identity::{Guard, GuardedStream, VerifiedChain};
use trireme_sync::lock;

use crate::auth::authenticate;
use crate::auth::token_session::TokenSession;
use crate::endpoints::grpc;
use crate::endpoints::grpc::GrpcServices;
use crate::endpoints::streaming::CloseConnection;
use crate::endpoints::websocket::Handshake;
use crate::filters::audit::{self, Impersonator, Peer};
use crate::request::identity::Identity;
use crate::request::respond::{self, Body};
use crate::request::{clock, errors};
use crate::server::api::Api;
use failover::Failover;
use token_guard::Ending;
use unauthenticated::{ClosePolicy, RequestBudget, UnauthenticatedCall};

/// Backoff after `accept` fails, which usually means that the process has run out of file descriptors. The delay is
/// long enough for some descriptors to be freed, and too short for clients to notice.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Interval and timeout of HTTP/2 pings. A dead client is detected within twice this time.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection whose client certificate was rejected is closed gracefully after this time. The client must reconnect to
/// present a renewed certificate, or to try again after a clock has been corrected.
const REJECTED_CONNECTION_LIFETIME: Duration = Duration::from_secs(3);
/// The HTTP/2 stream window, as in kube-apiserver. This is the maximum amount of data that is buffered for a request
/// whose handler is not reading the body.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The largest window that HTTP/2 allows (RFC 9113 §6.9.1).
const MAX_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Maximum number of bytes of an oversized request body that are read and discarded. The server drains the body because
/// a client that is still sending when its stream is reset may see the reset instead of the 413 response. Draining more
/// than five times the body size limit is not worthwhile.
const MAX_DISCARD_BYTES: usize = 8 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A source of incoming connections: a TCP listener, or the simulator's listener.
pub trait Listener: Send + 'static {
    type Io: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Io, SocketAddr)>> + Send;
}

impl Listener for tokio::net::TcpListener {
    type Io = tokio::net::TcpStream;

    async fn accept(&mut self) -> io::Result<(Self::Io, SocketAddr)> {
        let (stream, peer) = tokio::net::TcpListener::accept(self).await?;
        // Disable Nagle's algorithm so that small responses and watch events are not delayed.
        stream.set_nodelay(true)?;
        Ok((stream, peer))
    }
}

/// Serves until `shutdown` is cancelled, then lets in-flight requests finish within the drain timeout. `tls` should
/// offer ALPN `h2` and `http/1.1`, and request but not require client certificates.
pub async fn serve<L: Listener>(
    mut listener: L,
    tls: Arc<rustls::ServerConfig>,
    port: impl Into<Port>,
    shutdown: CancellationToken,
) {
    let acceptor = TlsAcceptor::from(tls);
    let port: Port = port.into();
    let api = port.api.clone();
    let slots = Arc::new(Semaphore::new(api.handler.limits.max_connections));
    let mut connections = JoinSet::new();
    loop {
        // At the connection limit, new connections wait in the listen backlog.
        let slot = tokio::select! {
            () = shutdown.cancelled() => break,
            slot = slots.clone().acquire_owned() => slot,
        };
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        let (io, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let port = Port {
            peer: Some(Peer(peer.ip())),
            ..port.clone()
        };
        let connection = connection(Box::new(io), acceptor.clone(), port, shutdown.clone());
        connections.spawn(async move {
            let _slot = slot;
            if let Err(error) = connection.await {
                tracing::debug!(%peer, %error, "connection closed with an error");
            }
        });
        // Reap finished connections on each accept, so that the set does not grow.
        while connections.try_join_next().is_some() {}
    }

    drop(listener);
    api.handler.registry.closing.cancel();
    let drained = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(api.handler.limits.drain_timeout, drained)
        .await
        .is_err()
    {
        connections.shutdown().await;
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// Serves one connection. This function is neither generic nor `async`, so that the TLS and HTTP code is compiled once,
/// in this crate, instead of in calling crates that are built with less optimization.
fn connection(
    io: Box<dyn Io>,
    acceptor: TlsAcceptor,
    port: Port,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), BoxError>> {
    Box::pin(serve_tls(io, acceptor, port, shutdown))
}

async fn serve_tls(
    io: Box<dyn Io>,
    acceptor: TlsAcceptor,
    port: Port,
    shutdown: CancellationToken,
) -> Result<(), BoxError> {
    let _gauge = port.api.handler.metrics.connection();
    let limit = port.api.handler.limits.header_timeout;
    // Without the boxes, the future of each connection would have room for several copies of the TLS state.
    let handshake = Box::pin(tokio::time::timeout(limit, acceptor.accept(io)));
    let stream = Box::new(handshake.await??);
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates();
    let verified = chain
        .zip(port.api.client_verifier.as_ref())
        .map(|(chain, verifier)| VerifiedChain::new(verifier.trust(), chain))
        .transpose()
        .inspect_err(|error| tracing::debug!(%error, "ignoring an untrusted client certificate"));
    let is_rejected = verified.is_err();
    let trusted_chain = chain.filter(|_| !is_rejected);
    if let Some(remaining) =
        trusted_chain.and_then(|chain| authenticate::seconds_until_expiry(chain.first()?))
    {
        let metrics = &port.api.handler.metrics.requests;
        metrics
            .client_certificates
            .observe(&Default::default(), remaining as f64);
    }

    let identity = trusted_chain
        .and_then(|chain| chain.first())
        .map(|certificate| authenticate::from_certificate(certificate));
    let identity = identity.transpose()?;
    let http2 = session.alpn_protocol() == Some(b"h2");

    // Only an authenticated HTTP/2 client may open a connection and leave it idle. Every other client must send its
    // first request within the header timeout. This is enforced separately from hyper's header timeout, which starts
    // only after the first byte.
    let allow_idle = http2 && identity.is_some();
    let close = match is_rejected {
        true => shutdown.child_token(),
        false => shutdown,
    };
    let _closer = is_rejected.then(|| cancel_after(REJECTED_CONNECTION_LIFETIME, close.clone()));
    let stream = GuardedStream::new(stream, verified.ok().flatten());
    let port = Port {
        guard: stream.guard(),
        ..port
    };
    port.serve_connection(stream, identity, allow_idle, close)
        .await
}

fn cancel_after(delay: Duration, token: CancellationToken) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::time::sleep(delay).await;
        token.cancel();
    }))
}

/// The REST API, gRPC services and dashboard that are served on the API port. They can be served over any kind of
/// connection.
#[derive(Clone)]
pub struct Port {
    api: Arc<Api>,
    services: GrpcServices,
    /// The client's address, if known.
    peer: Option<Peer>,
    /// Ends the connection together with its credential.
    guard: Guard,
    dashboard: Option<Arc<dashboard::Dashboard>>,
}

impl From<Arc<Api>> for Port {
    fn from(api: Arc<Api>) -> Port {
        Port::new(api)
    }
}

impl Port {
    pub fn new(api: Arc<Api>) -> Port {
        let services = grpc::services(&api.handler, api.extra_grpc.clone());
        Port {
            api,
            services,
            peer: None,
            guard: Guard::default(),
            dashboard: None,
        }
    }

    /// Serves one connection until it closes or `shutdown` is cancelled. `identity` is the identity from the client
    /// certificate. Unless `allow_idle` is set, the first request must arrive within the header timeout.
    ///
    /// # Errors
    /// Returns the reason if the connection ended abnormally.
    pub async fn serve_connection<Io: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        self,
        stream: Io,
        identity: Option<Identity>,
        allow_idle: bool,
        shutdown: CancellationToken,
    ) -> Result<(), BoxError> {
        let Port {
            api,
            services,
            peer,
            guard,
            dashboard: pages,
        } = self;
        let limits = &api.handler.limits;
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.header_timeout)
            .max_buf_size(limits.max_header_bytes);

        // Unread data consumes the connection window. Make the connection window large enough to cover all stream
        // windows, so that stalled requests cannot block other requests on the connection.
        let connection_window = STREAM_WINDOW_BYTES
            .saturating_mul(limits.max_concurrent_streams)
            .clamp(STREAM_WINDOW_BYTES, MAX_WINDOW_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            // gRPC needs no `Date`, whose past values would fill the header table of each node's connection.
            .auto_date_header(false)
            .max_concurrent_streams(limits.max_concurrent_streams)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(connection_window)
            .max_header_list_size(u32::try_from(limits.max_header_bytes).unwrap_or(u32::MAX))
            .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
            .keep_alive_timeout(KEEP_ALIVE_INTERVAL);

        let first_request = CancellationToken::new();
        let replica = api.handler.registry.store.replica().clone();
        let failover = Failover::new(move || replica.has_lost_quorum());
        let close = failover.close.clone();
        let stalled = CancellationToken::new();
        // A WebSocket continues in this task, so that it counts towards the connection limit and ends at shutdown.
        let websocket = Arc::new(Mutex::new(None));
        let service = {
            let api = api.clone();
            let guard = guard.clone();
            let websocket = websocket.clone();
            let first_request = first_request.clone();
            let stalled = CloseConnection(stalled.clone());
            let budget = Arc::new(RequestBudget::default());
            hyper::service::service_fn(move |mut request: Request<Incoming>| {
                first_request.cancel();
                if let Some(peer) = peer {
                    request.extensions_mut().insert(peer);
                }
                if request.version() < Version::HTTP_2 {
                    request.extensions_mut().insert(stalled.clone());
                }
                let api = api.clone();
                let services = services.clone();
                let identity = identity.clone();
                let failover = failover.clone();
                let xds = Failover::is_passive_xds(&request);
                let budget = budget.clone();
                let close_policy = match &identity {
                    Some(_) => ClosePolicy::Never,
                    None if is_grpc(&request) => ClosePolicy::BudgetedIfUnauthenticated,
                    None => ClosePolicy::of(&request, pages.as_deref()),
                };
                let upgrade = Handshake::of(&request)
                    .map(|handshake| Box::new((handshake, websocket.clone())));
                let handling = handle_request(
                    api.clone(),
                    services,
                    pages.clone(),
                    identity,
                    guard.clone(),
                    request,
                );
                async move {
                    let mut response = api.handler.registry.store.offloader().run(handling).await;
                    if let Some((handshake, websocket)) = upgrade.map(|boxed| *boxed) {
                        let session;
                        (response, session) = handshake.complete(response);
                        *lock(&websocket) = session;
                    }
                    if close_policy.closes_after(&response, &budget) {
                        failover.close.cancel();
                    }
                    Ok::<_, !>(failover.apply(xds, response))
                }
            })
        };

        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let idle_timeout = async {
            let first_request =
                tokio::time::timeout(limits.header_timeout, first_request.cancelled());
            if allow_idle || first_request.await.is_ok() {
                std::future::pending::<()>().await;
            }
        };
        let early_end = async {
            tokio::select! {
                () = idle_timeout => Err("timed out waiting for the first request"),
                () = stalled.cancelled() => Err("timed out waiting for the client to read a response"),
                () = shutdown.cancelled() => Ok(()),
                () = close.cancelled() => Ok(()),
                () = guard.draining() => Ok(()),
            }
        };

        // Wrap `early_end` in a `FuturesUnordered`, so that it is polled only when its own waker fires instead of on
        // every wakeup of the connection.
        let mut early_end = FuturesUnordered::from_iter([early_end]);
        tokio::select! {
            result = connection.as_mut() => result?,
            Some(end) = early_end.next() => {
                end?;
                connection.as_mut().graceful_shutdown();
                return connection.await;
            }
        }

        let session = lock(&websocket).take();
        if let Some(session) = session {
            session.run(Box::pin(early_end.next().map(drop))).await;
        }
        Ok(())
    }
}

/// Handles one request. Boxed so that it is compiled once instead of for each connection type.
fn handle_request(
    api: Arc<Api>,
    services: GrpcServices,
    pages: Option<Arc<dashboard::Dashboard>>,
    identity: Option<Identity>,
    guard: Guard,
    request: Request<Incoming>,
) -> BoxFuture<'static, Response<Body>> {
    match is_grpc(&request) {
        true => Box::pin(async move {
            let session = TokenSession::of(&api.handler.authenticator, request.headers());
            let session = session.filter(|_| identity.is_none());
            let response = handle_grpc(&api, &services, identity, request).await;
            token_guard::apply(response, session, &guard, Ending::GrpcStatus)
        }),
        false => Box::pin(async move {
            with_date(handle_rest(&api, pages.as_deref(), identity, &guard, request).await)
        }),
    }
}

/// Adds a `Date` header, unless the response is a proxied one that has its own.
fn with_date(mut response: Response<Body>) -> Response<Body> {
    let date = DateTimePrinter::new().timestamp_to_rfc9110_string(&clock::now());
    if let Some(date) = date.ok().and_then(|date| date.try_into().ok()) {
        response.headers_mut().entry(header::DATE).or_insert(date);
    }
    response
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

async fn handle_rest(
    api: &Arc<Api>,
    pages: Option<&dashboard::Dashboard>,
    identity: Option<Identity>,
    guard: &Guard,
    request: Request<Incoming>,
) -> Response<Body> {
    let (parts, mut body) = request.into_parts();
    let limit = api.handler.limits.max_object_bytes;
    // An upgrade request has no body. Any further bytes belong to the new protocol.
    let bytes = if parts.headers.contains_key(header::UPGRADE) {
        Bytes::new()
    } else {
        let read = Limited::new(&mut body, limit).collect();
        match tokio::time::timeout(api.handler.limits.request_timeout, read).await {
            Ok(Ok(collected)) => collected.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                // Read and discard the rest of the oversized request body. Respond with 413 even if that times out.
                let _ = tokio::time::timeout(DISCARD_TIMEOUT, discard_body(body)).await;
                return respond::failure(&errors::too_large(limit));
            }
            Ok(Err(error)) => {
                let status = trireme_model::status::Status::bad_request(format!(
                    "failed to read the request body: {error}"
                ));
                return respond::failure(&status);
            }
            Err(_) => {
                let status =
                    trireme_model::status::Status::timeout("timed out reading the request body", 0);
                return respond::failure(&status);
            }
        }
    };

    let request = Request::from_parts(parts, bytes);
    let result = dashboard::handle_http(api, pages, identity, guard, request).await;
    result.unwrap_or_else(|status| respond::failure(&status))
}

async fn discard_body(body: Incoming) {
    let mut rest = Limited::new(body, MAX_DISCARD_BYTES);
    while let Some(Ok(_)) = rest.frame().await {}
}

async fn handle_grpc(
    api: &Arc<Api>,
    services: &GrpcServices,
    identity: Option<Identity>,
    mut request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path();
    let allows_anonymous = path.starts_with("/grpc.health.v1.Health/")
        || path == "/trireme.v1.Members/Watch"
        || api.open_grpc_methods.iter().any(|method| method == path);
    let impersonator =
        audit::impersonator(&api.handler.auditor, &identity, path, request.headers()).await;
    let identity = match authenticate::authenticate_request(
        &api.handler.authenticator,
        identity,
        request.uri().path(),
        request.headers(),
    )
    .await
    {
        Ok(identity) if identity.is_anonymous() && !allows_anonymous => {
            Err(trireme_model::status::Status::unauthorized())
        }
        other => other,
    };
    let is_unauthenticated = match &identity {
        Ok(identity) => identity.is_anonymous(),
        Err(status) => status.code == 401,
    };

    let mut response = match identity {
        Ok(identity) => {
            let entry = audit::begin_cluster_call(
                &api.handler.auditor,
                impersonator.as_ref(),
                &identity,
                &mut request,
            );
            request.extensions_mut().insert(identity);
            // `Permission::require` needs the `Api` to authorize the call. The `Api` is passed in the request
            // extensions because the gRPC services are built before it exists.
            request.extensions_mut().insert(api.clone());
            if let Some(impersonator) = impersonator {
                request.extensions_mut().insert(Impersonator(impersonator));
            }
            let request = request.map(tonic::body::Body::new);
            let dispatching = services.dispatch(request);
            match entry {
                Some(mut entry) => {
                    let (response, annotations) = audit::collect_annotations(dispatching).await;
                    entry.annotate(annotations);
                    entry.complete(audit::grpc_http_code(&response), None);
                    response
                }
                None => dispatching.await,
            }
        }
        Err(status) => grpc::status(&status).into_http(),
    };
    if is_unauthenticated {
        response.extensions_mut().insert(UnauthenticatedCall);
    }
    response.map(|body: tonic::body::Body| {
        body.map_err(|status| Box::new(status) as BoxError)
            .boxed_unsync()
    })
}
