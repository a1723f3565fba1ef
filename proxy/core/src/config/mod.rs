//! The proxy's configuration: the resources from the control plane, parsed, validated and immutable.
//!
//! `trireme-proxy-xds` builds these types from Envoy's messages. The names follow Envoy's fields, so Envoy's API reference
//! also documents the fields here. Everything is shared through `Arc`: a new [`Snapshot`] shares unchanged resources
//! with the previous snapshot.

mod access_log;
mod cluster;
mod domains;
mod endpoint;
mod ext_authz;
mod filter;
mod header_change;
mod http;
mod jwt;
mod listener;
mod matcher;
mod matching;
mod metadata_matcher;
mod origin;
mod policy;
mod rate_limit;
mod rbac;
pub(crate) mod rbac_index;
mod route;
mod snapshot;
mod telemetry;
mod tls;
mod token_bucket;

pub use access_log::{AccessLog, AccessLogFormat, AccessLogSink, LogFilter};
pub use cluster::{
    Cluster, ClusterKind, CommonLb, DnsFamily, DnsOptions, HashFunction, HttpProtocol,
    HttpProtocolOptions, LbPolicy, LeastRequest, LocalityLb, Maglev, OutlierDetection,
    PanicThreshold, RetryBudget, RingHash, SlowStart, SubsetFallback, SubsetLb, SubsetSelector,
    TcpKeepalive, Threshold, Thresholds, TransportMatch, UpstreamBind, UpstreamConnection,
};
pub use domains::Domains;
pub use endpoint::{
    Address, Endpoint, EndpointHealth, Endpoints, Labels, Locality, LocalityEndpoints,
};
pub use ext_authz::{Authorizer, BodyBuffering, ExternalService, HttpAuthorizer};
pub use filter::{CorsPolicy, FaultAbort, FaultDelay, FaultPolicy, FilterOverrides};
pub use header_change::{AppendAction, HeaderAddition, HeaderChanges};
pub use http::{
    ClientCertDetails, Codec, EscapedSlashes, ForwardClientCert, Http1Options,
    HttpConnectionManager, HttpFilter, LocalReplyMapper, RouteSource, RouterFilter, Scheme,
    ServerHeader, StripPort,
};
pub use jwt::{Issuer, JwtAuthentication, Requirement, TokenLocation};
pub use listener::{
    Filter, FilterChain, FilterChainMatch, Listener, ListenerFilters, PortRanges, SourceType,
    TcpProxy, TrafficDirection,
};
pub use matcher::{
    Fraction, HeaderMatch, HeaderMatcher, PathMatch, QueryMatch, QueryMatcher, Regex, StringMatch,
    StringMatcher,
};
pub(crate) use matching::{first_parameter, matches_any, matches_path, matches_values};
pub use matching::{matches_header, matches_query, matches_string};
pub use metadata_matcher::{MetadataMatcher, ValueMatch};
pub use origin::Origin;
pub use policy::{
    DirectResponse, HashPolicy, HashSource, HostRewrite, MaxStreamDuration, Mirror, PathRewrite,
    Priority, RateLimitedBackOff, Redirect, RegexRewrite, ResetHeader, ResetHeaderFormat, RetryOn,
    RetryPolicy,
};
pub use rate_limit::{
    Descriptor, DescriptorAction, DescriptorEntry, Entries, HeaderValueMatch, LocalRateLimit,
    RateLimit, RateLimitFilter, TokenBucket,
};
pub use rbac::{
    AccessAction, AccessMatch, AccessPolicy, AccessRules, NetworkAuthzFilter, ShadowRules,
};
pub(crate) use route::DEFAULT_TIMEOUT;
pub use route::{
    ClusterSpecifier, Route, RouteAction, RouteConfiguration, RouteForward, RouteMatch, RouteParts,
    TlsRequirement, Upgrade, VirtualHost, WeightedCluster, WeightedClusters,
};
pub use snapshot::{Snapshot, Update};
pub use telemetry::{Collector, MetricChange, MetricOverride, SpanTag, TagSource, Tracing};
pub use tls::{DownstreamTls, SecretSource, UpstreamTls, ValidationContext};
pub use token_bucket::{BucketStatus, LimitDecision, LimitState};
pub use trireme_cidr::Cidr;
pub use trireme_http_types::Http2Options;

/// The reason why a configuration is rejected. The message becomes the error detail of the xDS NACK.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Two virtual hosts of one route configuration list the same domain.
    #[error(
        "route configuration {configuration}: only unique values for domains are permitted; \
         duplicate entry of domain {domain} in virtual hosts {first} and {second}"
    )]
    DuplicateDomain {
        /// The route configuration's name.
        configuration: String,
        /// The duplicate domain.
        domain: String,
        /// The first virtual host that lists the domain.
        first: String,
        /// The second virtual host that lists the domain.
        second: String,
    },
    /// A regular expression does not parse.
    #[error("invalid regular expression {pattern:?}: {reason}")]
    Regex {
        /// The pattern.
        pattern: String,
        /// The reason why the pattern is invalid.
        reason: String,
    },
    /// The weights of a route's clusters sum to zero or to more than 2^32−1.
    #[error("route {route}: sum of cluster weights {sum}: must be from 1 to 4294967295")]
    Weights {
        /// The route's name.
        route: String,
        /// The sum of the weights.
        sum: u64,
    },
    /// A header format string does not parse.
    #[error("header {header}: invalid format {format:?}: {reason}")]
    Format {
        /// The header's name.
        header: String,
        /// The format string.
        format: String,
        /// The reason why the format string is invalid.
        reason: String,
    },
    /// A field's value is outside its range.
    #[error("{object}: {field}: {reason}")]
    Field {
        /// The resource's name.
        object: String,
        /// The field's path in Envoy's message.
        field: &'static str,
        /// The reason why the value is invalid, and the values that are allowed.
        reason: String,
    },
}
