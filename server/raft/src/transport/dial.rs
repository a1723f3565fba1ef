//! Dialers for connections between servers. The dialer is injected so that the simulator can supply its own network.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;

use crate::types::member::Member;

/// A connection to or from another server.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> PeerStream for T {}

/// A connection attempt in progress.
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn PeerStream>>> + Send>>;

/// Opens connections to other servers.
pub trait Dial: Send + Sync + 'static {
    /// Connects to a server's peer address. The caller runs the returned future in a separate task, with a timeout.
    fn dial(&self, id: u64, member: &Member) -> Dialing;
}

/// Adds a read buffer between the socket and the TLS layer to reduce the number of system calls. The TLS layer reads 4
/// KiB at a time, but a batch of log entries is about ten times that size.
pub(crate) fn buffered(tcp: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(64 << 10, tcp)
}

/// Dials over TCP with mTLS.
pub struct TlsDial {
    connector: tokio_rustls::TlsConnector,
    server_name: Option<ServerName<'static>>,
}

impl TlsDial {
    /// Creates a dialer that verifies the peer's certificate with `config` against `server_name`, or against the host
    /// of the peer address if `server_name` is `None`.
    pub fn new(
        config: Arc<rustls::ClientConfig>,
        server_name: Option<ServerName<'static>>,
    ) -> Self {
        TlsDial {
            connector: config.into(),
            server_name,
        }
    }
}

impl Dial for TlsDial {
    fn dial(&self, _id: u64, member: &Member) -> Dialing {
        let connector = self.connector.clone();
        let address = member.peer_address.clone();
        let server_name = self.server_name.clone();
        Box::pin(async move {
            let name = match server_name {
                Some(name) => name,
                None => host(&address)?,
            };
            let tcp = TcpStream::connect(&address).await?;
            tcp.set_nodelay(true)?;
            let stream = connector.connect(name, buffered(tcp)).await?;
            Ok(Box::new(stream) as Box<dyn PeerStream>)
        })
    }
}

fn host(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// Dials over plain TCP. Used for loopback tests and to measure the overhead of TLS.
pub struct TcpDial;

impl Dial for TcpDial {
    fn dial(&self, _id: u64, member: &Member) -> Dialing {
        let address = member.peer_address.clone();
        Box::pin(async move {
            let tcp = TcpStream::connect(&address).await?;
            tcp.set_nodelay(true)?;
            Ok(Box::new(tcp) as Box<dyn PeerStream>)
        })
    }
}

/// A dialer for a server that has no peers. Every dial fails.
pub struct NoDial;

impl Dial for NoDial {
    fn dial(&self, id: u64, _member: &Member) -> Dialing {
        Box::pin(async move {
            let message =
                format!("cannot connect to server {id}: this server has no peer dialer configured");
            Err(io::Error::new(io::ErrorKind::NotConnected, message))
        })
    }
}
