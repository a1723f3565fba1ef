//! Envoy's response flags.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

/// A set of response flags. As in Envoy, they are displayed in the order in which they were set. Equality ignores that
/// order.
#[derive(Clone, Copy, Default)]
pub struct Flags {
    bits: u32,
    /// The order in which the response flags were set, packed into five bits per flag. Each five-bit slot holds the
    /// flag's bit index in `bits` plus one. The flag that was set first is in the lowest slot.
    order: u64,
}

/// Maximum number of flags whose order is recorded. Real requests set far fewer flags.
const MAX_ORDERED_FLAGS: u32 = 12;

impl PartialEq for Flags {
    fn eq(&self, other: &Flags) -> bool {
        self.bits == other.bits
    }
}

impl Eq for Flags {}

impl PartialOrd for Flags {
    fn partial_cmp(&self, other: &Flags) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Flags {
    fn cmp(&self, other: &Flags) -> Ordering {
        self.bits.cmp(&other.bits)
    }
}

impl Hash for Flags {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bits.hash(state);
    }
}

macro_rules! flags {
    ($($bit:literal $name:ident $short:literal $long:literal $doc:literal;)*) => {
        impl Flags {
            $(#[doc = $doc] pub const $name: Flags = Flags { bits: 1 << $bit, order: $bit + 1 };)*
        }
        /// The short and long name of each flag, indexed by its number.
        const NAMES: &[(&str, &str)] = &[$(($short, $long),)*];
    };
}

flags! {
    0 FAILED_LOCAL_HEALTH_CHECK "LH" "FailedLocalHealthCheck" "The local service failed its health check.";
    1 NO_HEALTHY_UPSTREAM "UH" "NoHealthyUpstream" "The cluster has no healthy host.";
    2 UPSTREAM_REQUEST_TIMEOUT "UT" "UpstreamRequestTimeout" "The upstream request timed out.";
    3 LOCAL_RESET "LR" "LocalReset" "The proxy reset the connection.";
    4 UPSTREAM_REMOTE_RESET "UR" "UpstreamRemoteReset" "The upstream reset the stream.";
    5 UPSTREAM_CONNECTION_FAILURE "UF" "UpstreamConnectionFailure" "Connecting to the upstream failed.";
    6 UPSTREAM_CONNECTION_TERMINATION "UC" "UpstreamConnectionTermination" "The upstream closed the connection.";
    7 UPSTREAM_OVERFLOW "UO" "UpstreamOverflow" "A circuit breaker rejected the request.";
    8 NO_ROUTE_FOUND "NR" "NoRouteFound" "No route (or filter chain) matches.";
    9 DELAY_INJECTED "DI" "DelayInjected" "Fault injection delayed the request.";
    10 FAULT_INJECTED "FI" "FaultInjected" "Fault injection aborted the request.";
    11 RATE_LIMITED "RL" "RateLimited" "A rate limit rejected the request.";
    12 UNAUTHORIZED_EXTERNAL "UAEX" "UnauthorizedExternalService" "The external authorization service denied the request.";
    13 RATE_LIMIT_SERVICE_ERROR "RLSE" "RateLimitServiceError" "The rate limit service failed.";
    14 DOWNSTREAM_CONNECTION_TERMINATION "DC" "DownstreamConnectionTermination" "The client closed the connection.";
    15 UPSTREAM_RETRY_LIMIT_EXCEEDED "URX" "UpstreamRetryLimitExceeded" "The limit on retries or connection attempts was reached.";
    16 STREAM_IDLE_TIMEOUT "SI" "StreamIdleTimeout" "The stream idle timeout expired.";
    17 INVALID_ENVOY_REQUEST_HEADERS "IH" "InvalidEnvoyRequestHeaders" "A strictly checked header was invalid.";
    18 DOWNSTREAM_PROTOCOL_ERROR "DPE" "DownstreamProtocolError" "The downstream request had a protocol error.";
    19 UPSTREAM_MAX_STREAM_DURATION "UMSDR" "UpstreamMaxStreamDurationReached" "The upstream stream reached its maximum duration.";
    20 RESPONSE_FROM_CACHE "RFCF" "ResponseFromCacheFilter" "The response was served from a cache.";
    21 NO_FILTER_CONFIG_FOUND "NFCF" "NoFilterConfigFound" "A filter's configuration did not arrive.";
    22 DURATION_TIMEOUT "DT" "DurationTimeout" "The stream or connection reached its maximum duration.";
    23 UPSTREAM_PROTOCOL_ERROR "UPE" "UpstreamProtocolError" "The upstream response had a protocol error.";
    24 NO_CLUSTER_FOUND "NC" "NoClusterFound" "The route's cluster does not exist.";
    25 OVERLOAD_MANAGER "OM" "OverloadManagerTerminated" "This proxy is overloaded.";
    26 DNS_RESOLUTION_FAILED "DF" "DnsResolutionFailed" "DNS resolution failed.";
    27 DROP_OVERLOAD "DO" "DropOverload" "The control plane configured a fraction of requests to be dropped.";
    28 DOWNSTREAM_REMOTE_RESET "DR" "DownstreamRemoteReset" "The client reset the stream.";
    29 UNCONDITIONAL_DROP_OVERLOAD "UDO" "UnconditionalDropOverload" "The control plane configured all requests to be dropped.";
}

impl Flags {
    /// The empty set.
    pub const NONE: Flags = Flags { bits: 0, order: 0 };

    /// Returns true if no flag is set.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.bits == 0
    }

    /// Adds the flags of `other` that are not yet set, preserving their order.
    pub fn insert(&mut self, other: Flags) {
        for number in other.numbers() {
            if self.bits & (1 << number) == 0 {
                let position = self.bits.count_ones();
                if position < MAX_ORDERED_FLAGS {
                    self.order |= u64::from(number + 1) << (5 * position);
                }
                self.bits |= 1 << number;
            }
        }
    }

    /// Returns true if all flags of `other` are set.
    #[must_use]
    pub fn contains(self, other: Flags) -> bool {
        self.bits & other.bits == other.bits
    }

    /// Returns a wrapper that displays the long flag names.
    #[must_use]
    pub fn long(self) -> LongFlags {
        LongFlags(self)
    }

    /// Returns the bit indexes of the response flags that are set, in the order in which they were set.
    fn numbers(self) -> impl Iterator<Item = u32> {
        (0..self.bits.count_ones().min(MAX_ORDERED_FLAGS)).filter_map(move |position| {
            let number = (self.order >> (5 * position)) & 31;
            u32::try_from(number).ok()?.checked_sub(1)
        })
    }

    fn write(self, out: &mut fmt::Formatter<'_>, long: bool) -> fmt::Result {
        if self.is_empty() {
            return out.write_str("-");
        }
        for (position, number) in self.numbers().enumerate() {
            if position > 0 {
                out.write_str(",")?;
            }
            let (short, name) = NAMES[number as usize];
            out.write_str(if long { name } else { short })?;
        }
        Ok(())
    }
}

impl std::ops::BitOr for Flags {
    type Output = Flags;

    fn bitor(self, other: Flags) -> Flags {
        let mut both = self;
        both.insert(other);
        both
    }
}

/// Displays the short names separated by commas, or `-` for the empty set.
impl fmt::Display for Flags {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(out, false)
    }
}

impl fmt::Debug for Flags {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(out, false)
    }
}

/// Displays the long flag names separated by commas, or `-` for the empty set.
#[derive(Clone, Copy)]
pub struct LongFlags(Flags);

impl fmt::Display for LongFlags {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.write(out, true)
    }
}
