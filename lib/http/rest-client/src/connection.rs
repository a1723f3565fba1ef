//! Opening one connection: TCP, TLS and the HTTP handshake.
//!
//! A background task drives each connection. Its result is ignored, because a connection error is also returned to the
//! request in flight, or to the next one.

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Body;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio_rustls::TlsConnector;

use crate::error::Error;

/// Opens a TCP connection with Nagle's algorithm disabled.
pub async fn connect_tcp(address: impl ToSocketAddrs) -> Result<TcpStream, Error> {
    let stream = TcpStream::connect(address).await.map_err(Error::Connect)?;
    stream.set_nodelay(true).map_err(Error::Connect)?;
    Ok(stream)
}

/// Returns a connector with the settings of `config` that offers only HTTP/1.1 through ALPN.
pub fn http1_tls(config: &ClientConfig) -> TlsConnector {
    tls_with_protocol(config, b"http/1.1")
}

/// Returns a connector with the settings of `config` that offers only HTTP/2 through ALPN.
pub fn http2_tls(config: &ClientConfig) -> TlsConnector {
    tls_with_protocol(config, b"h2")
}

fn tls_with_protocol(config: &ClientConfig, protocol: &[u8]) -> TlsConnector {
    let mut config = config.clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    TlsConnector::from(Arc::new(config))
}

/// Starts TLS and HTTP/1.1 on `stream`. The connection can be upgraded, for example to a WebSocket. Otherwise it closes
/// once the sender and its last response are dropped.
pub async fn handshake_http1<B>(
    tls: &TlsConnector,
    name: ServerName<'static>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<http1::SendRequest<B>, Error>
where
    B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
{
    let stream = tls.connect(name, stream).await.map_err(Error::Tls)?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Starts TLS and HTTP/2 on `stream`. The connection closes once all senders and responses are dropped.
pub async fn handshake_http2<B>(
    tls: &TlsConnector,
    name: ServerName<'static>,
    stream: TcpStream,
) -> Result<http2::SendRequest<B>, Error>
where
    B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Unpin + Send + 'static,
{
    let stream = tls.connect(name, stream).await.map_err(Error::Tls)?;
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}
