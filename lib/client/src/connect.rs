//! Connections to servers: dialing (replaceable for simulated networks), TLS and HTTP/2 settings.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls_pki_types::{InvalidDnsNameError, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

/// Timeout for dialing and the TLS handshake. It is short so that one unresponsive server does not use up a call's
/// deadline while others are available.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Idle time after which an HTTP/2 ping is sent to detect a dead peer.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The connection is closed if a ping is not acknowledged within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// HTTP/2 stream window, large enough that a page of objects does not wait for window updates. It also limits the data
/// buffered for a watch that the caller does not read.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// HTTP/2 connection window. Unread data on any stream counts against this window. A server allows 1,000 streams per
/// connection, and this window is large enough for every stream to fill its own stream window. Watches that the caller
/// does not read therefore cannot block other calls.
const CONNECTION_WINDOW_BYTES: u32 = 1024 * STREAM_WINDOW_BYTES;

/// A transport stream to a server, below TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A function that connects to `host:port`.
pub type Dialer = Arc<dyn Fn(String) -> BoxFuture<io::Result<Box<dyn Stream>>> + Send + Sync>;

/// Returns a dialer that uses TCP.
pub fn tcp_dialer() -> Dialer {
    Arc::new(|address| {
        Box::pin(async move {
            let stream = TcpStream::connect(&address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    })
}

/// A failure to connect, which implies that no request was sent.
#[derive(Debug)]
pub(crate) struct DialError(String);

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for DialError {}

/// Returns true if the error chain shows that the request was never sent.
pub(crate) fn was_not_sent(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut current = Some(error);
    while let Some(error) = current {
        if error.downcast_ref::<DialError>().is_some()
            // hyper reports a request as canceled if the connection closed before the request was written.
            || error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
        {
            return true;
        }
        current = error.source();
    }
    false
}

#[derive(Clone)]
pub(crate) struct Connector {
    dialer: Dialer,
    tls: TlsConnector,
    address: String,
}

/// Returns the host of `host:port` or `[v6]:port`.
fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Returns the name that the certificate of the server at `host:port` must have.
pub(crate) fn server_name(address: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    ServerName::try_from(host(address).to_owned())
}

impl Connector {
    async fn connect(
        self,
    ) -> Result<TokioIo<tokio_rustls::client::TlsStream<Box<dyn Stream>>>, DialError> {
        let address = &self.address;
        let failed = |cause: &str| DialError(format!("{address}: {cause}"));
        let name = server_name(address).map_err(|error| failed(&error.to_string()))?;
        let connecting = async {
            let stream = (self.dialer)(address.clone()).await?;
            self.tls.connect(name, stream).await
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(stream)) => Ok(TokioIo::new(stream)),
            Ok(Err(error)) => Err(failed(&error.to_string())),
            Err(_) => Err(failed(&format!(
                "connection timed out after {} ms",
                CONNECT_TIMEOUT.as_millis()
            ))),
        }
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<tokio_rustls::client::TlsStream<Box<dyn Stream>>>;
    type Error = DialError;
    type Future = BoxFuture<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().connect())
    }
}

/// Returns a channel to one server. It connects on first use and reconnects after a failure.
pub(crate) fn channel(
    address: &str,
    tls: Arc<rustls::ClientConfig>,
    dialer: Dialer,
) -> Result<Channel, tonic::transport::Error> {
    // Give tonic an `http://` endpoint, so that it does not add TLS; this crate's connector performs the TLS handshake.
    // The separate origin URI uses `https://`, because it sets the scheme of each request.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let origin = format!("https://{address}").parse().ok();
    let endpoint = match origin {
        Some(origin) => endpoint.origin(origin),
        None => endpoint,
    };
    let endpoint = endpoint
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    Ok(endpoint.connect_with_connector_lazy(Connector {
        dialer,
        tls: TlsConnector::from(tls),
        address: address.to_string(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_host_from_address() {
        assert_eq!(host("10.0.0.1:6443"), "10.0.0.1");
        assert_eq!(host("[fd00::1]:6443"), "fd00::1");
        assert_eq!(host("server.example:1"), "server.example");
    }
}
