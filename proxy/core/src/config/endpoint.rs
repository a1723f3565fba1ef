//! Endpoint configuration. The representation is compact (about 1 MB for 10,000 endpoints), so that a proxy can hold
//! all endpoints of a Kubernetes cluster.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::sync::Arc;

/// The labels of an endpoint, which are used to select subsets and transport sockets and to report telemetry. Endpoints
/// of the same workload share one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels {
    /// `envoy.lb` metadata: the labels that define subsets, sorted by key.
    pub subset: Vec<(Arc<str>, Arc<str>)>,
    /// `envoy.transport_socket_match` metadata, sorted by key.
    pub transport: Vec<(Arc<str>, Arc<str>)>,
    /// Identifies the endpoint's workload for telemetry. It is the `istio.workload` metadata, in the format
    /// `name;namespace;canonical;revision;cluster`.
    pub workload: Option<Arc<str>>,
}

impl Labels {
    /// Returns the value of a subset label.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.subset
            .iter()
            .find(|(name, _)| &**name == key)
            .map(|(_, value)| &**value)
    }

    /// Returns true if the endpoint has every key-value pair in `required` among its subset load balancing labels.
    #[must_use]
    pub fn contains_all(&self, required: &[(Arc<str>, Arc<str>)]) -> bool {
        required
            .iter()
            .all(|(key, value)| self.get(key) == Some(value))
    }
}

/// The health status of an endpoint, as reported by the control plane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndpointHealth {
    /// Healthy, or of unknown health.
    #[default]
    Healthy,
    /// Receives traffic only when there are too few healthy endpoints.
    Degraded,
    /// Receives no traffic, except in panic mode.
    Unhealthy,
    /// The endpoint is being removed. It receives no new requests, except in panic mode.
    Draining,
    /// The health check timed out. Treated as unhealthy.
    Timeout,
}

/// The address of an endpoint. An IPv4 address and port are stored inline in six bytes, and the rarer variants are
/// boxed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    /// An IPv4 address and port.
    V4([u8; 4], u16),
    /// An IPv6 address and port.
    V6(Box<([u8; 16], u16)>),
    /// A hostname to resolve and a port, for DNS clusters.
    Name(Box<(Arc<str>, u16)>),
}

impl Address {
    /// Returns the socket address, or `None` for a hostname.
    #[must_use]
    pub fn socket(&self) -> Option<SocketAddr> {
        match self {
            Address::V4(octets, port) => Some(SocketAddr::V4(SocketAddrV4::new(
                Ipv4Addr::from(*octets),
                *port,
            ))),
            Address::V6(inner) => Some(SocketAddr::V6(SocketAddrV6::new(
                Ipv6Addr::from(inner.0),
                inner.1,
                0,
                0,
            ))),
            Address::Name(_) => None,
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        match address {
            SocketAddr::V4(v4) => Address::V4(v4.ip().octets(), v4.port()),
            SocketAddr::V6(v6) => Address::V6(Box::new((v6.ip().octets(), v6.port()))),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self, self.socket()) {
            (_, Some(socket)) => write!(out, "{socket}"),
            (Address::Name(inner), None) => write!(out, "{}:{}", inner.0, inner.1),
            (_, None) => Ok(()),
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

/// An upstream endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address and port.
    pub address: Address,
    /// Load balancing weight within the locality. Defaults to 1.
    pub weight: u32,
    /// The health status reported by the control plane.
    pub health: EndpointHealth,
    /// The endpoint's hostname, if it has one. A route with automatic host rewriting sets the request's `:authority` to
    /// this name.
    pub hostname: Option<Arc<str>>,
    /// The labels, shared with other endpoints of the same workload.
    pub labels: Arc<Labels>,
}

impl Endpoint {
    /// Creates a healthy endpoint with weight 1.
    #[must_use]
    pub fn new(address: SocketAddr, labels: Arc<Labels>) -> Endpoint {
        Endpoint {
            address: Address::from(address),
            weight: 1,
            health: EndpointHealth::Healthy,
            hostname: None,
            labels,
        }
    }
}

/// The topological location of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Locality {
    /// The region.
    pub region: Arc<str>,
    /// The zone.
    pub zone: Arc<str>,
    /// The sub-zone.
    pub sub_zone: Arc<str>,
}

/// The endpoints of one locality and priority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalityEndpoints {
    /// The locality of these endpoints.
    pub locality: Locality,
    /// The priority level. 0 is the highest.
    pub priority: u32,
    /// The locality weight. With locality-weighted load balancing, a locality without a weight receives no traffic.
    pub weight: Option<u32>,
    /// The endpoints.
    pub endpoints: Vec<Endpoint>,
}

/// A cluster's endpoints (`ClusterLoadAssignment`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// The EDS resource name.
    pub name: Arc<str>,
    /// The endpoints, grouped by locality and priority.
    pub localities: Vec<LocalityEndpoints>,
    /// The overprovisioning factor, in percent. The availability of a priority or locality is its fraction of healthy
    /// endpoints multiplied by this factor. Envoy's default is 140.
    pub overprovisioning_factor: u32,
    /// Whether the health of a priority is computed from host weights instead of host counts.
    pub weighted_priority_health: bool,
    /// Fractions of requests to drop before load balancing, each with the name of its drop category.
    pub drop_overloads: Vec<(Arc<str>, super::Fraction)>,
}

impl Endpoints {
    /// Creates an empty endpoint list (Envoy's `ClusterLoadAssignment`) with the EDS resource name `name`.
    #[must_use]
    pub fn new(name: &str) -> Endpoints {
        Endpoints {
            name: Arc::from(name),
            localities: Vec::new(),
            overprovisioning_factor: 140,
            weighted_priority_health: false,
            drop_overloads: Vec::new(),
        }
    }
}
