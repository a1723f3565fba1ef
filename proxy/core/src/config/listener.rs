//! Listeners and their filter chains.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use trireme_cidr::Cidr;

use super::access_log::AccessLog;
use super::http::HttpConnectionManager;
use super::origin::Origin;
use super::policy::HashPolicy;
use super::rbac::NetworkAuthzFilter;
use super::route::WeightedCluster;
use super::telemetry::MetricOverride;
use super::tls::DownstreamTls;

/// The direction of a listener's traffic, relative to the local workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrafficDirection {
    /// The direction is not specified.
    #[default]
    Unspecified,
    /// Traffic to the workload.
    Inbound,
    /// Traffic from the workload.
    Outbound,
}

/// A listener, corresponding to Envoy's `Listener`.
#[derive(Clone, Debug, PartialEq)]
pub struct Listener {
    /// The listener name.
    pub name: Arc<str>,
    /// The address to bind. If `bind_to_port` is false, the listener does not bind the address, but handles the
    /// connections whose original destination is this address. For such a listener, an unspecified IP address
    /// (`0.0.0.0` or `::`) matches every destination on the listener's port.
    pub address: SocketAddr,
    /// Additional addresses, with the same meaning as `address`.
    pub additional_addresses: Vec<SocketAddr>,
    /// Whether the listener binds its own socket.
    pub bind_to_port: bool,
    /// Whether each connection is handed to the listener that matches the connection's original destination.
    pub use_original_dst: bool,
    /// Whether the socket is transparent (TPROXY).
    pub transparent: bool,
    /// The traffic direction.
    pub direction: TrafficDirection,
    /// The listener filters, which run before a filter chain is selected.
    pub listener_filters: ListenerFilters,
    /// Filter chains.
    pub filter_chains: Vec<FilterChain>,
    /// The filter chain to use if no other chain matches. If there is no default chain, an unmatched connection is
    /// closed.
    pub default_filter_chain: Option<FilterChain>,
    /// Soft limit on the size of connection buffers in bytes. Envoy's default is 1 MiB.
    pub buffer_limit_bytes: u32,
    /// Maximum number of concurrent connections. `None` is unlimited.
    pub connection_limit: Option<u64>,
    /// The addresses of the hostnames that DNS capture resolves. A name can start with `*.`.
    pub dns_names: std::collections::BTreeMap<String, Vec<std::net::IpAddr>>,
    /// Access logs for connections that match no filter chain.
    pub access_logs: Vec<AccessLog>,
    /// The Kubernetes or Istio API resource from which the control plane generated this listener.
    pub origin: Option<Origin>,
}

impl Listener {
    /// Returns the filter chains, followed by the default chain.
    pub fn all_chains(&self) -> impl Iterator<Item = &FilterChain> {
        self.filter_chains.iter().chain(&self.default_filter_chain)
    }
}

/// The listener filters, which inspect a connection before a filter chain is selected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerFilters {
    /// Whether to recover the original destination of an intercepted connection.
    pub original_dst: bool,
    /// Whether to read the SNI and ALPN from a TLS ClientHello.
    pub tls_inspector: bool,
    /// Whether to detect HTTP from the first bytes.
    pub http_inspector: bool,
    /// Whether to read a PROXY protocol header.
    pub proxy_protocol: bool,
    /// How long the listener filters wait for the first bytes from the client. Envoy's default is 15 s, and zero
    /// disables the timeout.
    pub timeout: Option<Duration>,
    /// Whether the proxy continues to process a connection when `timeout` expires. If false, the connection is closed.
    pub continue_on_timeout: bool,
    /// The ports for which the TLS inspector is skipped, in sorted order. These ports carry server-first protocols, in
    /// which the client sends nothing until it has received data from the server. If the set is empty, all ports are
    /// inspected.
    pub tls_inspector_disabled: PortRanges,
    /// Ports for which the HTTP inspector is skipped.
    pub http_inspector_disabled: PortRanges,
}

/// The destination ports for which a listener skips TLS or HTTP inspection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortRanges(Vec<Range<u16>>);

