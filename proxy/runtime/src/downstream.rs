//! The properties of an accepted downstream connection, as the network and HTTP filters see them.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use trireme_http_codec::Drain;
use trireme_proxy_core::config::MetricOverride;
use trireme_proxy_core::peer_certificate::{PeerCertificate, TlsSession};

use crate::listener_table::ActiveListener;
use crate::proxy_protocol::ConnectionAddresses;

/// Properties of a downstream connection.
#[derive(Clone)]
pub struct Downstream {
    /// The listener that accepted the connection.
    pub active: Rc<ActiveListener>,
    /// The drain signal of the connection's filter chain.
    pub drain: Drain,
    /// The client's address, which a load balancer may have reported with the PROXY protocol.
    pub peer: SocketAddr,
    /// The address of the directly connected peer.
    pub direct_peer: SocketAddr,
    /// The original destination address.
    pub destination: SocketAddr,
    /// True if the proxy terminates TLS on this connection.
    pub tls: bool,
    /// The negotiated TLS parameters.
    pub tls_session: Option<TlsSession>,
    /// The client's verified certificate.
    pub certificate: Option<Arc<PeerCertificate>>,
    /// The identity in the certificate that the proxy presented.
    pub own_identity: Option<Arc<str>>,
    /// The matched filter chain's customizations of Istio's standard metrics.
    pub metrics: Arc<[MetricOverride]>,
    /// SNI sent by the client.
    pub server_name: Option<String>,
    /// The filter chain's name.
    pub chain: Arc<str>,
    /// Connection ID.
    pub id: u64,
}

impl Downstream {
    /// Returns the connection's source and original destination.
    #[must_use]
    pub fn addresses(&self) -> ConnectionAddresses {
        ConnectionAddresses {
            peer: self.peer,
            destination: self.destination,
        }
    }
}
