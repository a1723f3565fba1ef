//! An HTTP client for the parity tests that use HTTP/2, or HTTP/1.1 over TLS. It is built on hyper, because these tests
//! do not need control over the exact bytes that are sent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{RESPONSE_TIMEOUT, Request, Response};

/// An HTTP/2 connection that supports concurrent requests.
#[derive(Clone)]
pub struct Connection(http2::SendRequest<Full<Bytes>>);

impl Connection {
    /// Opens a plaintext HTTP/2 connection with prior knowledge, that is, without an upgrade from HTTP/1.1.
    pub async fn open(to: SocketAddr) -> Result<Connection> {
        Connection::over(TcpStream::connect(to).await?).await
    }

    pub async fn over<Io>(io: Io) -> Result<Connection>
    where
        Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(io));
        let (sender, connection) = handshake.await?;
        tokio::spawn(connection);
        Ok(Connection(sender))
    }

    /// Sends a request. A reset stream yields status 0, like a connection that closes without a response.
    pub async fn send(&self, request: &Request) -> Result<Response> {
        let begin = Instant::now();
        let sent = self
            .0
            .clone()
            .send_request(to_hyper_request(request, true)?);
        exchange(sent, begin).await
    }
}

/// Sends one HTTP/1.1 request over any stream.
pub async fn send_http1<Io>(io: Io, request: &Request) -> Result<Response>
where
    Io: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let begin = Instant::now();
    let (mut sender, connection) = http1::handshake(TokioIo::new(io)).await?;
    tokio::spawn(connection);
    exchange(
        sender.send_request(to_hyper_request(request, false)?),
        begin,
    )
    .await
}

fn to_hyper_request(request: &Request, http2: bool) -> Result<http::Request<Full<Bytes>>> {
    let header_value = |name: &str| {
        let mut matching_headers = request.headers.iter().filter(|(key, _)| key == name);
        matching_headers.next().map(|(_, value)| value.as_str())
    };
    let host = header_value("host").context("the request has no host header")?;
    let target = match http2 {
        true => format!("http://{host}{}", request.target),
        false => request.target.clone(),
    };
    let mut built = http::Request::builder()
        .method(request.method.as_str())
        .uri(target);
    for (name, value) in &request.headers {
        // HTTP/2 sends the host as `:authority`.
        if !(http2 && name == "host") {
            built = built.header(name, value);
        }
    }
    Ok(built.body(Full::new(Bytes::from(request.body.clone())))?)
}

async fn exchange(
    sent: impl Future<Output = hyper::Result<http::Response<hyper::body::Incoming>>>,
    begin: Instant,
) -> Result<Response> {
    let mut response = Response {
        status: 0,
        headers: Vec::new(),
        body: String::new(),
        complete: false,
        duration: Duration::ZERO,
    };
    let received = async {
        let Ok(reply) = sent.await else { return };
        response.status = reply.status().as_u16();
        let listed = |headers: &http::HeaderMap, before: &str| -> Vec<(String, String)> {
            let pairs = headers.iter().map(|(name, value)| {
                let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
                (format!("{before}{name}"), value)
            });
            pairs.collect()
        };
        response.headers = listed(reply.headers(), "");
        if let Ok(body) = reply.into_body().collect().await {
            if let Some(trailers) = body.trailers() {
                response.headers.extend(listed(trailers, "trailer "));
            }
            response.body = String::from_utf8_lossy(&body.to_bytes()).into_owned();
            response.complete = true;
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, received)
        .await
        .context("timed out waiting for the response")?;
    response.duration = begin.elapsed();
    Ok(response)
}