impl PortRanges {
    /// Adds the range `[start, end)`.
    pub fn add(&mut self, start: u16, end: u16) {
        self.0.push(start..end);
    }

    /// Returns true if `port` is in one of the ranges.
    #[must_use]
    pub fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|range| range.contains(&port))
    }
}

/// The kind of source that a filter chain matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SourceType {
    /// Any source.
    #[default]
    Any,
    /// Matches a connection whose source IP address is a loopback address or equals its destination IP address.
    SameIpOrLoopback,
    /// Another host.
    External,
}

/// Match criteria of a filter chain. Like Envoy, the proxy applies the criteria in the order of the fields below. At
/// each step, it keeps only the filter chains with the most specific match.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FilterChainMatch {
    /// The destination port.
    pub destination_port: Option<u16>,
    /// Destination CIDRs. An empty list matches any address.
    pub prefix_ranges: Vec<Cidr>,
    /// SNI names, either exact or `*.suffix`. An empty list matches any name.
    pub server_names: Vec<Arc<str>>,
    /// The transport protocol that a connection must use to match this filter chain: `tls`, or `raw_buffer` for
    /// plaintext. An empty string matches both.
    pub transport_protocol: Arc<str>,
    /// ALPN or detected protocols, such as `http/1.1`, `h2c` or `istio-…`. An empty list matches any protocol.
    pub application_protocols: Vec<Arc<str>>,
    /// CIDRs of the directly connected peer. An empty list matches any address.
    pub direct_source_prefix_ranges: Vec<Cidr>,
    /// Whether the source must be local or external.
    pub source_type: SourceType,
    /// Source CIDRs. An empty list matches any address.
    pub source_prefix_ranges: Vec<Cidr>,
    /// Source ports. An empty list matches any port.
    pub source_ports: Vec<u16>,
}

/// A filter chain.
#[derive(Clone, Debug, PartialEq)]
pub struct FilterChain {
    /// The name of the filter chain.
    pub name: Arc<str>,
    /// The criteria that select this chain.
    pub matches: FilterChainMatch,
    /// Downstream TLS settings.
    pub tls: Option<Arc<DownstreamTls>>,
    /// Timeout for the TLS handshake.
    pub handshake_timeout: Option<Duration>,
    /// Network authorization filters, all of which must allow a connection.
    pub access: Vec<NetworkAuthzFilter>,
    /// Overrides of the Istio standard metrics, applied in order.
    pub metrics: Arc<[MetricOverride]>,
    /// The terminal network filter.
    pub filter: Filter,
    /// The Kubernetes or Istio API resource from which the control plane generated this filter chain.
    pub origin: Option<Origin>,
}

/// The terminal network filter of a filter chain.
#[derive(Clone, Debug, PartialEq)]
pub enum Filter {
    /// The HTTP connection manager.
    Http(Arc<HttpConnectionManager>),
    /// The TCP proxy.
    Tcp(Arc<TcpProxy>),
    /// Closes the connection immediately. Used for a chain without filters.
    Close,
}

/// Envoy's TCP proxy.
#[derive(Clone, Debug, PartialEq)]
pub struct TcpProxy {
    /// The prefix of statistic names.
    pub stat_prefix: Arc<str>,
    /// The upstream cluster, used if `weighted` is empty.
    pub cluster: Arc<str>,
    /// Upstream clusters with weights.
    pub weighted: Vec<WeightedCluster>,
    /// For subset load balancing, the labels that an upstream host must have to receive the connection. They are sorted
    /// by key.
    pub metadata_match: Vec<(Arc<str>, Arc<str>)>,
    /// Timeout when no data flows in either direction. Envoy's default is 1 h, and zero disables it.
    pub idle_timeout: Duration,
    /// Maximum lifetime of a connection.
    pub max_connection_duration: Option<Duration>,
    /// Maximum number of upstream connection attempts. Envoy's default is 1.
    pub max_connect_attempts: u32,
    /// The hash policy for consistent hashing, which can use the source IP address.
    pub hash_policy: Vec<HashPolicy>,
    /// Access logs.
    pub access_logs: Vec<AccessLog>,
}
