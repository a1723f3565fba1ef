//! Serves HTTP/1.1 and HTTP/2 on a connection.
//!
//! HTTP/2 uses the same implementation as the mesh proxy. It needs no task per request, and unlike hyper it can accept the
//! invalid `:authority` that etcd's Go client 3.5.0 sends.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use http::uri::PathAndQuery;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use trireme_http_codec::h1::{BodyError, Transport};
use trireme_http_codec::{Body, Drain, h2};

use crate::call::Identity;
use crate::router;
use crate::server::Server;

/// kube-apiserver opens one stream per watch on a shared connection.
const MAX_STREAMS: u32 = 4096;
/// Pings detect a client that has vanished, which releases its watches and its position in the queue of a lock.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Longer than the 90 s for which clients keep an idle HTTP/1.1 connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

const HEADER_LIMITS: h2::Limits = h2::Limits {
    bytes: 16 << 10,
    headers: 100,
    checks_authority: false,
};

impl Server {
    /// Serves an HTTP/2 connection until it closes.
    ///
    /// `identity` comes from the client's certificate. A client without one can only use `/version` and the health checks.
    pub fn serve_http2(
        self: Arc<Self>,
        stream: trireme_http_codec::Stream,
        identity: Option<Identity>,
    ) -> LocalBoxFuture<'static, ()> {
        let config = http2_config();
        Box::pin(async move {
            // The box avoids several copies of the large future.
            let handler = |head: h2::Request, body, _| {
                Box::pin(router::respond(
                    &self,
                    identity.as_ref(),
                    head.method,
                    head.path,
                    head.headers,
                    body,
                ))
            };
            let transport = Transport::new(stream, Default::default());
            if let Err(error) = h2::server::serve(transport, config, handler).await {
                tracing::debug!(%error, "an etcd client's connection failed");
            }
        })
    }

    /// Serves an HTTP/1.1 connection until it closes. `identity` has the same meaning as for [`Server::serve_http2`].
    pub fn serve_http1(
        self: Arc<Self>,
        stream: trireme_http_codec::Stream,
        identity: Option<Identity>,
    ) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            let service = service_fn(|request| respond_http1(&self, identity.as_ref(), request));
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "an etcd client's connection failed");
            }
        })
    }
}

fn http2_config() -> h2::server::ServerConfig {
    h2::server::ServerConfig {
        options: h2::Options {
            max_streams: MAX_STREAMS,
            stream_window: h2::STREAM_WINDOW_BYTES,
            connection_window: h2::CONNECTION_WINDOW_BYTES,
            connect_protocol: false,
            limits: HEADER_LIMITS,
        },
        idle_timeout: None,
        keepalive_interval: Some(KEEP_ALIVE_INTERVAL),
        keepalive_timeout: KEEP_ALIVE_INTERVAL,
        drain: Drain::new(),
        resetting: Default::default(),
    }
}

/// Converts a request from hyper's types, and its response back to them.
async fn respond_http1(
    server: &Arc<Server>,
    identity: Option<&Identity>,
    request: http::Request<Incoming>,
) -> Result<http::Response<Body>, !> {
    let (head, body) = request.into_parts();
    let target = head.uri.into_parts().path_and_query;
    let target = target.unwrap_or(PathAndQuery::from_static("/"));
    let headers = (&head.headers).into();
    let body = Body::Boxed(Box::pin(body.map_err(|_| BodyError::Cancelled)));

    let response = router::respond(server, identity, head.method, target, headers, body).await;

    let mut converted = http::Response::new(response.body);
    *converted.status_mut() = response.status;
    *converted.headers_mut() = response.headers.into();
    Ok(converted)
}
