//! Test upstream servers for HTTP/2 and TLS, including a mock global rate limit service.
//!
//! The servers support the same `x-plan` actions as the plaintext HTTP/1.1 upstreams in the parent module, except for
//! actions that need control over individual bytes. Here, `reset` resets the stream, and `trailer:NAME=VALUE` adds a
//! trailer.
//!
//! The mock rate limit service reports a request as over the limit if one of its descriptors has the entry `limit` with
//! the value `over`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use trireme_proxy_xds::pb::envoy::config::core::v3::HeaderValue as Header;
use trireme_proxy_xds::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use trireme_proxy_xds::pb::envoy::service::ratelimit::v3::{RateLimitRequest, RateLimitResponse};

use super::{MAX_HANG_DURATION, Upstreams, services};
use crate::tls;

const RATE_LIMIT: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
/// Size of the prefix of a gRPC message: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

pub type BoxedResponse = Response<BoxBody<Bytes, !>>;

/// Terminates TLS and serves the connection. Its SNI, ALPN and client certificate are recorded with each request.
pub async fn serve_tls(upstreams: &Upstreams, stream: TcpStream, host: usize) -> Result<()> {
    let stream = tls::acceptor(&["h2", "http/1.1"])?.accept(stream).await?;
    let (_, session) = stream.get_ref();
    let chosen = session.alpn_protocol().map(String::from_utf8_lossy);
    let client = session.peer_certificates().and_then(<[_]>::first);
    let client = client.map(|certificate| STANDARD.encode(certificate));
    let observed = json!({ "sni": session.server_name(), "alpn": chosen, "client": client });
    let http2 = session.alpn_protocol() == Some(b"h2");
    serve(upstreams, stream, host, Some(observed), http2).await
}

pub async fn serve<Io>(
    upstreams: &Upstreams,
    stream: Io,
    host: usize,
    tls: Option<Value>,
    http2: bool,
) -> Result<()>
where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let upstreams = upstreams.clone();
    let service = hyper::service::service_fn(move |request| {
        let upstreams = upstreams.clone();
        let tls = tls.clone();
        async move { handle(&upstreams, request, host, tls).await }
    });
    let stream = TokioIo::new(stream);
    if http2 {
        hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(stream, service)
            .await?;
    } else {
        hyper::server::conn::http1::Builder::new()
            .serve_connection(stream, service)
            .await?;
    }
    Ok(())
}

async fn handle(
    upstreams: &Upstreams,
    request: Request<Incoming>,
    host: usize,
    tls: Option<Value>,
) -> Result<BoxedResponse> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await?;
    let trailers = body.trailers().map(header_map);
    let body = body.to_bytes();
    let message = body.get(PREFIX_BYTES..).unwrap_or_default();
    match parts.uri.path() {
        RATE_LIMIT => return rate_limit(upstreams, message, host),
        services::CHECK_PATH => return services::authorize(upstreams, message, host).await,
        services::GRPC_EXPORT_PATH => return services::collect(upstreams, message, host),
        services::HTTP_EXPORT_PATH => return services::collect(upstreams, &body, host),
        _ => {}
    }

    let text = |name: &str| {
        let value = parts.headers.get(name);
        value
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let mut observed = json!({
        "line": format!("{} {} {:?}", parts.method, parts.uri.path_and_query().map_or("", |it| it.as_str()), parts.version),
        "headers": header_map(&parts.headers),
        "body": String::from_utf8_lossy(&body),
    });
    if parts.version == http::Version::HTTP_2 {
        observed["authority"] = json!(parts.uri.authority().map(ToString::to_string));
        observed["scheme"] = json!(parts.uri.scheme_str());
    }

    if let Some(trailers) = trailers {
        observed["trailers"] = json!(trailers);
    }
    if let Some(tls) = tls {
        observed["tls"] = tls;
    }
    let action = upstreams.plan(text("x-key"), text("x-plan"), host, observed);
    scripted(&action, host, parts.method == http::Method::HEAD).await
}

fn header_map(headers: &HeaderMap) -> BTreeMap<String, Vec<String>> {
    let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
        all.entry(name.to_string()).or_default().push(value);
    }
    all
}

