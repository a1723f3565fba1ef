//! The policies of a route: retries, request hashing, rewrites, redirects, direct responses and request mirroring.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, StatusCode};

use super::matcher::{Fraction, HeaderMatcher, Regex};

/// The routing priority: which circuit breaker thresholds apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The default priority.
    #[default]
    Default,
    /// The high priority.
    High,
}

/// A bit set of the conditions under which a request is retried (Envoy's `retry_on`). [`RetryOn::parse_any`] lists the
/// names of the conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryOn(pub u32);

/// Envoy's retry policy.
#[derive(Clone, Debug, PartialEq)]
pub struct RetryPolicy {
    /// The conditions that trigger a retry.
    pub retry_on: RetryOn,
    /// Maximum number of retries. Envoy's default is 1.
    pub num_retries: u32,
    /// Timeout of one attempt. With `None` or zero, only the route timeout applies.
    pub per_try_timeout: Option<Duration>,
    /// Idle timeout of one attempt.
    pub per_try_idle_timeout: Option<Duration>,
    /// Response status codes that trigger a retry under the `retriable-status-codes` condition.
    pub retriable_status_codes: Vec<u16>,
    /// Response header matchers that trigger a retry under the `retriable-headers` condition. One match is sufficient.
    pub retriable_headers: Vec<HeaderMatcher>,
    /// A request is retried only if at least one of these request header matchers matches. An empty list allows all
    /// requests.
    pub retriable_request_headers: Vec<HeaderMatcher>,
    /// Upper bound of the randomized backoff before the first retry. Envoy's default is 25 ms.
    pub base_interval: Duration,
    /// Maximum backoff. Envoy's default is ten times `base_interval`.
    pub max_interval: Duration,
    /// Backoff based on response headers such as `retry-after`.
    pub rate_limited_back_off: Option<RateLimitedBackOff>,
    /// Whether retries avoid previously attempted hosts (`envoy.retry_host_predicates.previous_hosts`).
    pub avoid_previous_hosts: bool,
    /// Whether canary hosts are avoided (`envoy.retry_host_predicates.omit_canary_hosts`).
    pub omit_canary_hosts: bool,
    /// How many times a retry may select another host when the selected one must be avoided, for example because an
    /// earlier attempt used it. Envoy's default is 1.
    pub host_selection_max_attempts: u32,
    /// If set, a retry avoids the host priority levels that earlier attempts used
    /// (`envoy.retry_priorities.previous_priorities`). The value is the number of attempts between updates of the set
    /// of avoided levels.
    pub previous_priorities_update_frequency: Option<u32>,
}

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy {
            retry_on: RetryOn::default(),
            num_retries: 1,
            per_try_timeout: None,
            per_try_idle_timeout: None,
            retriable_status_codes: Vec::new(),
            retriable_headers: Vec::new(),
            retriable_request_headers: Vec::new(),
            base_interval: Duration::from_millis(25),
            max_interval: Duration::from_millis(250),
            rate_limited_back_off: None,
            avoid_previous_hosts: false,
            omit_canary_hosts: false,
            host_selection_max_attempts: 1,
            previous_priorities_update_frequency: None,
        }
    }
}

/// Retry backoff based on response headers such as `retry-after`.
#[derive(Clone, Debug, PartialEq)]
pub struct RateLimitedBackOff {
    /// Response headers that specify when to retry, in order of preference.
    pub reset_headers: Vec<ResetHeader>,
    /// Maximum backoff. A header that specifies a longer backoff is ignored. Envoy's default is 300 s.
    pub max_interval: Duration,
}

/// A response header that specifies when to retry.
#[derive(Clone, Debug, PartialEq)]
pub struct ResetHeader {
    /// The header name.
    pub name: HeaderName,
    /// The format of the header value.
    pub format: ResetHeaderFormat,
}

/// The format in which a header specifies when to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetHeaderFormat {
    /// A delay in seconds.
    Seconds,
    /// A Unix timestamp in seconds.
    UnixTimestamp,
}

/// One element of a route's hash policy.
#[derive(Clone, Debug, PartialEq)]
pub struct HashPolicy {
    /// The request attribute to hash.
    pub source: HashSource,
    /// If true, the route's later hash policies are skipped when the request already has a hash after this policy.
    pub terminal: bool,
}

