//! HTTP client for admission and conversion webhooks, addressed by URL or by Service.
//!
//! A call is limited to [`TIMEOUT`] and its response to [`MAX_RESPONSE_BYTES`]. The `ca_bundle` module verifies the
//! webhook's certificate.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::InvalidUri;
use http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use trireme_model::Value;

use super::dial::dial;
use super::error::{ConnectError, ExchangeError};
use super::{Egress, ca_bundle, node_client};
use crate::request::offload;

/// The maximum webhook timeout, as in kube-apiserver.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a webhook's response. It is enough for a list page of large objects.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The webhook port if the configuration specifies none.
const DEFAULT_PORT: u16 = 443;

/// The reason that a call to a webhook failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("url {url:?}: {error}")]
    InvalidUrl { url: String, error: InvalidUri },
    #[error("url {url:?}: must use https and have a host")]
    NotHttps { url: String },
    #[error("Post \"https://{host}{path}\": {error}")]
    Post {
        host: String,
        path: String,
        error: ExchangeError,
    },
}

/// The host or Service that serves a webhook.
#[derive(Debug, PartialEq, Eq)]
enum Location {
    Host(String),
    Service { namespace: String, name: String },
}

#[derive(Debug, PartialEq, Eq)]
struct Address {
    location: Location,
    port: u16,
    path: String,
    /// The name for which the webhook's certificate must be valid.
    name: String,
}

impl Address {
    /// Parses a webhook's `clientConfig`, which specifies either a Service or a URL.
    fn of(config: &Value) -> Result<Address, CallError> {
        let text = |value: &Value, field: &str| value[field].as_str().unwrap_or("").to_owned();
        let service = &config["service"];
        if service.is_object() {
            let namespace = text(service, "namespace");
            let name = text(service, "name");
            let port = service["port"].as_u64().map(u16::try_from);
            return Ok(Address {
                name: format!("{name}.{namespace}.svc"),
                location: Location::Service { namespace, name },
                port: port.and_then(Result::ok).unwrap_or(DEFAULT_PORT),
                path: match text(service, "path") {
                    path if path.starts_with('/') => path,
                    path => format!("/{path}"),
                },
            });
        }

        let url = text(config, "url");
        let uri: Uri = url.parse().map_err(|error| CallError::InvalidUrl {
            url: url.clone(),
            error,
        })?;
        let host = uri.host().unwrap_or("").trim_matches(['[', ']']);
        if host.is_empty() || uri.scheme_str() != Some("https") {
            return Err(CallError::NotHttps { url });
        }

        Ok(Address {
            location: Location::Host(host.to_owned()),
            port: uri.port_u16().unwrap_or(DEFAULT_PORT),
            path: uri.path().to_owned(),
            name: host.to_owned(),
        })
    }

    /// Returns `host:port` for the `Host` header and for error messages.
    fn host(&self) -> String {
        match self.name.contains(':') {
            true => format!("[{}]:{}", self.name, self.port),
            false => format!("{}:{}", self.name, self.port),
        }
    }
}

/// Posts a JSON body to the webhook that `config` (a `clientConfig`) describes, and returns the JSON response.
pub(crate) async fn call(
    egress: &Egress,
    config: &Value,
    payload: &Value,
) -> Result<Value, CallError> {
    post_with_timeout(egress, config, &Address::of(config)?, payload, TIMEOUT).await
}

/// Calls a webhook like [`call`], but with the timeout `limit`, which is also sent in the `timeout` query parameter.
pub(crate) async fn call_with_timeout(
    egress: &Egress,
    config: &Value,
    payload: &Value,
    limit: Duration,
) -> Result<Value, CallError> {
    let mut address = Address::of(config)?;
    address.path = format!("{}?timeout={}s", address.path, limit.as_secs());
    post_with_timeout(egress, config, &address, payload, limit).await
}

async fn post_with_timeout(
    egress: &Egress,
    config: &Value,
    address: &Address,
    payload: &Value,
    limit: Duration,
) -> Result<Value, CallError> {
    let pending = post(egress, config, address, payload);
    let response = tokio::time::timeout(limit, pending)
        .await
        .unwrap_or(Err(ExchangeError::DeadlineExceeded));
    response.map_err(|error| CallError::Post {
        host: address.host(),
        path: address.path.clone(),
        error,
    })
}

