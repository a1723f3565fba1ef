//! Per-host state of outlier detection.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::Reason;
use crate::config::OutlierDetection;
use crate::time::Nanos;

/// Request counts for one sweep interval.
#[derive(Debug, Default)]
struct Bucket {
    total: AtomicU64,
    success: AtomicU64,
}

impl Bucket {
    fn count(&self, success: bool) {
        self.total.fetch_add(1, Ordering::Relaxed);
        if success {
            self.success.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the success and total counts, and resets them for the next interval.
    fn take(&self) -> (u64, u64) {
        (
            self.success.swap(0, Ordering::Relaxed),
            self.total.swap(0, Ordering::Relaxed),
        )
    }
}

/// The outlier detection state of one upstream host. Worker threads update the counters without a lock. Ejecting the
/// host requires the lock of the cluster's outlier detector.
#[derive(Debug, Default)]
pub struct Monitor {
    ejected: AtomicBool,
    ejected_at: AtomicU64,
    /// Time of the last un-ejection, or zero if there was none.
    unejected_at: AtomicU64,
    jitter: AtomicU64,
    /// The multiplier for the base ejection time. It grows with each ejection and decreases while the host is not
    /// ejected.
    backoff: AtomicU32,
    ejections: AtomicU32,
    consecutive_5xx: AtomicU32,
    consecutive_gateway: AtomicU32,
    consecutive_local: AtomicU32,
    external: Bucket,
    local: Bucket,
}

impl Monitor {
    /// Returns true if the host is ejected.
    #[must_use]
    pub fn is_ejected(&self) -> bool {
        self.ejected.load(Ordering::Relaxed)
    }

    /// Returns the time of the last ejection.
    #[must_use]
    pub fn ejected_at(&self) -> Nanos {
        Nanos(self.ejected_at.load(Ordering::Relaxed))
    }

    /// Returns how many times the host has been ejected.
    #[must_use]
    pub fn ejections(&self) -> u32 {
        self.ejections.load(Ordering::Relaxed)
    }

    /// Returns when the host's ejection expires. The first periodic outlier check (sweep) after that time un-ejects the
    /// host.
    #[must_use]
    pub fn ejection_expiry(&self, config: &OutlierDetection) -> Nanos {
        let multiplier = self.backoff.load(Ordering::Relaxed);
        let ejection_time = config
            .base_ejection_time
            .saturating_mul(multiplier)
            .min(config.max_ejection_time.max(config.base_ejection_time));
        self.ejected_at()
            .after(ejection_time)
            .after(Duration::from_nanos(self.jitter.load(Ordering::Relaxed)))
    }

    /// Copies the ejection state from `other`, which is the monitor of an earlier host that had the same address.
    pub(crate) fn inherit(&self, other: &Monitor) {
        let copy = |to: &AtomicU64, from: &AtomicU64| {
            to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
        };
        copy(&self.ejected_at, &other.ejected_at);
        copy(&self.unejected_at, &other.unejected_at);
        copy(&self.jitter, &other.jitter);
        self.backoff
            .store(other.backoff.load(Ordering::Relaxed), Ordering::Relaxed);
        self.ejections.store(other.ejections(), Ordering::Relaxed);
        self.ejected.store(other.is_ejected(), Ordering::Relaxed);
    }

    /// Un-ejects the host because outlier detection was disabled.
    pub(crate) fn release(&self) {
        if self.is_ejected() {
            self.ejected.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn external_success(&self) {
        self.external.count(true);
        self.consecutive_5xx.store(0, Ordering::Relaxed);
        self.consecutive_gateway.store(0, Ordering::Relaxed);
    }

    /// Records a 5xx response. Returns the updated counts of consecutive 5xx responses and consecutive gateway
    /// failures.
    pub(super) fn external_failure(&self, gateway: bool) -> (u32, u32) {
        self.external.count(false);
        let gateway_failures = if gateway {
            increment(&self.consecutive_gateway)
        } else {
            self.consecutive_gateway.store(0, Ordering::Relaxed);
            0
        };
        (increment(&self.consecutive_5xx), gateway_failures)
    }

    pub(super) fn local_success(&self) {
        self.local.count(true);
        self.consecutive_local.store(0, Ordering::Relaxed);
    }

    pub(super) fn local_failure(&self) -> u32 {
        self.local.count(false);
        increment(&self.consecutive_local)
    }

    pub(super) fn reset_consecutive(&self, reason: Reason) {
        let counter = match reason {
            Reason::Consecutive5xx => &self.consecutive_5xx,
            Reason::ConsecutiveGatewayFailure => &self.consecutive_gateway,
            Reason::ConsecutiveLocalOriginFailure => &self.consecutive_local,
            _ => return,
        };
        counter.store(0, Ordering::Relaxed);
    }

    pub(super) fn eject(&self, now: Nanos, jitter: Duration, config: &OutlierDetection) {
        self.ejected_at.store(now.0, Ordering::Relaxed);
        self.jitter.store(
            u64::try_from(jitter.as_nanos()).unwrap_or(u64::MAX),
            Ordering::Relaxed,
        );
        self.ejections.fetch_add(1, Ordering::Relaxed);
        let multiplier = self.backoff.load(Ordering::Relaxed);
        let max = config.max_ejection_time.max(config.base_ejection_time);
        if config.base_ejection_time.saturating_mul(multiplier)
            < max.saturating_add(config.base_ejection_time)
        {
            self.backoff
                .store(multiplier.saturating_add(1), Ordering::Relaxed);
        }
        self.ejected.store(true, Ordering::Relaxed);
    }

    pub(super) fn uneject(&self, now: Nanos) {
        self.unejected_at.store(now.0.max(1), Ordering::Relaxed);
        self.consecutive_5xx.store(0, Ordering::Relaxed);
        self.consecutive_gateway.store(0, Ordering::Relaxed);
        self.consecutive_local.store(0, Ordering::Relaxed);
        self.ejected.store(false, Ordering::Relaxed);
    }

    /// Decrements the host's ejection time multiplier if `interval` has passed since the host was last un-ejected. The
    /// periodic outlier check calls this method for each host that is not ejected.
    pub(super) fn decrease_backoff(&self, now: Nanos, interval: Duration) {
        let unejected_at = Nanos(self.unejected_at.load(Ordering::Relaxed));
        if unejected_at == Nanos::ZERO || now.since(unejected_at) < interval {
            return;
        }
        let multiplier = self.backoff.load(Ordering::Relaxed);
        self.backoff
            .store(multiplier.saturating_sub(1), Ordering::Relaxed);
    }

    pub(super) fn take_external(&self) -> (u64, u64) {
        self.external.take()
    }

    pub(super) fn take_local(&self) -> (u64, u64) {
        self.local.take()
    }
}

fn increment(counter: &AtomicU32) -> u32 {
    counter.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
}
