//! Retry state of a request: retry conditions, retry limits, jittered exponential backoff and previously attempted
//! hosts.

mod condition;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;
use rand_core::Rng;

use crate::circuit_breaker::{CircuitBreaker, Permit, Resource};
use crate::config::{
    Priority, ResetHeaderFormat, RetryOn, RetryPolicy, matches_any, matches_header, matches_values,
};
use crate::decimal::parse_number;
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::upstream::{ClusterStats, Host};

pub(crate) use condition::grpc_status;
pub use condition::{ResetReason, grpc_to_http};

const RETRY_ON: HeaderName = HeaderName::from_static("x-envoy-retry-on");
const RETRY_GRPC_ON: HeaderName = HeaderName::from_static("x-envoy-retry-grpc-on");
const MAX_RETRIES: HeaderName = HeaderName::from_static("x-envoy-max-retries");
const RETRIABLE_CODES: HeaderName = HeaderName::from_static("x-envoy-retriable-status-codes");
const RETRIABLE_HEADERS: HeaderName = HeaderName::from_static("x-envoy-retriable-header-names");
const RATE_LIMITED: HeaderName = HeaderName::from_static("x-envoy-ratelimited");

/// The retry decision for a failed attempt or a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The result does not meet any retry condition.
    No,
    /// Retry after this backoff.
    After(Duration),
    /// The result is retriable, but the request has used all its retries.
    LimitExceeded,
    /// The result is retriable, but the cluster's retry circuit breaker or retry budget is exhausted.
    Overflow,
}

/// The retry state of one request.
#[derive(Debug)]
pub struct RetryState {
    policy: Arc<RetryPolicy>,
    on: RetryOn,
    remaining: u64,
    extra_codes: Vec<u16>,
    extra_headers: Vec<HeaderName>,
    /// Upper bound of the next backoff in milliseconds.
    backoff_bound_ms: u64,
    /// The permit that counts the current retry against the cluster's circuit breaker. It is held while the retry waits
    /// for its backoff and while the retry is in flight.
    permit: Option<Permit>,
    tried: Vec<Arc<Host>>,
}

impl RetryState {
    /// Creates the retry state for a request and removes the request's `x-envoy-*` retry headers. Returns `None` if
    /// neither the policy nor those headers set a retry condition. The caller can pass `has_control_headers` as false
    /// to skip the header lookups if it knows that the request has no such headers.
    pub fn of(
        policy: Option<&Arc<RetryPolicy>>,
        head: &mut RequestHead,
        has_control_headers: bool,
    ) -> Option<RetryState> {
        if !has_control_headers {
            let policy = policy.filter(|policy| policy.retry_on != RetryOn::default())?;
            return Some(RetryState::merged(
                policy.clone(),
                policy.retry_on,
                head,
                false,
            ));
        }
        let by_header =
            head.headers.contains_key(&RETRY_ON) || head.headers.contains_key(&RETRY_GRPC_ON);
        let on = policy.map_or(RetryOn::default(), |policy| policy.retry_on);
        let retries = (by_header || on != RetryOn::default()).then(|| {
            let policy = policy.cloned().unwrap_or_default();
            RetryState::merged(policy, on, head, true)
        });
        for name in [&RETRY_ON, &RETRY_GRPC_ON, &MAX_RETRIES] {
            head.headers.remove(name);
        }
        head.headers.remove(&RETRIABLE_CODES);
        head.headers.remove(&RETRIABLE_HEADERS);
        retries
    }

    fn merged(
        policy: Arc<RetryPolicy>,
        on: RetryOn,
        head: &RequestHead,
        has_control_headers: bool,
    ) -> RetryState {
        let text = |name: &HeaderName| {
            has_control_headers
                .then(|| head.headers.get(name))
                .flatten()
                .and_then(|value| value.to_str().ok())
                .unwrap_or("")
        };
        let mut on = on;
        on.0 |= RetryOn::parse_http(text(&RETRY_ON)).0;
        on.0 |= RetryOn::parse_grpc(text(&RETRY_GRPC_ON)).0;

        let headers = &policy.retriable_request_headers;
        if !headers.is_empty() && !headers.iter().any(|matcher| matches_header(matcher, head)) {
            on = RetryOn::default();
        }
        let mut remaining = u64::from(policy.num_retries);
        if on != RetryOn::default()
            && let Some(requested) = parse_number(text(&MAX_RETRIES))
        {
            remaining = requested;
        }

        let list = |name: &HeaderName| {
            text(name)
                .split(',')
                .map(str::trim)
                .filter(|item| !item.is_empty())
                .map(str::to_owned)
                .collect::<Vec<String>>()
        };
        let base = millis(policy.base_interval).max(1);
        RetryState {
            on,
            remaining,
            extra_codes: list(&RETRIABLE_CODES)
                .iter()
                .filter_map(|code| code.parse().ok())
                .collect(),
            extra_headers: list(&RETRIABLE_HEADERS)
                .iter()
                .filter_map(|name| name.parse().ok())
                .collect(),
            backoff_bound_ms: base,
            permit: None,
            tried: Vec::new(),
            policy,
        }
    }

    /// Returns the retry policy.
    #[must_use]
    pub fn policy(&self) -> &RetryPolicy {
        &self.policy
    }

    /// Returns true if another attempt is possible.
    #[must_use]
    pub fn can_retry(&self) -> bool {
        self.on != RetryOn::default() && self.remaining > 0
    }