/// The request attribute that a hash policy hashes.
#[derive(Clone, Debug, PartialEq)]
pub enum HashSource {
    /// A request header's values, optionally rewritten.
    Header {
        /// The lowercase header name.
        name: Arc<str>,
        /// A rewrite to apply to each value before hashing.
        rewrite: Option<RegexRewrite>,
    },
    /// The value of a cookie. If the request does not have the cookie and `ttl` is set, the proxy generates the cookie.
    Cookie {
        /// The cookie's name.
        name: Arc<str>,
        /// Lifetime of a generated cookie. Zero makes it a session cookie.
        ttl: Option<Duration>,
        /// The `Path` attribute of a generated cookie.
        path: Arc<str>,
        /// Further attributes of a generated cookie, such as `Secure` or `SameSite=Strict`.
        attributes: Vec<Arc<str>>,
    },
    /// The client's IP address.
    SourceIp,
    /// A query parameter's first value.
    QueryParameter(Arc<str>),
    /// Hashes the Envoy filter state object with this key. This proxy has no filter state, so such a policy never
    /// yields a hash.
    FilterState(Arc<str>),
}

/// A regular expression and its substitution, in which `\1` refers to a group.
#[derive(Clone, Debug, PartialEq)]
pub struct RegexRewrite {
    /// The pattern to replace.
    pub pattern: Regex,
    /// The replacement string.
    pub substitution: Arc<str>,
}

/// How the path is rewritten.
#[derive(Clone, Debug, PartialEq)]
pub enum PathRewrite {
    /// Replaces the matched prefix or exact path.
    Prefix(Arc<str>),
    /// Applies a regular expression rewrite to the path without its query string.
    Regex(RegexRewrite),
    /// Replaces the entire path and keeps the query string.
    Full(Arc<str>),
}

/// How the `:authority` header is rewritten.
#[derive(Clone, Debug, PartialEq)]
pub enum HostRewrite {
    /// Uses a fixed value.
    Literal(Arc<str>),
    /// Sets `:authority` to the hostname of the selected upstream host. This applies to DNS clusters and to endpoints
    /// that have a hostname.
    Auto,
    /// Uses the value of a request header.
    Header(HeaderName),
    /// Sets `:authority` to the result of applying this regular expression substitution to the request path, without
    /// its query string.
    PathRegex(RegexRewrite),
}

/// A request mirroring policy of a route.
#[derive(Clone, Debug, PartialEq)]
pub struct Mirror {
    /// The cluster that receives the mirrored requests. If it is empty, `cluster_header` is used.
    pub cluster: Arc<str>,
    /// The request header whose value is the name of the cluster to mirror to. It is used only if `cluster` is empty.
    pub cluster_header: Option<HeaderName>,
    /// Fraction of requests to mirror.
    pub share: Fraction,
    /// Whether to omit the `-shadow` suffix that is otherwise appended to `:authority`.
    pub disable_shadow_host_suffix: bool,
}

/// A redirect action.
#[derive(Clone, Debug, PartialEq)]
pub struct Redirect {
    /// The response status: 301, 302, 303, 307 or 308.
    pub status: StatusCode,
    /// Whether the scheme is changed to `https`.
    pub https: bool,
    /// Replacement scheme.
    pub scheme: Option<Arc<str>>,
    /// Replacement host.
    pub host: Option<Arc<str>>,
    /// Replacement port.
    pub port: Option<u16>,
    /// Replacement path, which may include its own query string.
    pub path: Option<Arc<str>>,
    /// Replacement for the matched prefix.
    pub prefix: Option<Arc<str>>,
    /// Regular expression rewrite of the path.
    pub regex: Option<RegexRewrite>,
    /// Whether the query string is removed.
    pub strip_query: bool,
}

/// A direct response.
#[derive(Clone, Debug, PartialEq)]
pub struct DirectResponse {
    /// The response status.
    pub status: StatusCode,
    /// The response body.
    pub body: Arc<[u8]>,
    /// `content-type` of the body. `None` is `text/plain`.
    pub content_type: Option<Arc<str>>,
}

/// Envoy's `max_stream_duration` of a route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaxStreamDuration {
    /// Maximum duration of a stream. Zero is unlimited, and `None` uses the connection manager's setting.
    pub max_stream_duration: Option<Duration>,
    /// If set, the client's `grpc-timeout` header determines the stream's maximum duration, capped at this value. A
    /// value of zero means that there is no cap.
    pub grpc_timeout_header_max: Option<Duration>,
    /// Offset to subtract from the `grpc-timeout` value.
    pub grpc_timeout_header_offset: Option<Duration>,
}
