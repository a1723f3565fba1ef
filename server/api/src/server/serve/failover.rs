//! Failover for clients that do not watch `trireme.v1.Members`: kubectl, client-go, Envoy and the mesh proxies of older
//! Trireme releases.
//!
//! These clients keep using a connection for as long as it is open. A server that has lost contact with the quorum
//! therefore closes connections gracefully, so that the client reconnects through its load balancer or the `kubernetes`
//! Service.
//!
//! An isolated server cannot know whether the other servers have a quorum, so a client may have no better server to
//! use. The isolated server therefore still accepts new connections and xDS streams, and serves them from its last
//! state.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::request::respond::Body;

/// A connection is closed after a 503 response only if the connection is at least this old. Each close makes the client
/// reconnect, so the minimum age limits the rate of TLS handshakes in a cluster without quorum.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(10);
/// How often an xDS stream checks for contact with the quorum.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const XDS_SERVICE: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/";
/// Request header set by clients that fail over from an isolated server on their own.
const CLIENT_FAILOVER: &str = "trireme-client-failover";

/// The state that decides when to close one client connection after this server has lost quorum, so that the client
/// fails over to another server.
pub(super) struct Failover {
    /// Returns true if this server has lost contact with the quorum.
    has_lost_quorum: Box<dyn Fn() -> bool + Send + Sync>,
    opened: Instant,
    /// Cancelled when the connection should be closed gracefully.
    pub close: CancellationToken,
}

impl Failover {
    pub fn new(is_lost: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Failover> {
        Arc::new(Failover {
            has_lost_quorum: Box::new(is_lost),
            opened: Instant::now(),
            close: CancellationToken::new(),
        })
    }

    /// Returns true if the request opens an xDS stream and the client does not fail over on its own. The server must
    /// end such a stream when it loses quorum.
    pub fn is_passive_xds<B>(request: &Request<B>) -> bool {
        request.uri().path().starts_with(XDS_SERVICE)
            && !request.headers().contains_key(CLIENT_FAILOVER)
    }

    pub fn apply(self: Arc<Self>, passive_xds: bool, response: Response<Body>) -> Response<Body> {
        if response.status() == StatusCode::SERVICE_UNAVAILABLE
            && self.opened.elapsed() >= MIN_CONNECTION_AGE
            && (self.has_lost_quorum)()
        {
            self.close.cancel();
        }
        if passive_xds && !response.headers().contains_key("grpc-status") {
            return response.map(|body| self.end_on_isolation(body));
        }
        response
    }

    /// Completes when this server goes from having contact with the quorum to having none.
    async fn isolation(self: Arc<Self>) {
        for lost in [false, true] {
            while (self.has_lost_quorum)() != lost {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
        self.close.cancel();
    }

    /// Ends a gRPC response with `UNAVAILABLE` when this server loses contact with the quorum. Each body frame holds
    /// whole messages, so the stream can end after any frame.
    fn end_on_isolation(self: Arc<Self>, body: Body) -> Body {
        let start = Some((body, Box::pin(self.isolation())));
        let frames = futures_util::stream::unfold(start, |state| async move {
            let (mut body, mut isolation) = state?;
            tokio::select! {
                biased;
                () = &mut isolation => Some((Ok(Frame::trailers(unavailable())), None)),
                frame = body.frame() => Some((frame?, Some((body, isolation)))),
            }
        });
        StreamBody::new(frames).boxed_unsync()
    }
}

fn unavailable() -> HeaderMap {
    let message = "this server has lost contact with the quorum; connect to another server";
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("14"));
    trailers.insert("grpc-message", HeaderValue::from_static(message));
    trailers
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::time::{sleep, timeout};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn connection(lost: &Arc<AtomicBool>) -> Arc<Failover> {
        let lost = lost.clone();
        Failover::new(move || lost.load(Ordering::Relaxed))
    }

    fn response(status: StatusCode) -> Response<Body> {
        let mut response =
            Response::new(StreamBody::new(futures_util::stream::pending()).boxed_unsync());
        *response.status_mut() = status;
        response
    }

    #[tokio::test(start_paused = true)]
    async fn an_xds_stream_ends_once_when_its_server_is_isolated() {
        let lost = Arc::default();
        let first = connection(&lost);
        let mut body = first
            .clone()
            .apply(true, response(StatusCode::OK))
            .into_body();
        assert!(timeout(LONG, body.frame()).await.is_err());
        lost.store(true, Ordering::Relaxed);
        let frame = timeout(LONG, body.frame()).await.unwrap().unwrap().unwrap();
        assert_eq!(frame.into_trailers().unwrap()["grpc-status"], "14");
        assert!(body.frame().await.is_none() && first.close.is_cancelled());

        // A client that reconnects to a server that has already lost quorum has found no better server, so its new xDS
        // stream stays open.
        let mut body = connection(&lost)
            .apply(true, response(StatusCode::OK))
            .into_body();
        assert!(timeout(LONG, body.frame()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_old_connection_to_an_isolated_server_is_closed_after_a_503() {
        for (lost, age, status, closed) in [
            (true, LONG, StatusCode::SERVICE_UNAVAILABLE, true),
            (false, LONG, StatusCode::SERVICE_UNAVAILABLE, false),
            (true, Duration::ZERO, StatusCode::SERVICE_UNAVAILABLE, false),
            (true, LONG, StatusCode::OK, false),
        ] {
            let connection = connection(&Arc::new(lost.into()));
            sleep(age).await;
            connection.clone().apply(false, response(status));
            assert_eq!(
                connection.close.is_cancelled(),
                closed,
                "{lost} {age:?} {status}"
            );
        }
    }
}
