//! Configuration of the HTTP connection manager and its filter chain.

use std::sync::Arc;
use std::time::Duration;

use trireme_cidr::Cidr;
use trireme_http_types::Http2Options;

use super::access_log::AccessLog;
use super::ext_authz::Authorizer;
use super::filter::{CorsPolicy, FaultPolicy};
use super::header_change::HeaderAddition;
use super::jwt::JwtAuthentication;
use super::rate_limit::{LocalRateLimit, RateLimitFilter};
use super::rbac::{AccessRules, ShadowRules};
use super::route::{RouteConfiguration, Upgrade};
use super::telemetry::Tracing;
use crate::format::Format;

/// The HTTP version of downstream connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Codec {
    /// Detected from ALPN or from the first bytes of the connection.
    #[default]
    Auto,
    /// HTTP/1.1.
    Http1,
    /// HTTP/2, with or without TLS.
    Http2,
}

/// The source of a route configuration.
#[derive(Clone, Debug, PartialEq)]
pub enum RouteSource {
    /// Embedded in the listener.
    Inline(Arc<RouteConfiguration>),
    /// Requested by name from the route discovery service (RDS).
    Rds(Arc<str>),
}

/// How the `server` response header is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerHeader {
    /// Always set to the proxy's server name.
    #[default]
    Overwrite,
    /// Set to the proxy's server name if the upstream did not send the header.
    AppendIfAbsent,
    /// Passed through unchanged.
    PassThrough,
}

/// How escaped slashes such as `%2F` in a path are handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EscapedSlashes {
    /// The path is left unchanged.
    #[default]
    Keep,
    /// The request is rejected with 400.
    Reject,
    /// The client is redirected to the unescaped path.
    UnescapeAndRedirect,
    /// The request is forwarded with the unescaped path.
    UnescapeAndForward,
}

/// Whether the port is removed from the request's `:authority`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StripPort {
    /// The port is kept.
    #[default]
    Keep,
    /// The port is removed if it equals the listener's port.
    Matching,
    /// The port is always removed.
    Any,
}

/// How the `x-forwarded-client-cert` (XFCC) header is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ForwardClientCert {
    /// The header is removed.
    #[default]
    Sanitize,
    /// The header is forwarded if the connection uses mTLS.
    ForwardOnly,
    /// The client certificate details are appended if the connection uses mTLS.
    AppendForward,
    /// The client certificate details replace the header if the connection uses mTLS.
    SanitizeSet,
    /// The header is always forwarded.
    AlwaysForwardOnly,
}

/// The client certificate details that `x-forwarded-client-cert` includes in addition to the hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientCertDetails {
    /// Whether `x-forwarded-client-cert` includes the whole PEM-encoded client certificate.
    pub certificate: bool,
    /// Whether `x-forwarded-client-cert` includes the client certificate's subject name.
    pub subject: bool,
    /// Whether `x-forwarded-client-cert` includes the client certificate's URI SANs.
    pub uri: bool,
    /// Whether `x-forwarded-client-cert` includes the client certificate's DNS SANs.
    pub dns: bool,
}

/// HTTP/1 protocol options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Http1Options {
    /// Whether HTTP/1.0 requests are accepted.
    pub accept_http_10: bool,
    /// Whether the case of header names is preserved.
    pub preserve_header_case: bool,
    /// Whether requests with an absolute URL are rejected. Envoy accepts them by default.
    pub reject_absolute_url: bool,
    /// Whether trailers are forwarded.
    pub enable_trailers: bool,
}

/// Options of the router filter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouterFilter {
    /// If true, the router filter neither adds `x-envoy-*` headers nor trusts those that it receives.
    pub suppress_envoy_headers: bool,
    /// Whether the request's `x-envoy-expected-rq-timeout-ms` header is honored.
    pub respect_expected_rq_timeout: bool,
}

