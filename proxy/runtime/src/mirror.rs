//! Request mirroring: sends fire-and-forget copies of requests.

use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body::Body as _;
use trireme_http_codec::Body;
use trireme_proxy_core::config::{HttpProtocol, Priority};
use trireme_proxy_core::exchange::{MirrorRequest, Protocol};
use trireme_proxy_core::outlier_detection::Outcome;

use crate::attempt::{Attempt, Failure, Progress};
use crate::http::HttpConnection;

/// The timeout of a mirrored request if no timeout is configured. The value is Envoy's default route timeout.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Sends a mirrored request. Like any request, it counts towards the cluster's circuit breakers and outlier detection.
pub fn send(http: &Rc<HttpConnection>, mirrored: MirrorRequest, body: Bytes) {
    let timeout = mirrored.timeout.unwrap_or(TIMEOUT);
    let http = http.clone();
    tokio::task::spawn_local(async move {
        let _ = tokio::time::timeout(timeout, send_and_discard(&http, mirrored, body)).await;
    });
}

async fn send_and_discard(http: &Rc<HttpConnection>, mirrored: MirrorRequest, body: Bytes) {
    let protocol = match mirrored.cluster.config.http.protocol {
        HttpProtocol::Http1 => Some(false),
        HttpProtocol::Http2 => Some(true),
        HttpProtocol::DownstreamForGrpc if !mirrored.head.is_grpc() => Some(false),
        HttpProtocol::Downstream | HttpProtocol::DownstreamForGrpc => {
            Some(http.connection.protocol == Protocol::Http2)
        }
        HttpProtocol::Alpn => None,
    };
    let authority = mirrored.head.authority().to_owned();
    let pool = http.worker.pool(
        &mirrored.cluster,
        &mirrored.host,
        Priority::Default,
        protocol,
        Some(http.downstream.addresses()),
        Some(&authority),
    );

    let Ok(pool) = pool else { return };
    let (mut attempt, mut progress) = Attempt::begin(pool, mirrored.cluster.clone());
    let mut permit = None;
    let outcome = loop {
        let next = match progress.take() {
            Some(next) => next,
            None => std::future::poll_fn(|context| attempt.poll(context)).await,
        };
        match next {
            Progress::Attached(attached) => {
                permit = Some(attached);
                attempt.send(
                    &mirrored.head,
                    http.connection.hcm.scheme,
                    None,
                    Body::text(body.clone()),
                );
            }
            Progress::Head(received) => {
                let mut received = received;
                // Read the body to its end so that the connection can be reused.
                while let Some(Ok(_)) =
                    std::future::poll_fn(|context| Pin::new(&mut received.body).poll_frame(context))
                        .await
                {}
                break Outcome::Status(received.status.as_u16());
            }
            Progress::Failed(Failure::Overflow | Failure::Client) => return,
            Progress::Failed(Failure::Reset(..)) => break Outcome::ConnectFailed,
        }
    };

    let now = http.worker.now();
    http.worker
        .with_rng(|rng| mirrored.cluster.report(&mirrored.host, outcome, now, rng));
    drop(permit);
}
