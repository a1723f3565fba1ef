//! The server side of peer connections: TCP, mTLS and HTTP/2.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trireme_identity::{Guard, GuardedStream, TrustStore, VerifiedChain};

use crate::transport::dial::{PeerStream, buffered};

/// Interval and timeout of the keep-alive pings, which detect a peer that lost power without closing the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for a new connection to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after `accept` fails, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A service for the Raft port: either a replica's [`RaftService`](crate::RaftService) or a damaged
/// server's [`RejectionService`](crate::repair::RejectionService).
pub trait PeerService:
    tower_service::Service<
        http::Request<hyper::body::Incoming>,
        Response = http::Response<tonic::body::Body>,
        Error = !,
        Future: Send + 'static,
    > + Clone
    + Send
    + 'static
{
}

/// The mTLS settings of a Raft port.
#[derive(Clone)]
pub struct PeerTls {
    /// Must request a certificate from the peer.
    pub config: Arc<rustls::ServerConfig>,
    /// A connection stays open for as long as this store accepts the peer's certificate.
    pub trust: Arc<TrustStore>,
}

/// Serves one connection from a peer until it ends or `stop` is cancelled.
pub async fn serve_connection<S: PeerStream>(
    service: impl PeerService,
    stream: S,
    stop: CancellationToken,
) {
    serve_guarded(service, stream, Guard::default(), stop).await
}

async fn serve_guarded<S: PeerStream>(
    service: impl PeerService,
    stream: S,
    guard: Guard,
    stop: CancellationToken,
) {
    let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .initial_stream_window_size(4 << 20)
        // Make the connection window as large as the sum of the windows of all 200 streams that hyper allows. Append
        // and snapshot streams that are waiting for the disk then cannot exhaust the connection window and block
        // heartbeats and votes.
        .initial_connection_window_size(200 * (4 << 20))
        // Use large HTTP/2 frames, because each frame needs a separate write to the connection.
        .max_frame_size(128 << 10)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
    let serving = async {
        tokio::pin!(connection);
        tokio::select! {
            biased;
            result = connection.as_mut() => return result,
            () = guard.draining() => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    };
    tokio::select! {
        () = stop.cancelled() => {}
        result = serving => {
            if let Err(error) = result {
                tracing::debug!(%error, "connection from a peer closed");
            }
        }
    }
}

/// Performs the TLS handshake, in which the peer must present a certificate.
async fn accept_tls(
    tls: &PeerTls,
    stream: tokio::net::TcpStream,
) -> io::Result<GuardedStream<impl PeerStream + use<>>> {
    let handshake = tokio_rustls::TlsAcceptor::from(tls.config.clone()).accept(buffered(stream));
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = VerifiedChain::new(&tls.trust, chain).map_err(io::Error::other)?;
    Ok(GuardedStream::new(stream, Some(certificate)))
}

/// Accepts peer connections on a TCP listener until `stop` is cancelled. Uses mTLS if a TLS configuration is given.
pub fn serve_listener(
    service: impl PeerService,
    listener: tokio::net::TcpListener,
    tls: Option<PeerTls>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let connections = TaskTracker::new();
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a peer connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "failed to set TCP_NODELAY on a peer connection");
                continue;
            }
            let service = service.clone();
            let tls = tls.clone();
            let stop = stop.clone();
            connections.spawn(async move {
                let Some(tls) = tls else {
                    return serve_connection(service, stream, stop).await;
                };
                match accept_tls(&tls, stream).await {
                    Ok(stream) => {
                        let guard = stream.guard();
                        serve_guarded(service, stream, guard, stop).await;
                    }
                    Err(error) => tracing::debug!(%error, "TLS handshake with a peer failed"),
                }
            });
        }
        connections.close();
        connections.wait().await;
    })
}