/// A filter in the HTTP filter chain.
#[derive(Clone, Debug, PartialEq)]
pub enum HttpFilter {
    /// The CORS filter. Its policies are usually configured on routes.
    Cors {
        /// The filter's name.
        name: Arc<str>,
        /// The default policy, for routes that have none.
        policy: Option<Arc<CorsPolicy>>,
    },
    /// The fault injection filter.
    Fault {
        /// The filter's name.
        name: Arc<str>,
        /// The default faults, for routes that have none.
        policy: Arc<FaultPolicy>,
    },
    /// The local rate limit filter.
    LocalRateLimit {
        /// The filter's name.
        name: Arc<str>,
        /// The default limit, for routes that have none.
        limit: Arc<LocalRateLimit>,
    },
    /// The global rate limit filter.
    RateLimit {
        /// The filter's name.
        name: Arc<str>,
        /// The rate limit service and the filter's settings.
        filter: Arc<RateLimitFilter>,
    },
    /// The RBAC filter with enforced rules.
    Rbac {
        /// The filter's name.
        name: Arc<str>,
        /// The RBAC rules.
        rules: Arc<AccessRules>,
    },
    /// The RBAC filter with shadow rules, which are not enforced.
    ShadowRbac {
        /// The filter's name.
        name: Arc<str>,
        /// The RBAC rules that are evaluated and recorded in statistics, but never deny a request.
        shadow: Arc<ShadowRules>,
    },
    /// The JWT authentication filter (`jwt_authn`).
    JwtAuthn {
        /// The filter's name.
        name: Arc<str>,
        /// The JWT providers, and the requirements for each request.
        rules: Arc<JwtAuthentication>,
    },
    /// The external authorization filter (`ext_authz`).
    ExtAuthz {
        /// The filter's name.
        name: Arc<str>,
        /// The authorization service and the filter's settings.
        authorizer: Arc<Authorizer>,
    },
    /// The filter that translates gRPC-Web to gRPC.
    GrpcWeb,
    /// The router filter, which is the last in the chain.
    Router(RouterFilter),
    /// An Envoy HTTP filter that this proxy accepts but does not run as part of the filter chain, such as Istio's
    /// stats, ALPN or metadata exchange filter. The value is the filter's name.
    Other(Arc<str>),
}

/// A rule that modifies local replies, which are the responses that the proxy generates itself.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalReplyMapper {
    /// The rule applies only to proxy-generated responses with one of these HTTP status codes. An empty list matches
    /// every status.
    pub statuses: Vec<u16>,
    /// The rule applies only to proxy-generated responses that have at least one of these Envoy response flags. An
    /// empty list matches every response.
    pub flags: Vec<Arc<str>>,
    /// Replacement status.
    pub status: Option<u16>,
    /// Replacement body.
    pub body: Option<Format>,
    /// `content-type` of the body.
    pub content_type: Option<Arc<str>>,
    /// Headers to add.
    pub headers_to_add: Vec<HeaderAddition>,
}

/// How a request's `:scheme` is set (`scheme_header_transformation`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scheme {
    /// The client's scheme is kept.
    #[default]
    Kept,
    /// The scheme is overwritten with `https` or `http`.
    Overwritten {
        /// True for `https`, false for `http`.
        https: bool,
    },
    /// The scheme reflects whether the upstream connection uses TLS.
    MatchUpstream,
}

