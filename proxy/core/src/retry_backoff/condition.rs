//! Retry conditions (`retry_on`) and upstream reset reasons.

use crate::config::RetryOn;
use crate::headers::Headers;

/// The reason why an attempt failed without a complete response, like Envoy's `StreamResetReason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetReason {
    /// A circuit breaker rejected the attempt. Such an attempt is never retried.
    Overflow,
    /// The connection failed because of a local error.
    LocalConnectionFailure,
    /// The connection failed because of the remote host or the network.
    RemoteConnectionFailure,
    /// The connection attempt timed out.
    ConnectionTimeout,
    /// The connection was closed.
    ConnectionTermination,
    /// The host reset the stream.
    RemoteReset,
    /// The host reset the stream with REFUSED_STREAM.
    RemoteRefusedStream,
    /// The proxy reset the stream, for example after a per-try timeout.
    LocalReset,
    /// The response had a protocol error.
    ProtocolError,
}

impl ResetReason {
    /// Returns Envoy's text for the reset reason.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            ResetReason::Overflow => "overflow",
            ResetReason::LocalConnectionFailure => "local connection failure",
            ResetReason::RemoteConnectionFailure => "remote connection failure",
            ResetReason::ConnectionTimeout => "connection timeout",
            ResetReason::ConnectionTermination => "connection termination",
            ResetReason::RemoteReset => "remote reset",
            ResetReason::RemoteRefusedStream => "remote refused stream reset",
            ResetReason::LocalReset => "local reset",
            ResetReason::ProtocolError => "protocol error",
        }
    }

    /// Returns true if no connection was established.
    #[must_use]
    pub fn is_connection_failure(self) -> bool {
        matches!(
            self,
            ResetReason::LocalConnectionFailure
                | ResetReason::RemoteConnectionFailure
                | ResetReason::ConnectionTimeout
        )
    }
}

macro_rules! conditions {
    ($($bit:literal $name:ident $text:literal $group:ident;)*) => {
        impl RetryOn {
            $(#[doc = concat!("`", $text, "`")] pub const $name: RetryOn = RetryOn(1 << $bit);)*

            /// Parses comma-separated HTTP retry conditions. Unknown names are ignored, as they are when Envoy parses
            /// the `x-envoy-retry-on` request header.
            #[must_use]
            pub fn parse_http(text: &str) -> RetryOn {
                let mut all = RetryOn::default();
                for name in text.split(',').map(str::trim) {
                    $(if $group == Group::Http && name == $text { all.0 |= Self::$name.0; })*
                }
                all
            }

            /// Parses comma-separated gRPC retry conditions.
            #[must_use]
            pub fn parse_grpc(text: &str) -> RetryOn {
                let mut all = RetryOn::default();
                for name in text.split(',').map(str::trim) {
                    $(if $group == Group::Grpc && name == $text { all.0 |= Self::$name.0; })*
                }
                all
            }
        }
    };
}

#[derive(PartialEq)]
enum Group {
    Http,
    Grpc,
}

const HTTP: Group = Group::Http;
const GRPC: Group = Group::Grpc;

conditions! {
    0 FIVE_XX "5xx" HTTP;
    1 GATEWAY_ERROR "gateway-error" HTTP;
    2 CONNECT_FAILURE "connect-failure" HTTP;
    3 RETRIABLE_4XX "retriable-4xx" HTTP;
    4 REFUSED_STREAM "refused-stream" HTTP;
    5 RETRIABLE_STATUS_CODES "retriable-status-codes" HTTP;
    6 RESET "reset" HTTP;
    7 RESET_BEFORE_REQUEST "reset-before-request" HTTP;
    8 RETRIABLE_HEADERS "retriable-headers" HTTP;
    9 ENVOY_RATELIMITED "envoy-ratelimited" HTTP;
    10 HTTP3_POST_CONNECT_FAILURE "http3-post-connect-failure" HTTP;
    11 GRPC_CANCELLED "cancelled" GRPC;
    12 GRPC_DEADLINE_EXCEEDED "deadline-exceeded" GRPC;
    13 GRPC_INTERNAL "internal" GRPC;
    14 GRPC_RESOURCE_EXHAUSTED "resource-exhausted" GRPC;
    15 GRPC_UNAVAILABLE "unavailable" GRPC;
}

impl RetryOn {
    /// Parses a mix of HTTP and gRPC conditions, as in a route's `retry_on`.
    #[must_use]
    pub fn parse_any(text: &str) -> RetryOn {
        RetryOn(RetryOn::parse_http(text).0 | RetryOn::parse_grpc(text).0)
    }

    /// Returns true if all conditions of `other` are set.
    #[must_use]
    pub fn contains(self, other: RetryOn) -> bool {
        self.0 & other.0 == other.0
    }

    pub(super) fn matches_status(self, status: u16) -> bool {
        (self.contains(RetryOn::FIVE_XX) && (500..600).contains(&status))
            || (self.contains(RetryOn::GATEWAY_ERROR) && matches!(status, 502..=504))
            || (self.contains(RetryOn::RETRIABLE_4XX) && status == 409)
    }

    pub(super) fn matches_reset(self, reason: ResetReason, started: bool) -> bool {
        if reason == ResetReason::Overflow {
            return false;
        }
        self.contains(RetryOn::RESET)
            || (self.contains(RetryOn::RESET_BEFORE_REQUEST) && !started)
            || self.contains(RetryOn::FIVE_XX)
            || self.contains(RetryOn::GATEWAY_ERROR)
            || (self.contains(RetryOn::REFUSED_STREAM)
                && reason == ResetReason::RemoteRefusedStream)
            || (self.contains(RetryOn::CONNECT_FAILURE) && reason.is_connection_failure())
    }

    pub(super) fn matches_grpc_status(self, headers: &Headers) -> bool {
        const STATUSES: [(u64, RetryOn); 5] = [
            (1, RetryOn::GRPC_CANCELLED),
            (4, RetryOn::GRPC_DEADLINE_EXCEEDED),
            (8, RetryOn::GRPC_RESOURCE_EXHAUSTED),
            (13, RetryOn::GRPC_INTERNAL),
            (14, RetryOn::GRPC_UNAVAILABLE),
        ];
        grpc_status(headers).is_some_and(|status| {
            STATUSES
                .iter()
                .any(|(of, condition)| *of == status && self.contains(*condition))
        })
    }
}

/// Returns the `grpc-status` of headers or trailers.
pub(crate) fn grpc_status(headers: &Headers) -> Option<u64> {
    headers
        .get("grpc-status")
        .and_then(|value| value.to_str().ok())
        .and_then(crate::decimal::parse_number)
}

/// Converts a gRPC status to the equivalent HTTP status, for use in outlier detection.
#[must_use]
pub fn grpc_to_http(status: u64) -> u16 {
    match status {
        0 => 200,
        1 => 499,
        3 | 9 | 11 => 400,
        4 => 504,
        5 => 404,
        6 | 10 => 409,
        7 => 403,
        8 => 429,
        12 => 501,
        14 => 503,
        16 => 401,
        _ => 500,
    }
}
