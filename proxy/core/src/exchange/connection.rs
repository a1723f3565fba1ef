//! The inputs that an `Exchange` (one HTTP request) needs besides the request itself: the properties of the client's
//! connection, and the current configuration and time.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use rand_core::Rng;

use crate::config::{HttpConnectionManager, LimitState};
use crate::fault::ActiveFaults;
use crate::peer_certificate::{PeerCertificate, TlsSession};
use crate::time::Nanos;
use crate::upstream::LiveConfig;

/// The HTTP version of a downstream connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.0.
    Http10,
    /// HTTP/1.1.
    Http11,
    /// HTTP/2.
    Http2,
}

impl Protocol {
    /// Returns the version as Envoy prints it in access logs.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Protocol::Http10 => "HTTP/1.0",
            Protocol::Http11 => "HTTP/1.1",
            Protocol::Http2 => "HTTP/2",
        }
    }
}

/// The properties of a downstream connection, shared by all its requests.
#[derive(Debug)]
pub struct Connection {
    /// The HTTP connection manager of the selected filter chain.
    pub hcm: Arc<HttpConnectionManager>,
    /// The client's address, which a load balancer may have reported with the PROXY protocol.
    pub remote: SocketAddr,
    /// The address of the directly connected peer.
    pub direct_remote: SocketAddr,
    /// The local address. For an intercepted connection, this is the original destination.
    pub local: SocketAddr,
    /// The destination before interception, for original destination clusters.
    pub original_destination: Option<SocketAddr>,
    /// The HTTP version.
    pub protocol: Protocol,
    /// Whether the connection uses TLS.
    pub tls: bool,
    /// The negotiated TLS parameters.
    pub tls_session: Option<TlsSession>,
    /// The verified client certificate, if the client presented one.
    pub peer_certificate: Option<Arc<PeerCertificate>>,
    /// The SNI that the client sent.
    pub server_name: Option<Arc<str>>,
    /// The filter chain's name.
    pub filter_chain: Arc<str>,
    /// The IP address of the proxy's workload. It replaces a loopback client address in `x-forwarded-for`. If it is
    /// `None`, the connection's local address is used.
    pub node_address: Option<IpAddr>,
    /// The hostname of the proxy's machine or pod.
    pub hostname: Option<Arc<str>>,
    /// A unique connection ID.
    pub id: u64,
    /// The token buckets of the local rate limits that apply to each connection separately. Each entry is keyed by the
    /// memory address of its `LocalRateLimit` configuration.
    pub limits: Mutex<Vec<(usize, LimitState)>>,
}

impl Connection {
    /// Creates a plaintext connection.
    #[must_use]
    pub fn new(
        hcm: Arc<HttpConnectionManager>,
        remote: SocketAddr,
        local: SocketAddr,
        protocol: Protocol,
    ) -> Connection {
        Connection {
            hcm,
            remote,
            direct_remote: remote,
            local,
            original_destination: None,
            protocol,
            tls: false,
            tls_session: None,
            peer_certificate: None,
            server_name: None,
            filter_chain: Arc::from(""),
            node_address: None,
            hostname: None,
            id: 0,
            limits: Mutex::new(Vec::new()),
        }
    }

    /// Returns the IP address of the proxy's workload, or the connection's local IP address if the workload's address
    /// is not set.
    pub(super) fn host_address(&self) -> IpAddr {
        self.node_address.unwrap_or(self.local.ip())
    }
}

/// The current configuration, time and other proxy-wide state that an `Exchange` needs in order to handle an event for
/// its HTTP request.
pub struct Context<'a> {
    /// The active configuration. A retry may see a newer configuration than the one that was active when the request
    /// started.
    pub live: &'a LiveConfig,
    /// The current monotonic time.
    pub now: Nanos,
    /// The wall-clock time in nanoseconds since the Unix epoch.
    pub unix_nanos: u64,
    /// The random number generator.
    pub rng: &'a mut dyn Rng,
    /// The service cluster of this proxy's workload (`--service-cluster`), for rate limit descriptors.
    pub service_cluster: &'a str,
    /// The count of active injected faults in this proxy.
    pub faults: &'a Arc<ActiveFaults>,
}