async fn post(
    egress: &Egress,
    config: &Value,
    address: &Address,
    payload: &Value,
) -> Result<Value, ExchangeError> {
    let bundle = config["caBundle"].as_str().unwrap_or("");
    let tls = Arc::new(ca_bundle::config(bundle)?);
    let stream = match &address.location {
        Location::Host(host) => node_client::tcp(host, address.port).await?,
        Location::Service { namespace, name } => dial(egress, namespace, name, address.port)
            .await
            .map_err(ConnectError::Service)?,
    };
    let stream = node_client::tls(&tls, &address.name, stream).await?;
    let mut sender = node_client::handshake(stream).await?;

    let mut request = Request::new(Full::new(Bytes::from(payload.to_string())));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = address.path.parse().map_err(ExchangeError::InvalidPath)?;

    let headers = request.headers_mut();
    let json = HeaderValue::from_static("application/json");
    headers.insert(header::ACCEPT, json.clone());
    headers.insert(header::CONTENT_TYPE, json);
    let host = HeaderValue::from_str(&address.host())?;
    headers.insert(header::HOST, host);

    let response = sender.send_request(request).await?;
    let code = response.status();
    let body = read_body(response).await?;
    if !code.is_success() {
        return Err(ExchangeError::Status(code));
    }

    offload::if_large(body.len()).await;
    serde_json::from_slice(&body).map_err(ExchangeError::InvalidJson)
}

/// Reads a response body. As in Go, a body that ends with the connection needs no TLS `close_notify` alert, which
/// Python's `http.server` omits. Truncation is still detected, because a truncated JSON object does not parse.
async fn read_body(response: Response<Incoming>) -> Result<Vec<u8>, ExchangeError> {
    let headers = response.headers();
    let ends_with_connection = !headers.contains_key(header::CONTENT_LENGTH)
        && !headers.contains_key(header::TRANSFER_ENCODING);

    let mut body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Err(error) if ends_with_connection && is_unexpected_eof(&*error) => break,
            Err(error) => return Err(ExchangeError::Body(error)),
        }
    }
    Ok(bytes)
}

fn is_unexpected_eof(error: &dyn Error) -> bool {
    error
        .source()
        .and_then(|cause| cause.downcast_ref::<io::Error>())
        .is_some_and(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_util::io::StreamReader;

    #[test]
    fn address_is_parsed_from_client_config() {
        let service = json!({"service": {"namespace": "a", "name": "b", "path": "convert"}});
        let address = Address::of(&service).unwrap();
        assert_eq!((address.port, address.path.as_str()), (443, "/convert"));
        assert_eq!(address.host(), "b.a.svc:443");
        let address = Address::of(&json!({"url": "https://[::1]:9443/x"})).unwrap();
        assert_eq!(address.location, Location::Host("::1".to_owned()));
        assert_eq!((address.port, address.path.as_str()), (9443, "/x"));
        assert_eq!(address.host(), "[::1]:9443");
        for wrong in [json!({}), json!({"url": "http://a/"}), json!({"url": "/x"})] {
            assert!(Address::of(&wrong).is_err(), "{wrong}");
        }
    }

    /// Reads a response from a connection that ends with the error that rustls returns for a missing `close_notify`.
    async fn read_without_close_notify(response: &str) -> Result<Vec<u8>, ExchangeError> {
        let (client, mut server) = tokio::io::duplex(1024);
        let (reader, writer) = tokio::io::split(client);
        let end: io::Result<Bytes> = Err(io::ErrorKind::UnexpectedEof.into());
        let reader = reader.chain(StreamReader::new(futures_util::stream::iter([end])));
        let stream = Box::new(tokio::io::join(reader, writer));
        let mut sender = node_client::handshake(stream).await.unwrap();

        let pending = sender.send_request(Request::default());
        server.read_u8().await.unwrap();
        server.write_all(response.as_bytes()).await.unwrap();
        server.shutdown().await.unwrap();
        read_body(pending.await.unwrap()).await
    }

    #[tokio::test]
    async fn only_a_body_without_a_length_may_end_with_the_connection() {
        let complete = "HTTP/1.0 200 OK\r\n\r\n{}";
        assert_eq!(read_without_close_notify(complete).await.unwrap(), b"{}");
        let truncated = "HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\n{}";
        assert!(read_without_close_notify(truncated).await.is_err());
    }
}
