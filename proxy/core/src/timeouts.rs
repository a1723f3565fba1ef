//! Request timeouts, derived from the route, the `x-envoy-*` request headers and `grpc-timeout`.

use std::time::Duration;

use http::{HeaderName, HeaderValue};

use crate::config::{DEFAULT_TIMEOUT, HttpConnectionManager, RetryPolicy, RouteForward};
use crate::decimal::parse_number;
use crate::head::RequestHead;
use crate::headers::Headers;

const TIMEOUT: HeaderName = HeaderName::from_static("x-envoy-upstream-rq-timeout-ms");
const PER_TRY_TIMEOUT: HeaderName =
    HeaderName::from_static("x-envoy-upstream-rq-per-try-timeout-ms");
const EXPECTED_TIMEOUT: HeaderName = HeaderName::from_static("x-envoy-expected-rq-timeout-ms");
const ALT_RESPONSE: HeaderName =
    HeaderName::from_static("x-envoy-upstream-rq-timeout-alt-response");
const STREAM_DURATION: HeaderName = HeaderName::from_static("x-envoy-upstream-stream-duration-ms");
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The upstream timeouts of a request. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    /// The route timeout, which covers all attempts. It runs from when the whole request has been received until the
    /// whole response has been received.
    pub global: Option<Duration>,
    /// Timeout of one attempt.
    pub per_try: Option<Duration>,
    /// Idle timeout of one attempt.
    pub per_try_idle: Option<Duration>,
    /// Maximum duration of an attempt's upstream stream.
    pub upstream_stream: Option<Duration>,
    /// Whether a timeout results in the status 204 instead of 504.
    pub alt_response: bool,
}

/// Truncates a timeout to whole milliseconds. Returns `None` for zero, which means unlimited.
fn non_zero_millis(duration: Duration) -> Option<Duration> {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    (millis > 0).then(|| Duration::from_millis(millis))
}

fn take_millis(headers: &mut Headers, name: &HeaderName) -> Option<Option<Duration>> {
    let value = headers.remove(name)?;
    let millis = value.to_str().ok().and_then(parse_number)?;
    Some(non_zero_millis(Duration::from_millis(millis)))
}

impl Timeouts {
    /// Computes the timeouts of a request and removes the request's `x-envoy-*` timeout headers. The caller can pass
    /// `has_control_headers` as false to skip the header lookups if it knows that the request has no such headers.
    pub(crate) fn of(
        forward: &RouteForward,
        policy: Option<&RetryPolicy>,
        cluster_max_stream: Option<Duration>,
        respect_expected: bool,
        head: &mut RequestHead,
        grpc: bool,
        has_control_headers: bool,
    ) -> Timeouts {
        let mut timeouts = Timeouts {
            per_try: policy
                .and_then(|policy| policy.per_try_timeout)
                .and_then(non_zero_millis),
            per_try_idle: policy
                .and_then(|policy| policy.per_try_idle_timeout)
                .and_then(non_zero_millis),
            upstream_stream: cluster_max_stream.and_then(non_zero_millis),
            ..Timeouts::default()
        };
        if !uses_stream_duration(forward) {
            timeouts.global = match forward.max_grpc_timeout {
                Some(max) if grpc => grpc_global(head, max, forward.grpc_timeout_offset),
                _ => non_zero_millis(forward.timeout.unwrap_or(DEFAULT_TIMEOUT)),
            };
        }

        if has_control_headers {
            timeouts.apply_header_overrides(respect_expected, &mut head.headers);
        }
        // A per-try timeout that is at least as long as the route timeout has no effect.
        if let (Some(per_try), Some(global)) = (timeouts.per_try, timeouts.global)
            && per_try >= global
        {
            timeouts.per_try = None;
        }
        timeouts
    }

    /// Applies the timeouts that the request headers specify.
    fn apply_header_overrides(&mut self, respect_expected: bool, headers: &mut Headers) {
        let expected = respect_expected
            .then(|| headers.get(&EXPECTED_TIMEOUT))
            .flatten()
            .and_then(|value| value.to_str().ok())
            .map(parse_number);
        match expected {
            Some(Some(millis)) => self.global = non_zero_millis(Duration::from_millis(millis)),
            Some(None) => {}
            None => {
                if let Some(requested) = take_millis(headers, &TIMEOUT) {
                    self.global = requested;
                }
            }
        }
        if let Some(requested) = take_millis(headers, &PER_TRY_TIMEOUT) {
            self.per_try = requested;
        }
        if let Some(requested) = take_millis(headers, &STREAM_DURATION) {
            self.upstream_stream = requested;
        }
        self.alt_response = headers.remove(&ALT_RESPONSE).is_some();
    }

