//! Opens upstream connections: TCP, the PROXY protocol header and the TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use trireme_proxy_core::config::TcpKeepalive;
use trireme_proxy_core::planted::{self, Bug};

use super::PoolError;
use crate::net::{ConnectOptions, Net, Stream};
use crate::{peer_cert, tls};

/// Settings for opening connections to one host.
pub struct Dialer {
    /// Network implementation.
    pub net: Rc<dyn Net>,
    /// Address of the upstream host.
    pub address: SocketAddr,
    /// Source address to bind.
    pub source: Option<SocketAddr>,
    /// The TLS connector and the SNI to send to the upstream, or `None` for plaintext connections.
    pub tls: Option<(
        tokio_rustls::TlsConnector,
        rustls::pki_types::ServerName<'static>,
    )>,
    /// True if the upstream is a mesh proxy, authenticated with mTLS.
    pub is_mesh: bool,
    /// URI SAN that the server's certificate must contain. With `None`, only the TLS configuration's own checks apply.
    pub identity: Option<Arc<str>>,
    /// Connect timeout, including the TLS handshake.
    pub timeout: Duration,
    /// TCP keepalive settings.
    pub keepalive: Option<TcpKeepalive>,
    /// PROXY protocol header to send before any other data.
    pub proxy_header: Option<Vec<u8>>,
}

impl Dialer {
    /// Opens a connection. The second value is `Some(true)` if ALPN selected HTTP/2, `Some(false)` if ALPN selected
    /// HTTP/1.1, and `None` if ALPN selected no HTTP version.
    ///
    /// # Errors
    /// Fails if connecting or the TLS handshake fails or times out.
    pub async fn dial(&self) -> Result<(Stream, Option<bool>), PoolError> {
        let dialing = async {
            let options = ConnectOptions {
                source: self.source,
                keepalive: self.keepalive,
            };
            let mut stream = self.net.connect(self.address, options).await?;
            if let Some(proxy_header) = &self.proxy_header {
                stream.write_all(proxy_header).await?;
            }
            match &self.tls {
                None => Ok((stream, None)),
                Some((connector, name)) => {
                    let stream = connector.connect(name.clone(), stream).await?;
                    let session = stream.get_ref().1;
                    if let Some(identity) = &self.identity
                        && !planted::is_enabled(Bug::AnyServerIdentity)
                    {
                        peer_cert::verify_identity(session.peer_certificates(), identity)?;
                    }
                    let negotiated = session.alpn_protocol();
                    let negotiated = negotiated
                        .filter(|protocol| *protocol != tls::MESH_PROTOCOL.as_bytes())
                        .map(|protocol| protocol == b"h2");
                    Ok((Box::new(stream) as Stream, negotiated))
                }
            }
        };
        match tokio::time::timeout(self.timeout, dialing).await {
            Ok(Ok(connected)) => Ok(connected),
            Ok(Err(error)) => Err(PoolError::Connect(failure_reason(
                &error,
                self.tls.is_some(),
            ))),
            Err(_) => Err(PoolError::Timeout),
        }
    }
}

/// Formats a connect error as Envoy's transport failure reason.
fn failure_reason(error: &io::Error, tls: bool) -> String {
    let reason = match error.kind() {
        io::ErrorKind::ConnectionRefused => "Connection refused",
        io::ErrorKind::ConnectionReset => "Connection reset by peer",
        io::ErrorKind::HostUnreachable => "No route to host",
        io::ErrorKind::NetworkUnreachable => "Network is unreachable",
        _ if tls => return format!("TLS_error:|{error}"),
        _ => return format!("delayed connect error: {error}"),
    };
    format!("delayed connect error: {reason}")
}
