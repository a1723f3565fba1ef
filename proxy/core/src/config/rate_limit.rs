//! Rate limit configuration. Local rate limits use token buckets in the proxy. Global rate limits send key-value
//! descriptors of each request to an external rate limit service.

use std::sync::Arc;
use std::time::Duration;

use super::header_change::HeaderAddition;
use super::matcher::{Fraction, HeaderMatcher, QueryMatcher};
use super::token_bucket::LimitState;

/// A token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenBucket {
    /// The capacity of the bucket, which starts full.
    pub max_tokens: u32,
    /// Number of tokens added per fill interval.
    pub tokens_per_fill: u32,
    /// Interval between refills.
    pub fill_interval: Duration,
}

/// Envoy's local rate limit filter.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalRateLimit {
    /// The prefix of this rate limit's statistic names. It also distinguishes this limit's token buckets from those of
    /// other limits.
    pub stat_prefix: Arc<str>,
    /// The default token bucket. `None` imposes no limit.
    pub bucket: Option<TokenBucket>,
    /// Fraction of requests that the filter checks.
    pub enabled: Fraction,
    /// Fraction of over-limit requests that are rejected.
    pub enforced: Fraction,
    /// Response status for rejected requests. Envoy's default is 429.
    pub status: u16,
    /// Whether rejected gRPC requests get the status RESOURCE_EXHAUSTED instead of UNAVAILABLE.
    pub rate_limited_as_resource_exhausted: bool,
    /// Headers to add to the responses to rejected requests.
    pub response_headers_to_add: Vec<HeaderAddition>,
    /// Headers to add to over-limit requests that are forwarded because the limit is not enforced.
    pub request_headers_to_add: Vec<HeaderAddition>,
    /// Additional token buckets. Each applies to the requests that generate a specific rate limit descriptor, which is
    /// a list of key-value pairs.
    pub descriptors: Vec<Descriptor>,
    /// The filter's stage number. Only the `rate_limits` entries that have the same stage generate descriptors for this
    /// filter.
    pub stage: u32,
    /// Whether each downstream connection has its own bucket, instead of one bucket per proxy.
    pub per_connection: bool,
    /// Whether a request that matches a descriptor also consumes a token from the default bucket. Envoy's default is
    /// true.
    pub always_consume_default_bucket: bool,
    /// Whether to send `x-ratelimit-*` headers (draft version 03).
    pub ratelimit_headers: bool,
    /// The rules that generate a request's rate limit descriptors, if they are configured on the filter itself. They
    /// are then used instead of the route's `rate_limits`.
    pub rate_limits: Vec<RateLimit>,
    /// The current fill levels of the token buckets. This is runtime state, not configuration, so set it to
    /// `LimitState::default()` when building the configuration.
    pub state: LimitState,
}

/// A token bucket of the local rate limit filter. It applies to the requests whose rate limit descriptor has exactly
/// the key-value pairs in `entries`.
#[derive(Clone, Debug, PartialEq)]
pub struct Descriptor {
    /// The key-value pairs that a request's rate limit descriptor must have. An empty value matches any value for that
    /// key.
    pub entries: Vec<DescriptorEntry>,
    /// The token bucket for matching requests.
    pub bucket: TokenBucket,
}

/// One key and value of a descriptor.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DescriptorEntry {
    /// The key.
    pub key: Arc<str>,
    /// The value.
    pub value: Arc<str>,
}

/// Envoy's global rate limit filter.
#[derive(Clone, Debug, PartialEq)]
pub struct RateLimitFilter {
    /// The `domain` field of requests to the rate limit service. It selects the service's set of rate limit rules.
    pub domain: Arc<str>,
    /// The filter's stage number. The filter uses only the `rate_limits` entries that have the same stage.
    pub stage: u32,
    /// The cluster of the rate limit service.
    pub cluster: Arc<str>,
    /// Timeout for calls to the service. Envoy's default is 20 ms.
    pub timeout: Duration,
    /// Whether requests are rejected with 500 when the service fails to respond.
    pub failure_mode_deny: bool,
    /// Response status for rejected requests. Envoy's default is 429.
    pub status: u16,
    /// Whether rejected gRPC requests get the status RESOURCE_EXHAUSTED instead of UNAVAILABLE.
    pub rate_limited_as_resource_exhausted: bool,
    /// Whether to send `x-ratelimit-*` headers (draft version 03).
    pub ratelimit_headers: bool,
    /// Whether the `x-envoy-ratelimited` header is omitted from rejections.
    pub disable_x_envoy_ratelimited_header: bool,
}

/// An entry in the `rate_limits` of a route or virtual host: actions that generate one descriptor.
#[derive(Clone, Debug, PartialEq)]
pub struct RateLimit {
    /// The stage number. This entry applies only to rate limit filters that have the same stage.
    pub stage: u32,
    /// The actions, each of which adds one entry to the descriptor. If an action yields no entry and cannot be skipped,
    /// the whole descriptor is omitted.
    pub actions: Vec<DescriptorAction>,
}

/// A rate limit action, which adds one entry to a descriptor.
#[derive(Clone, Debug, PartialEq)]
pub enum DescriptorAction {
    /// Adds a `source_cluster` entry to the rate limit descriptor. Its value is the proxy's own service cluster name
    /// (`--service-cluster`).
    SourceCluster,
    /// Adds a `destination_cluster` entry to the rate limit descriptor. Its value is the name of the upstream cluster
    /// that the route selected.
    DestinationCluster,
    /// A request header's value.
    RequestHeader {
        /// The header name.
        header: Arc<str>,
        /// The entry's key.
        key: Arc<str>,
        /// What happens if the header is absent. If true, only this entry is omitted. If false, the whole descriptor is
        /// omitted.
        skip_if_absent: bool,
    },
    /// Adds a `remote_address` entry to the rate limit descriptor. Its value is the client's IP address.
    RemoteAddress,
    /// Adds a `masked_remote_address` entry, whose value is the client's address masked to a network prefix.
    MaskedRemoteAddress {
        /// Prefix length for IPv4 addresses.
        v4_bits: u8,
        /// Prefix length for IPv6 addresses.
        v6_bits: u8,
    },
    /// Adds an entry with a fixed key and value to the rate limit descriptor.
    GenericKey {
        /// The entry's key; Envoy's default is `generic_key`.
        key: Arc<str>,
        /// The entry's value.
        value: Arc<str>,
    },
    /// Adds an entry with a fixed value if the request has (or lacks) certain headers.
    HeaderValueMatch(HeaderValueMatch),
    /// Adds an entry with a fixed value if the request has (or lacks) certain query parameters.
    QueryParameterValueMatch {
        /// The entry's key; Envoy's default is `query_match`.
        key: Arc<str>,
        /// The entry's value.
        value: Arc<str>,
        /// Whether the entry is added when all parameters match (true) or when they do not (false).
        expect_match: bool,
        /// The query parameter matchers.
        parameters: Vec<QueryMatcher>,
    },
}

/// A rate limit action that adds an entry with a fixed value if the request has (or lacks) certain headers.
#[derive(Clone, Debug, PartialEq)]
pub struct HeaderValueMatch {
    /// The entry's key; Envoy's default is `header_match`.
    pub key: Arc<str>,
    /// The entry's value.
    pub value: Arc<str>,
    /// Whether the entry is added when all headers match (true) or when they do not (false).
    pub expect_match: bool,
    /// The header matchers.
    pub headers: Vec<HeaderMatcher>,
}

/// The key-value entries that make up one rate limit descriptor.
pub type Entries = Vec<DescriptorEntry>;