    /// Sets the request headers that tell the upstream how much of the timeout remains. These are
    /// `x-envoy-expected-rq-timeout-ms` and, if the route configures a maximum gRPC timeout, `grpc-timeout`.
    pub(crate) fn set_upstream_headers(
        &self,
        forward: &RouteForward,
        elapsed: Duration,
        envoy_headers: bool,
        grpc: bool,
        headers: &mut Headers,
    ) {
        let Some(mut expected) = self.per_try.or(self.global) else {
            return;
        };
        if let Some(global) = self.global {
            expected = match global.checked_sub(elapsed) {
                Some(remaining) if !remaining.is_zero() => expected.min(remaining),
                // No time remains. Use 1 ms, because zero would mean unlimited.
                _ => Duration::from_millis(1),
            };
        }

        let millis = u64::try_from(expected.as_millis())
            .unwrap_or(u64::MAX)
            .max(1);
        if envoy_headers {
            headers.insert(EXPECTED_TIMEOUT, HeaderValue::from(millis));
        }

        if grpc
            && !uses_stream_duration(forward)
            && forward.max_grpc_timeout.is_some()
            && let Ok(value) = HeaderValue::from_str(&format_grpc_timeout(millis))
        {
            headers.insert(GRPC_TIMEOUT, value);
        }
    }
}

/// Returns true if the route applies the client's `grpc-timeout` header through its maximum stream duration. In that
/// case, the stream duration replaces the route timeout.
fn uses_stream_duration(forward: &RouteForward) -> bool {
    forward
        .max_stream_duration
        .is_some_and(|duration| duration.grpc_timeout_header_max.is_some())
}

fn grpc_global(head: &RequestHead, max: Duration, offset: Option<Duration>) -> Option<Duration> {
    let requested = grpc_timeout(head).map(|requested| match offset {
        Some(offset) if offset < requested => requested - offset,
        _ => requested,
    });
    match (requested.and_then(non_zero_millis), non_zero_millis(max)) {
        (Some(requested), Some(max)) => Some(requested.min(max)),
        (requested, max) => requested.or(max),
    }
}

/// Returns the route's maximum stream duration, falling back to the connection manager's setting.
pub(crate) fn max_stream_duration(
    hcm: &HttpConnectionManager,
    forward: Option<&RouteForward>,
    head: &RequestHead,
) -> Option<Duration> {
    let route_setting = forward.and_then(|forward| forward.max_stream_duration);
    if let Some(route_setting) = route_setting {
        if let Some(max) = route_setting.grpc_timeout_header_max
            && let Some(requested) = grpc_timeout(head)
        {
            let requested = match non_zero_millis(max) {
                Some(max) => requested.min(max),
                None => requested,
            };
            let requested = match route_setting.grpc_timeout_header_offset {
                Some(offset) if offset < requested => requested - offset,
                _ => requested,
            };
            return non_zero_millis(requested);
        }
        if let Some(duration) = route_setting.max_stream_duration {
            return non_zero_millis(duration);
        }
    }
    hcm.max_stream_duration.and_then(non_zero_millis)
}

/// Returns the route's stream idle timeout, falling back to the connection manager's setting.
pub(crate) fn stream_idle(
    hcm: &HttpConnectionManager,
    forward: Option<&RouteForward>,
) -> Option<Duration> {
    non_zero_millis(
        forward
            .and_then(|forward| forward.idle_timeout)
            .unwrap_or(hcm.stream_idle_timeout),
    )
}

/// Parses the `grpc-timeout` header: at most eight digits and a unit.
pub(crate) fn grpc_timeout(head: &RequestHead) -> Option<Duration> {
    let value = head.headers.get(&GRPC_TIMEOUT)?.to_str().ok()?;
    let unit = value.chars().last()?;
    let digits = value.get(..value.len() - unit.len_utf8())?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let number = parse_number(digits)?;
    Some(match unit {
        'H' => Duration::from_secs(number * 3600),
        'M' => Duration::from_secs(number * 60),
        'S' => Duration::from_secs(number),
        'm' => Duration::from_millis(number),
        // Round up to whole milliseconds.
        'u' => Duration::from_millis(number.div_ceil(1000)),
        'n' => Duration::from_millis(number.div_ceil(1_000_000)),
        _ => return None,
    })
}

/// Formats a `grpc-timeout` value, switching to larger units to stay within eight digits.
fn format_grpc_timeout(millis: u64) -> String {
    const MAX_VALUE: u64 = 99_999_999;
    if millis <= MAX_VALUE {
        return format!("{millis}m");
    }
    let secs = millis / 1000;
    if secs <= MAX_VALUE {
        return format!("{secs}S");
    }
    let minutes = secs / 60;
    if minutes <= MAX_VALUE {
        return format!("{minutes}M");
    }
    format!("{}H", (minutes / 60).min(MAX_VALUE))
}