async fn scripted(action: &str, host: usize, head_only: bool) -> Result<BoxedResponse> {
    let mut parts = action.split('+');
    let kind = parts.next().unwrap_or("200");
    let mut response = Response::builder().header("x-host", host);
    let mut trailers = HeaderMap::new();
    for part in parts {
        let (name, value) = part
            .split_once(':')
            .context("an action modifier must be NAME:VALUE")?;
        match name {
            "after" => tokio::time::sleep(Duration::from_millis(value.parse()?)).await,
            "trailer" => {
                let (name, value) = value.split_once('=').context("NAME=VALUE")?;
                let name: HeaderName = name.parse()?;
                trailers.insert(name, value.parse::<HeaderValue>()?);
            }
            _ => response = response.header(name, value),
        }
    }

    match kind {
        "reset" => bail!("reset as planned"),
        "grpc" => return grpc(&format!("host {host}"), 0),
        "hang" => tokio::time::sleep(MAX_HANG_DURATION).await,
        _ => {}
    }

    let status: u16 = kind.parse().unwrap_or(200);
    let body = match status {
        204 | 304 => Bytes::new(),
        _ => format!("host {host}\n").into(),
    };
    let body = if head_only {
        response = response.header("content-length", body.len());
        Full::default()
    } else {
        Full::new(body)
    };

    let body = match trailers.is_empty() {
        true => body.boxed(),
        false => body
            .with_trailers(async move { Some(Ok(trailers)) })
            .boxed(),
    };
    Ok(response.status(status).body(body)?)
}

/// Handles a `ShouldRateLimit` call as a mock rate limit service. The descriptors in the call determine whether the
/// response is over the limit. The descriptors are also recorded for the test, under the value of their entry named
/// `key`.
fn rate_limit(upstreams: &Upstreams, message: &[u8], host: usize) -> Result<BoxedResponse> {
    let query = RateLimitRequest::decode(message)?;
    let entries = || query.descriptors.iter().flat_map(|one| &one.entries);
    let value = |key: &str| {
        entries()
            .find(|entry| entry.key == key)
            .map(|entry| entry.value.as_str())
    };
    let key = value("key").unwrap_or_default();
    let descriptors: Vec<Vec<String>> = query
        .descriptors
        .iter()
        .map(|one| {
            let entries = one.entries.iter().filter(|entry| entry.key != "key");
            entries
                .map(|entry| format!("{}={}", entry.key, entry.value))
                .collect()
        })
        .collect();

    let observed =
        json!({ "domain": query.domain, "descriptors": descriptors, "hits": query.hits_addend });
    upstreams.plan(key, "", host, observed);
    let limit = value("limit").unwrap_or_default();
    if limit == "broken" {
        let response = Response::builder()
            .header("content-type", "application/grpc")
            .header("grpc-status", "13");
        return Ok(response.body(Full::new(Bytes::new()).boxed())?);
    }

    let header = |name: &str, value: &str| Header {
        key: name.to_owned(),
        value: value.to_owned(),
        ..Header::default()
    };
    let over = limit == "over";
    let reply = RateLimitResponse {
        overall_code: if over { Code::OverLimit } else { Code::Ok }.into(),
        response_headers_to_add: vec![header("x-limit", if over { "over" } else { "within" })],
        request_headers_to_add: vec![header("x-asked", "yes")],
        raw_body: if over && value("body").is_some() {
            b"too much of it\n".to_vec()
        } else {
            Vec::new()
        },
        ..RateLimitResponse::default()
    };
    grpc(&reply, 0)
}

/// Builds a gRPC response with one message and a status trailer.
pub fn grpc(reply: &impl prost::Message, status: u16) -> Result<BoxedResponse> {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(reply.encoded_len())?);
    reply.encode(&mut bytes)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", status.into());
    let body = Full::new(bytes.freeze()).with_trailers(async move { Some(Ok(trailers)) });
    let response = Response::builder().header("content-type", "application/grpc");
    Ok(response.body(body.boxed())?)
}
