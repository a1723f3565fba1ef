//! Route configurations: virtual hosts, routes, actions.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;

use super::domains::Domains;
use super::filter::FilterOverrides;
use super::header_change::HeaderChanges;
use super::matcher::{Fraction, HeaderMatcher, PathMatch, QueryMatcher};
use super::metadata_matcher::MetadataMatcher;
use super::origin::Origin;
use super::policy::{
    DirectResponse, HashPolicy, HostRewrite, MaxStreamDuration, Mirror, PathRewrite, Priority,
    Redirect, RetryPolicy,
};
use super::rate_limit::RateLimit;
use super::{ConfigError, CorsPolicy};

/// The fields of a route configuration, which [`RouteConfiguration::new`] validates and indexes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteParts {
    /// The name of the route configuration.
    pub name: Arc<str>,
    /// Virtual hosts.
    pub virtual_hosts: Vec<VirtualHost>,
    /// Header changes that apply to all virtual hosts.
    pub headers: HeaderChanges,
    /// Sets the order in which the header changes of a route, its virtual host and the route configuration are applied.
    /// If true, the most specific ones (the route's) are applied last and therefore take precedence.
    pub most_specific_header_mutations_wins: bool,
    /// Whether a port in the request's authority is ignored when a virtual host is chosen.
    pub ignore_port_in_host_matching: bool,
    /// Headers to remove from requests of external clients.
    pub internal_only_headers: Vec<HeaderName>,
    /// Filter overrides that apply to all virtual hosts.
    pub filters: FilterOverrides,
    /// Request mirroring policies that apply to all virtual hosts.
    pub mirrors: Vec<Mirror>,
}

/// A route configuration with its domain index.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteConfiguration {
    parts: RouteParts,
    domains: Domains,
}

impl RouteConfiguration {
    /// Validates and indexes a route configuration.
    ///
    /// # Errors
    /// [`ConfigError`] if two virtual hosts share a domain or the sum of a route's cluster weights is invalid.
    pub fn new(parts: RouteParts) -> Result<RouteConfiguration, ConfigError> {
        let domains = Domains::new(&parts)?;
        Ok(RouteConfiguration { parts, domains })
    }

    /// Returns the index of virtual hosts by domain.
    #[must_use]
    pub fn domains(&self) -> &Domains {
        &self.domains
    }
}

impl std::ops::Deref for RouteConfiguration {
    type Target = RouteParts;

    fn deref(&self) -> &RouteParts {
        &self.parts
    }
}

/// Which requests must use TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsRequirement {
    /// TLS is not required.
    #[default]
    None,
    /// External requests must use TLS. Plaintext ones are redirected to HTTPS.
    ExternalOnly,
    /// All requests must use TLS.
    All,
}

/// A virtual host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VirtualHost {
    /// The name of the virtual host.
    pub name: Arc<str>,
    /// Domains: exact, `*.suffix`, `prefix.*` or `*`.
    pub domains: Vec<Arc<str>>,
    /// The routes. The first match is used.
    pub routes: Vec<Arc<Route>>,
    /// Which plaintext requests are redirected to HTTPS.
    pub require_tls: TlsRequirement,
    /// Header changes that apply to all routes of this virtual host.
    pub headers: HeaderChanges,
    /// Filter overrides that apply to all routes of this virtual host.
    pub filters: FilterOverrides,
    /// The CORS policy from Envoy's deprecated `cors` field of the virtual host.
    pub cors: Option<Arc<CorsPolicy>>,
    /// Rate limit actions.
    pub rate_limits: Vec<RateLimit>,
    /// Whether upstream requests carry `x-envoy-attempt-count`.
    pub include_request_attempt_count: bool,
    /// Whether responses carry `x-envoy-attempt-count`.
    pub include_attempt_count_in_response: bool,
    /// The default retry policy, for routes that have none.
    pub retry_policy: Option<Arc<RetryPolicy>>,
    /// The default request mirroring policies, for routes that have none.
    pub mirrors: Vec<Mirror>,
    /// Maximum request body bytes buffered for retries and mirrors. `None` uses the listener's buffer limit.
    pub request_body_buffer_limit: Option<u64>,
    /// The Kubernetes or Istio API resource from which the control plane generated this virtual host.
    pub origin: Option<Origin>,
}

/// A route.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// The route name.
    pub name: Arc<str>,
    /// The criteria that select this route.
    pub matches: RouteMatch,
    /// The operation name for the spans of matching requests.
    pub operation: Option<Arc<str>>,
    /// The action for matching requests.
    pub action: RouteAction,
    /// Header changes of this route.
    pub headers: HeaderChanges,
    /// Filter overrides of this route.
    pub filters: FilterOverrides,
    /// Maximum request body bytes buffered for retries and mirrors.
    pub request_body_buffer_limit: Option<u64>,
    /// The API resource, such as a VirtualService, from which the control plane generated this route.
    pub origin: Option<Origin>,
}

/// The match criteria of a route, all of which must be met.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteMatch {
    /// The path pattern.
    pub path: PathMatch,
    /// Whether the `Prefix`, `Exact` and `SeparatedPrefix` path matches are case-sensitive. Envoy's default is true.
    pub case_sensitive: bool,
    /// Limits the match to a fraction of requests, using one random value per request.
    pub runtime_fraction: Option<Fraction>,
    /// Header matchers.
    pub headers: Vec<HeaderMatcher>,
    /// Query parameter matchers.
    pub query: Vec<QueryMatcher>,
    /// Whether only gRPC requests match.
    pub grpc: bool,
    /// Matchers for dynamic metadata from filters, such as JWT claims.
    pub metadata: Vec<MetadataMatcher>,
}

