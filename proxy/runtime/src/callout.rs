//! The proxy's own requests to rate limit services, authorization services and trace collectors. Each request goes
//! through the upstream cluster that is configured for the service, so that cluster's circuit breakers and connection
//! pools apply.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use http_body::Body as _;
use prost::Message;
use trireme_http_codec::Body;
use trireme_proxy_core::balance::LbContext;
use trireme_proxy_core::config::{ExternalService, HttpProtocol, Priority, Scheme};
use trireme_proxy_core::exchange::ResponseHead;
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_xds::pb::envoy::config::core::v3::HeaderValue as Header;

use crate::attempt::{Attempt, Failure, Progress};
use crate::grpc::{PREFIX_BYTES, framed};
use crate::worker::Worker;

/// Maximum size of a response body from an external service, such as an authorization service. The limit is large
/// enough for an error page that the proxy forwards to the client.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// The reason that a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("the service has no known endpoints")]
    NoHost,
    #[error("timed out waiting for the response")]
    Timeout,
    #[error("{0}")]
    Failed(String),
    #[error("the service returned status {0}")]
    Status(StatusCode),
    #[error("the service returned gRPC status {}", String::from_utf8_lossy(.0.as_bytes()))]
    Grpc(HeaderValue),
    #[error("the response has no gRPC status")]
    NoGrpcStatus,
    #[error("{0} is malformed")]
    Malformed(&'static str),
}

/// A fully buffered response.
pub struct CallResponse {
    pub head: ResponseHead,
    pub body: Vec<u8>,
    trailers: HeaderMap,
}

/// Converts a header from an Envoy protobuf message. Returns `None` if its name or value is invalid.
pub fn header(header: &Header) -> Option<(HeaderName, HeaderValue)> {
    let value = match header.raw_value.as_slice() {
        [] => header.value.as_bytes(),
        raw => raw,
    };
    Some((
        header.key.parse().ok()?,
        HeaderValue::from_bytes(value).ok()?,
    ))
}

/// Builds the head of a POST request, including the headers configured for the service.
pub fn head(
    service: &ExternalService,
    path: &str,
    info: &StreamInfo<'_>,
) -> Result<RequestHead, CallError> {
    let cluster_host = service.cluster.rsplit('|').next();
    let authority = service
        .authority
        .as_deref()
        .or(cluster_host)
        .unwrap_or_default();
    let mut head = RequestHead::get(authority, path)
        .ok_or(CallError::Malformed("the service's authority or path"))?;
    head.method = Method::POST;
    for (name, value) in &service.headers {
        let value = HeaderValue::try_from(value.render(info))
            .map_err(|_| CallError::Malformed("a configured request header"))?;
        head.headers.insert(name, value);
    }
    Ok(head)
}

/// Sends one HTTP request to an external service and returns the buffered response. The configuration of the service's
/// upstream cluster determines the HTTP version.
pub async fn http(
    worker: &Worker,
    service: &ExternalService,
    mut head: RequestHead,
    body: Bytes,
) -> Result<CallResponse, CallError> {
    head.headers.insert(CONTENT_LENGTH, body.len().into());
    let call = tokio::time::timeout(
        service.timeout,
        exchange(worker, service, head, body, false),
    );
    call.await.map_err(|_| CallError::Timeout)?
}

/// Makes a unary gRPC call. The response message is accepted only if the gRPC status is OK.
pub async fn grpc<M: Message + Default>(
    worker: &Worker,
    service: &ExternalService,
    mut head: RequestHead,
    message: &impl Message,
) -> Result<M, CallError> {
    head.headers
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    head.headers
        .insert(TE, HeaderValue::from_static("trailers"));
    let call = tokio::time::timeout(
        service.timeout,
        exchange(worker, service, head, framed(message), true),
    );
    let CallResponse {
        head,
        body,
        trailers,
    } = call.await.map_err(|_| CallError::Timeout)??;
    if head.status != StatusCode::OK {
        return Err(CallError::Status(head.status));
    }

    let status = trailers
        .get("grpc-status")
        .or(head.headers.get("grpc-status"));
    if status.is_none_or(|code| code != "0") {
        return Err(status
            .cloned()
            .map_or(CallError::NoGrpcStatus, CallError::Grpc));
    }

    let message = match body.split_first_chunk::<PREFIX_BYTES>() {
        Some(([0, length @ ..], rest)) if u32::from_be_bytes(*length) as usize == rest.len() => {
            M::decode(rest).ok()
        }
        _ => None,
    };
    message.ok_or(CallError::Malformed("the response message"))
}

async fn exchange(
    worker: &Worker,
    service: &ExternalService,
    head: RequestHead,
    body: Bytes,
    grpc: bool,
) -> Result<CallResponse, CallError> {
    let now = worker.now();
    let cluster = worker
        .live()
        .cluster(&service.cluster, now)
        .cloned()
        .ok_or(CallError::NoHost)?;
    let host = worker
        .with_rng(|rng| cluster.choose(&LbContext::default(), now, rng))
        .ok_or(CallError::NoHost)?;
    let http2 = match cluster.config.http.protocol {
        HttpProtocol::Alpn if !grpc => None,
        protocol => Some(grpc || protocol == HttpProtocol::Http2),
    };
    let pool = worker.pool(
        &cluster,
        &host,
        Priority::Default,
        http2,
        None,
        service.authority.as_deref(),
    );

    let pool = pool.map_err(|error| CallError::Failed(error.to_string()))?;
    let (mut attempt, mut progress) = Attempt::begin(pool, cluster);
    let mut permit = None;
    let mut received = loop {
        let next = match progress.take() {
            Some(next) => next,
            None => poll_fn(|context| attempt.poll(context)).await,
        };
        match next {
            Progress::Attached(attached) => {
                permit = Some(attached);
                attempt.send(&head, Scheme::MatchUpstream, None, Body::text(body.clone()));
            }
            Progress::Head(received) => break received,
            Progress::Failed(Failure::Reset(kind, detail)) => {
                return Err(CallError::Failed(format!("{} {detail}", kind.text())));
            }
            Progress::Failed(_) => {
                return Err(CallError::Failed(
                    "a circuit breaker of the service's cluster is open".into(),
                ));
            }
        }
    };

    let mut body = Vec::new();
    let mut trailers = HeaderMap::new();
    while let Some(frame) =
        poll_fn(|context| Pin::new(&mut received.body).poll_frame(context)).await
    {
        match frame
            .map_err(|error| CallError::Failed(error.to_string()))?
            .into_data()
        {
            Ok(data) => body.extend_from_slice(&data),
            Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
        }
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(CallError::Failed(format!(
                "the response is larger than {MAX_RESPONSE_BYTES} bytes"
            )));
        }
    }

    drop(permit);
    let head = ResponseHead {
        status: received.status,
        headers: received.headers,
    };
    Ok(CallResponse {
        head,
        body,
        trailers,
    })
}