    /// Returns the previously attempted hosts.
    #[must_use]
    pub fn tried(&self) -> &[Arc<Host>] {
        &self.tried
    }

    /// Records an attempted host.
    pub fn record_host(&mut self, host: &Arc<Host>) {
        self.tried.push(host.clone());
    }

    /// Decides whether to retry after a response head.
    pub fn on_head(
        &mut self,
        status: u16,
        headers: &Headers,
        unix_nanos: u64,
        limits: Limits<'_>,
        rng: &mut dyn Rng,
    ) -> Decision {
        if !self.is_retriable_response(status, headers) {
            return self.no_retry(limits);
        }
        let requested = self.rate_limited_backoff(headers, unix_nanos);
        self.try_schedule_retry(requested, limits, rng)
    }

    /// Decides whether to retry an attempt that failed before a response. `started` is true if the request was sent to
    /// the host.
    pub fn on_reset(
        &mut self,
        reason: ResetReason,
        started: bool,
        limits: Limits<'_>,
        rng: &mut dyn Rng,
    ) -> Decision {
        if !self.on.matches_reset(reason, started) {
            return self.no_retry(limits);
        }
        self.try_schedule_retry(None, limits, rng)
    }

    fn no_retry(&mut self, limits: Limits<'_>) -> Decision {
        if self.permit.take().is_some() {
            ClusterStats::inc(&limits.stats.upstream_rq_retry_success);
        }
        Decision::No
    }

    fn try_schedule_retry(
        &mut self,
        requested: Option<Duration>,
        limits: Limits<'_>,
        rng: &mut dyn Rng,
    ) -> Decision {
        self.permit = None;
        if self.remaining == 0 {
            ClusterStats::inc(&limits.stats.upstream_rq_retry_limit_exceeded);
            return Decision::LimitExceeded;
        }

        self.remaining -= 1;
        let Some(permit) = limits
            .breaker
            .try_acquire(limits.priority, Resource::Retries)
        else {
            ClusterStats::inc(&limits.stats.upstream_rq_retry_overflow);
            return Decision::Overflow;
        };
        self.permit = Some(permit);
        ClusterStats::inc(&limits.stats.upstream_rq_retry);
        if let Some(requested) = requested {
            ClusterStats::inc(&limits.stats.upstream_rq_retry_backoff_ratelimited);
            // Wait at least as long as the response headers requested. Add up to 50% jitter, so that the retries of
            // many requests do not reach the upstream at the same time.
            let min_ms = millis(requested);
            let jitter_ms = rng.next_u64() % (min_ms / 2).max(1);
            return Decision::After(Duration::from_millis(min_ms.saturating_add(jitter_ms)));
        }

        ClusterStats::inc(&limits.stats.upstream_rq_retry_backoff_exponential);
        let bound = self.backoff_bound_ms;
        let max = millis(self.policy.max_interval).max(1);
        // As in Envoy, the upper bound of the backoff doubles with each retry until it reaches the maximum.
        self.backoff_bound_ms = if bound < max / 2 { bound * 2 } else { max };
        Decision::After(Duration::from_millis(rng.next_u64() % bound))
    }

    fn is_retriable_response(&self, status: u16, headers: &Headers) -> bool {
        if headers.contains_key(&RATE_LIMITED) {
            return self.on.contains(RetryOn::ENVOY_RATELIMITED);
        }
        if self.on.matches_status(status) {
            return true;
        }

        if self.on.contains(RetryOn::RETRIABLE_STATUS_CODES)
            && (self.policy.retriable_status_codes.contains(&status)
                || self.extra_codes.contains(&status))
        {
            return true;
        }

        if self.on.contains(RetryOn::RETRIABLE_HEADERS) {
            let configured =
                self.policy
                    .retriable_headers
                    .iter()
                    .any(|matcher| match &matcher.key {
                        Some(key) => matches_values(matcher, headers, key),
                        None => {
                            let status_value =
                                (&*matcher.name == ":status").then(|| status.to_string());
                            matches_any(matcher, status_value.into_iter().map(Cow::Owned))
                        }
                    });
            if configured
                || self
                    .extra_headers
                    .iter()
                    .any(|name| headers.contains_key(name))
            {
                return true;
            }
        }
        self.on.matches_grpc_status(headers)
    }

    /// Returns the retry delay that a rate-limited upstream requested in a response header such as `Retry-After`.
    /// Returns `None` if no delay was requested or if the delay exceeds the retry policy's maximum.
    fn rate_limited_backoff(&self, headers: &Headers, unix_nanos: u64) -> Option<Duration> {
        let limited = self.policy.rate_limited_back_off.as_ref()?;
        limited.reset_headers.iter().find_map(|reset| {
            let number = parse_number(headers.get(&reset.name)?.to_str().ok()?)?;
            let secs = match reset.format {
                ResetHeaderFormat::Seconds => number,
                ResetHeaderFormat::UnixTimestamp => {
                    number.checked_sub(unix_nanos / 1_000_000_000)?
                }
            };
            let wait = Duration::from_secs(secs);
            (!wait.is_zero() && wait <= limited.max_interval).then_some(wait)
        })
    }
}

/// The parts of an upstream cluster that a retry decision uses: the circuit breaker that limits retries, and the
/// statistics that count them.
#[derive(Clone, Copy, Debug)]
pub struct Limits<'a> {
    /// The cluster's circuit breaker.
    pub breaker: &'a CircuitBreaker,
    /// The cluster's statistics.
    pub stats: &'a ClusterStats,
    /// The request's routing priority.
    pub priority: Priority,
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
