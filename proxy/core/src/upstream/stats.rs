//! Cluster statistics, with Envoy's counter names.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    (@name $name:ident) => { stringify!($name) };
    (@name $name:ident $text:literal) => { $text };
    ($($name:ident $(= $text:literal)? $doc:literal;)*) => {
        /// The counters of a cluster. Each name is the part of Envoy's stat name that follows `cluster.NAME.`.
        #[derive(Debug, Default)]
        pub struct ClusterStats {
            $(#[doc = $doc] pub $name: AtomicU64,)*
        }

        impl ClusterStats {
            /// Returns the name and value of every counter, in a fixed order.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((counters!(@name $name $($text)?), self.$name.load(Ordering::Relaxed)),)*].into_iter()
            }
        }
    };
}

counters! {
    upstream_rq_total "Attempts that were assigned to a connection.";
    upstream_rq_completed "Requests that got a response, from a host or as a local reply.";
    upstream_rq_pending_total "Requests that waited for a connection.";
    upstream_rq_pending_overflow "Requests rejected by the `max_pending_requests` circuit breaker.";
    upstream_rq_active_overflow "Requests rejected by the `max_requests` circuit breaker.";
    upstream_rq_pending_failure_eject "Pending requests that failed because a connection failed.";
    upstream_rq_cancelled "Pending requests that were cancelled.";
    upstream_rq_timeout "Requests that reached the route timeout.";
    upstream_rq_per_try_timeout "Attempts that reached the per-try timeout.";
    upstream_rq_per_try_idle_timeout "Attempts that reached the per-try idle timeout.";
    upstream_rq_max_duration_reached "Attempts that reached the maximum stream duration.";
    upstream_rq_rx_reset "Attempts reset by hosts.";
    upstream_rq_tx_reset "Attempts reset by the proxy.";
    upstream_rq_retry "Retries.";
    upstream_rq_retry_success "Retries whose result needed no further retry.";
    upstream_rq_retry_overflow "Retries rejected by the circuit breaker or the retry budget.";
    upstream_rq_retry_limit_exceeded "Requests that exhausted their retries.";
    upstream_rq_retry_backoff_exponential "Retries with exponential backoff.";
    upstream_rq_retry_backoff_ratelimited "Retries whose backoff came from a response header.";
    retry_or_shadow_abandoned "Requests too large to buffer for retries or mirrors.";
    upstream_cx_total "Upstream connections opened.";
    upstream_cx_overflow "Connection attempts that reached the connection circuit breaker.";
    upstream_cx_pool_overflow "Requests rejected by the `max_connection_pools` circuit breaker.";
    upstream_cx_none_healthy "Requests for which no host was available.";
    upstream_cx_connect_fail "Connection attempts that failed.";
    upstream_cx_connect_timeout "Connection attempts that timed out.";
    lb_healthy_panic "Host selections in panic mode.";
    lb_recalculate_zone_structures "Rebuilds of the load balancer.";
    lb_subsets_fallback "Host selections that used the subset fallback policy.";
    lb_subsets_selected "Host selections within a matching subset.";
    upstream_rq_drop_overload "Requests dropped because of `drop_overloads` from the control plane.";
    ratelimit_ok = "ratelimit.ok" "Requests that the rate limit service allowed.";
    ratelimit_over_limit = "ratelimit.over_limit" "Requests that the rate limit service rejected.";
    ratelimit_error = "ratelimit.error" "Failed calls to the rate limit service.";
    ratelimit_failure_mode_allowed = "ratelimit.failure_mode_allowed" "Requests allowed although the call to the rate limit service failed.";
    upstream_rq_2xx "Responses with a 2xx status.";
    upstream_rq_3xx "Responses with a 3xx status.";
    upstream_rq_4xx "Responses with a 4xx status.";
    upstream_rq_5xx "Responses with a 5xx status.";
}

impl ClusterStats {
    /// Increments a counter.
    pub fn inc(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a completed response and its status class.
    pub fn record_response(&self, status: u16) {
        Self::inc(&self.upstream_rq_completed);
        match status {
            200..=299 => Self::inc(&self.upstream_rq_2xx),
            300..=399 => Self::inc(&self.upstream_rq_3xx),
            400..=499 => Self::inc(&self.upstream_rq_4xx),
            500..=599 => Self::inc(&self.upstream_rq_5xx),
            _ => {}
        }
    }
}