/// Envoy's HTTP connection manager.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpConnectionManager {
    /// The prefix of statistic names.
    pub stat_prefix: Arc<str>,
    /// The downstream HTTP version.
    pub codec: Codec,
    /// The source of the route configuration.
    pub routes: RouteSource,
    /// The HTTP filter chain, in order.
    pub filters: Vec<HttpFilter>,
    /// The `server` header's value; Envoy's default is `envoy`.
    pub server_name: Arc<str>,
    /// How the `server` response header is set.
    pub server_header: ServerHeader,
    /// Value to append to the `via` header of requests and responses.
    pub via: Option<Arc<str>>,
    /// Whether the client address is taken from the connection's peer address, as in an edge proxy, instead of from
    /// `x-forwarded-for`.
    pub use_remote_address: bool,
    /// Number of trusted proxies between the client and this proxy.
    pub xff_num_trusted_hops: u32,
    /// Whether to skip appending the peer address to `x-forwarded-for`.
    pub skip_xff_append: bool,
    /// CIDRs of the clients that count as internal (`internal_address_config`). The `x-envoy-*` headers of internal
    /// clients are trusted. Empty by default, as in Envoy.
    pub internal_addresses: Vec<Cidr>,
    /// How the `x-forwarded-client-cert` header is handled.
    pub forward_client_cert: ForwardClientCert,
    /// The certificate details to include in `x-forwarded-client-cert`.
    pub client_cert_details: ClientCertDetails,
    /// Whether `.` and `..` segments in the request path are resolved before routing.
    pub normalize_path: bool,
    /// Whether `//` becomes `/` before routing.
    pub merge_slashes: bool,
    /// How escaped slashes (`%2F`) in the path are handled.
    pub escaped_slashes: EscapedSlashes,
    /// Whether the port is removed from `:authority`.
    pub strip_port: StripPort,
    /// Whether a trailing dot is removed from the host in `:authority`.
    pub strip_trailing_host_dot: bool,
    /// How `:scheme` is set.
    pub scheme: Scheme,
    /// Whether `x-request-id` is generated if it is absent.
    pub generate_request_id: bool,
    /// Whether an edge proxy keeps the `x-request-id` of an external client.
    pub preserve_external_request_id: bool,
    /// Whether responses carry `x-request-id`.
    pub always_set_request_id_in_response: bool,
    /// Idle timeout of a stream. Envoy's default is 5 min, and zero disables it.
    pub stream_idle_timeout: Duration,
    /// Timeout for receiving the entire request. Zero disables it.
    pub request_timeout: Duration,
    /// Timeout for receiving the request headers. Zero disables it.
    pub request_headers_timeout: Duration,
    /// Idle timeout of a connection without streams. Envoy's default is 1 h, and zero disables it.
    pub idle_timeout: Duration,
    /// Maximum lifetime of a connection, after which it is drained.
    pub max_connection_duration: Option<Duration>,
    /// Maximum duration of a stream.
    pub max_stream_duration: Option<Duration>,
    /// Time between the first and the final GOAWAY when draining. Envoy's default is 5 s.
    pub drain_timeout: Duration,
    /// Maximum number of requests per connection. `None` or zero is unlimited.
    pub max_requests_per_connection: Option<u32>,
    /// Maximum size of the request headers in bytes. Envoy's default is 60 KiB.
    pub max_request_headers_bytes: u32,
    /// Maximum number of request headers. Envoy's default is 100.
    pub max_headers_count: u32,
    /// Whether `Expect: 100-continue` is forwarded. Otherwise the proxy responds to it.
    pub proxy_100_continue: bool,
    /// HTTP/1 protocol options.
    pub http1: Http1Options,
    /// HTTP/2 protocol options.
    pub http2: Http2Options,
    /// The protocol upgrades that are allowed.
    pub upgrades: Vec<Upgrade>,
    /// Access logs.
    pub access_logs: Vec<AccessLog>,
    /// Rules that modify local replies. The first match applies.
    pub local_replies: Vec<LocalReplyMapper>,
    /// Tracing configuration. If it is `None`, trace headers are forwarded like any other header.
    pub tracing: Option<Box<Tracing>>,
}

impl HttpConnectionManager {
    /// Creates a connection manager with Envoy's defaults and only the router filter.
    #[must_use]
    pub fn new(stat_prefix: &str, routes: RouteSource) -> HttpConnectionManager {
        HttpConnectionManager {
            stat_prefix: Arc::from(stat_prefix),
            codec: Codec::Auto,
            routes,
            filters: vec![HttpFilter::Router(RouterFilter::default())],
            server_name: Arc::from("envoy"),
            server_header: ServerHeader::Overwrite,
            via: None,
            use_remote_address: false,
            xff_num_trusted_hops: 0,
            skip_xff_append: false,
            internal_addresses: Vec::new(),
            forward_client_cert: ForwardClientCert::Sanitize,
            client_cert_details: ClientCertDetails::default(),
            normalize_path: false,
            merge_slashes: false,
            escaped_slashes: EscapedSlashes::Keep,
            strip_port: StripPort::Keep,
            strip_trailing_host_dot: false,
            scheme: Scheme::Kept,
            generate_request_id: true,
            preserve_external_request_id: false,
            always_set_request_id_in_response: false,
            stream_idle_timeout: Duration::from_secs(300),
            request_timeout: Duration::ZERO,
            request_headers_timeout: Duration::ZERO,
            idle_timeout: Duration::from_secs(3600),
            max_connection_duration: None,
            max_stream_duration: None,
            drain_timeout: Duration::from_secs(5),
            max_requests_per_connection: None,
            max_request_headers_bytes: 60 * 1024,
            max_headers_count: 100,
            proxy_100_continue: false,
            http1: Http1Options::default(),
            http2: Http2Options::default(),
            upgrades: Vec::new(),
            access_logs: Vec::new(),
            local_replies: Vec::new(),
            tracing: None,
        }
    }

    /// Returns the options of the router filter.
    #[must_use]
    pub fn router(&self) -> RouterFilter {
        self.filters
            .iter()
            .find_map(|filter| match filter {
                HttpFilter::Router(router) => Some(*router),
                _ => None,
            })
            .unwrap_or_default()
    }
}
