//! Configuration of the CORS and fault injection filters, and filter overrides per virtual host, route or weighted
//! cluster.

use std::sync::Arc;
use std::time::Duration;

use super::matcher::{Fraction, HeaderMatcher, StringMatcher};
use super::rate_limit::LocalRateLimit;

/// Envoy's CORS policy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CorsPolicy {
    /// Origins that are allowed.
    pub allow_origins: Vec<StringMatcher>,
    /// Value of `access-control-allow-methods`. `None` omits the header.
    pub allow_methods: Option<Arc<str>>,
    /// Value of `access-control-allow-headers`.
    pub allow_headers: Option<Arc<str>>,
    /// Value of `access-control-expose-headers`.
    pub expose_headers: Option<Arc<str>>,
    /// Value of `access-control-max-age`, in seconds.
    pub max_age: Option<Arc<str>>,
    /// Whether to send `access-control-allow-credentials: true`.
    pub allow_credentials: Option<bool>,
    /// Fraction of requests for which the policy is enforced. `None` is all requests.
    pub enabled: Option<Fraction>,
    /// Fraction of requests for which the policy runs in shadow mode: it is evaluated, but the result only updates
    /// statistics. Shadow mode applies only to requests for which the policy is not enforced.
    pub shadow_enabled: Option<Fraction>,
    /// Whether a preflight request with a non-matching origin is forwarded upstream. Envoy's default is true.
    pub forward_not_matching_preflights: Option<bool>,
    /// Whether Private Network Access preflight requests are allowed.
    pub allow_private_network_access: bool,
}

/// Configuration of Envoy's HTTP fault injection filter.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FaultPolicy {
    /// Delay to inject before forwarding.
    pub delay: Option<FaultDelay>,
    /// Error response to send instead of forwarding.
    pub abort: Option<FaultAbort>,
    /// If set, faults are injected only into requests that are routed to the upstream cluster with this name.
    pub upstream_cluster: Option<Arc<str>>,
    /// Limits faults to requests with these headers.
    pub headers: Vec<HeaderMatcher>,
    /// Limits faults to requests whose `x-envoy-downstream-service-node` is in this list.
    pub downstream_nodes: Vec<Arc<str>>,
    /// Maximum number of concurrently active faults. `None` is unlimited.
    pub max_active_faults: Option<u32>,
}

/// An injected delay and the fraction of requests that it affects.
#[derive(Clone, Debug, PartialEq)]
pub enum FaultDelay {
    /// A fixed delay for a fraction of requests.
    Fixed {
        /// Length of the delay.
        delay: Duration,
        /// Fraction of requests to delay.
        share: Fraction,
    },
    /// The request header `x-envoy-fault-delay-request` specifies the delay in milliseconds.
    Header {
        /// Maximum fraction of requests to delay. A client can lower it with the request header
        /// `x-envoy-fault-delay-request-percentage`.
        share: Fraction,
    },
}

/// An injected error response and the fraction of requests that it affects.
#[derive(Clone, Debug, PartialEq)]
pub enum FaultAbort {
    /// An HTTP status for a fraction of requests.
    Http {
        /// The HTTP status code.
        status: u16,
        /// Fraction of requests to abort.
        share: Fraction,
    },
    /// A gRPC status for a fraction of requests.
    Grpc {
        /// The gRPC status code.
        status: u32,
        /// Fraction of requests to abort.
        share: Fraction,
    },
    /// The request header `x-envoy-fault-abort-request` or `x-envoy-fault-abort-grpc-request` specifies the status.
    Header {
        /// Maximum fraction of requests to abort. `x-envoy-fault-abort-request-percentage` can lower it.
        share: Fraction,
    },
}

/// Overrides of HTTP filter settings (Envoy's `typed_per_filter_config`) that are attached to a weighted cluster, a
/// route, a virtual host or a route configuration. They take precedence in that order. If none of them has a setting,
/// the filter's own configuration applies.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FilterOverrides {
    /// Override for the fault injection filter.
    pub fault: Option<Arc<FaultPolicy>>,
    /// Override for the CORS filter.
    pub cors: Option<Arc<CorsPolicy>>,
    /// Override for the local rate limit filter.
    pub local_rate_limit: Option<Arc<LocalRateLimit>>,
    /// Names of the filters that are disabled at this level.
    pub disabled: Vec<Arc<str>>,
}