impl RouteMatch {
    /// Creates criteria that match only on the path.
    #[must_use]
    pub fn path(path: PathMatch) -> RouteMatch {
        RouteMatch {
            path,
            case_sensitive: true,
            runtime_fraction: None,
            headers: Vec::new(),
            query: Vec::new(),
            grpc: false,
            metadata: Vec::new(),
        }
    }
}

/// The action of a route.
#[derive(Clone, Debug, PartialEq)]
pub enum RouteAction {
    /// Forwards the request to a cluster.
    Forward(Box<RouteForward>),
    /// Responds with a redirect.
    Redirect(Box<Redirect>),
    /// Responds directly, without contacting an upstream.
    Direct(DirectResponse),
    /// Envoy's `non_forwarding_action`. This proxy does not support that action and responds with 503.
    NonForwarding,
}

/// The settings of a route that forwards requests to an upstream cluster, corresponding to Envoy's `RouteAction`.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteForward {
    /// Selects the upstream cluster.
    pub cluster: ClusterSpecifier,
    /// Response status if the cluster does not exist: 503 (the default), 404 or 500.
    pub cluster_not_found_status: u16,
    /// Subset labels that hosts must have, sorted by key.
    pub metadata_match: Vec<(Arc<str>, Arc<str>)>,
    /// How the path is rewritten.
    pub path_rewrite: Option<PathRewrite>,
    /// How `:authority` is rewritten.
    pub host_rewrite: Option<HostRewrite>,
    /// Whether the original `:authority` is appended to `x-forwarded-host` when the route rewrites `:authority`.
    pub append_x_forwarded_host: bool,
    /// Timeout from the end of the request to the end of the response. Envoy's default is 15 s, and zero disables it.
    pub timeout: Option<Duration>,
    /// Idle timeout of the stream. Zero disables it, and `None` uses the connection manager's setting.
    pub idle_timeout: Option<Duration>,
    /// Maximum duration of the stream.
    pub max_stream_duration: Option<MaxStreamDuration>,
    /// The upper limit for the timeout that a client requests in the `grpc-timeout` header. Envoy has deprecated this
    /// field. If it is `None`, the header is ignored.
    pub max_grpc_timeout: Option<Duration>,
    /// Offset to subtract from the `grpc-timeout` value.
    pub grpc_timeout_offset: Option<Duration>,
    /// The retry policy.
    pub retry_policy: Option<Arc<RetryPolicy>>,
    /// Request mirroring policies.
    pub mirrors: Vec<Mirror>,
    /// The routing priority, which selects the circuit breaker thresholds.
    pub priority: Priority,
    /// The request attributes to hash for ring hash and Maglev load balancing.
    pub hash_policy: Vec<HashPolicy>,
    /// The CORS policy from Envoy's deprecated `cors` field of the route action.
    pub cors: Option<Arc<CorsPolicy>>,
    /// Rate limit actions.
    pub rate_limits: Vec<RateLimit>,
    /// Whether the virtual host's rate limits apply in addition to those of the route.
    pub include_vh_rate_limits: bool,
    /// Protocol upgrade settings that override those of the connection manager.
    pub upgrades: Vec<Upgrade>,
}

/// Envoy's default route timeout.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

impl RouteForward {
    /// Creates an action with Envoy's defaults.
    #[must_use]
    pub fn new(cluster: ClusterSpecifier) -> RouteForward {
        RouteForward {
            cluster,
            cluster_not_found_status: 503,
            metadata_match: Vec::new(),
            path_rewrite: None,
            host_rewrite: None,
            append_x_forwarded_host: false,
            timeout: None,
            idle_timeout: None,
            max_stream_duration: None,
            max_grpc_timeout: None,
            grpc_timeout_offset: None,
            retry_policy: None,
            mirrors: Vec::new(),
            priority: Priority::Default,
            hash_policy: Vec::new(),
            cors: None,
            rate_limits: Vec::new(),
            include_vh_rate_limits: false,
            upgrades: Vec::new(),
        }
    }
}

/// How a route selects the upstream cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum ClusterSpecifier {
    /// A fixed cluster.
    Cluster(Arc<str>),
    /// The cluster named by a request header.
    Header(HeaderName),
    /// One of several clusters, selected by weight.
    Weighted(WeightedClusters),
}

/// Weighted clusters. A cluster is selected for each request by computing `random value % total weight`.
#[derive(Clone, Debug, PartialEq)]
pub struct WeightedClusters {
    /// The clusters and their weights.
    pub clusters: Vec<WeightedCluster>,
    /// If set, the numeric value of this request header selects the weighted cluster, instead of a random number.
    pub random_value_header: Option<HeaderName>,
}

/// One destination of a weighted route.
#[derive(Clone, Debug, PartialEq)]
pub struct WeightedCluster {
    /// The cluster name. If it is empty, `cluster_header` is used.
    pub name: Arc<str>,
    /// The request header that names the cluster.
    pub cluster_header: Option<HeaderName>,
    /// The weight, relative to the other clusters.
    pub weight: u32,
    /// For subset load balancing, the labels that a host of this weighted cluster must have. They apply in addition to
    /// the route's `metadata_match`.
    pub metadata_match: Vec<(Arc<str>, Arc<str>)>,
    /// Header changes for this cluster, applied before those of the route.
    pub headers: HeaderChanges,
    /// Filter overrides for this cluster.
    pub filters: FilterOverrides,
    /// Replacement for `:authority`.
    pub host_rewrite_literal: Option<Arc<str>>,
}

/// Enables or disables one type of protocol upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upgrade {
    /// The upgrade type, such as `websocket` or `CONNECT`. Compared case-insensitively.
    pub kind: Arc<str>,
    /// Whether the upgrade is allowed.
    pub enabled: bool,
}
