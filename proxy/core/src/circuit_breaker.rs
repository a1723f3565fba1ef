//! Circuit breakers: per-priority limits on connections, connection pools, pending requests, active requests and
//! retries. Like Envoy's `ResourceLimit`, a limit admits new work while the current count is below the maximum.
//!
//! Admission returns a [`Permit`] that releases its slot when dropped, so a cancelled or failed request cannot leak a
//! slot. The counters are atomic: all workers share one circuit breaker per cluster and together never exceed a limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::config::{Priority, RetryBudget, Threshold, Thresholds};
use crate::planted;

/// A resource that a circuit breaker limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Connections to the cluster's hosts.
    Connections,
    /// Requests waiting for a connection.
    Pending,
    /// Active requests, which have been assigned to a connection.
    Requests,
    /// Retries that are in backoff or in flight.
    Retries,
    /// HTTP connection pools of all workers.
    Pools,
}

#[derive(Debug, Default)]
struct Counters {
    connections: AtomicU32,
    pending: AtomicU32,
    requests: AtomicU32,
    retries: AtomicU32,
    pools: AtomicU32,
}

/// An upstream cluster's current usage of each [`Resource`]. It is kept across configuration updates.
#[derive(Debug, Default)]
pub struct Counts {
    default: Counters,
    high: Counters,
}

impl Counts {
    fn counter(&self, priority: Priority, resource: Resource) -> &AtomicU32 {
        let counters = match priority {
            Priority::Default => &self.default,
            Priority::High => &self.high,
        };
        match resource {
            Resource::Connections => &counters.connections,
            Resource::Pending => &counters.pending,
            Resource::Requests => &counters.requests,
            Resource::Retries => &counters.retries,
            Resource::Pools => &counters.pools,
        }
    }
}

/// The circuit breaker of a cluster: its thresholds and counters.
#[derive(Debug)]
pub struct CircuitBreaker {
    thresholds: Thresholds,
    counts: Arc<Counts>,
}

impl CircuitBreaker {
    /// Creates a circuit breaker. When a circuit breaker is replaced, pass the old circuit breaker's `counts` to keep
    /// the current usage.
    #[must_use]
    pub fn new(thresholds: Thresholds, counts: Arc<Counts>) -> CircuitBreaker {
        CircuitBreaker { thresholds, counts }
    }

    /// Returns the counters, to be passed to a replacement circuit breaker.
    #[must_use]
    pub fn counts(&self) -> &Arc<Counts> {
        &self.counts
    }

    /// Returns the circuit breaker's limits for one routing priority (default or high).
    #[must_use]
    pub fn threshold(&self, priority: Priority) -> &Threshold {
        match priority {
            Priority::Default => &self.thresholds.default,
            Priority::High => &self.thresholds.high,
        }
    }

    /// Returns the connection limit per host, or `None` if it is unlimited.
    #[must_use]
    pub fn max_connections_per_host(&self) -> Option<u32> {
        self.thresholds.max_connections_per_host
    }

    /// Returns the current usage of a resource.
    #[must_use]
    pub fn current(&self, priority: Priority, resource: Resource) -> u32 {
        self.counts
            .counter(priority, resource)
            .load(Ordering::Relaxed)
    }

    /// Returns the current limit of a resource. With a retry budget, the retry limit varies with the number of
    /// requests.
    #[must_use]
    pub fn max(&self, priority: Priority, resource: Resource) -> u32 {
        let threshold = self.threshold(priority);
        match resource {
            Resource::Connections => threshold.max_connections,
            Resource::Pending => threshold.max_pending_requests,
            Resource::Requests => threshold.max_requests,
            Resource::Pools => threshold.max_connection_pools,
            Resource::Retries => match &threshold.retry_budget {
                Some(budget) => self.budget(priority, budget),
                None => threshold.max_retries,
            },
        }
    }

    /// Returns true if the circuit breaker is open, which means that the resource's limit is reached. If the limit is
    /// zero, the circuit breaker counts as open only while the current usage is above zero, as in Envoy's gauges.
    #[must_use]
    pub fn is_open(&self, priority: Priority, resource: Resource) -> bool {
        let current = self.current(priority, resource);
        current > 0 && current >= self.max(priority, resource)
    }

    /// Returns the maximum number of concurrent retries under an Envoy retry budget. It is `budget.percent` percent of
    /// the active and pending requests, but at least `budget.min_retry_concurrency`.
    fn budget(&self, priority: Priority, budget: &RetryBudget) -> u32 {
        let active = u64::from(self.current(priority, Resource::Requests))
            + u64::from(self.current(priority, Resource::Pending));
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            clippy::cast_precision_loss
        )]
        let share = (budget.percent / 100.0 * active as f64) as u32;
        share.max(budget.min_retry_concurrency)
    }

    /// Counts one more connection, request or retry against the circuit breaker, and returns a permit that releases it
    /// on drop. Returns `None` if the limit is reached.
    #[must_use]
    pub fn try_acquire(&self, priority: Priority, resource: Resource) -> Option<Permit> {
        let max = self.max(priority, resource);
        let counter = self.counts.counter(priority, resource);
        let admits = |current: u32| {
            if resource == Resource::Retries && planted::is_enabled(planted::Bug::BudgetOverflow) {
                current <= max
            } else {
                current < max
            }
        };
        counter
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |current| {
                admits(current).then(|| current.saturating_add(1))
            })
            .ok()?;
        Some(self.permit(priority, resource))
    }

    /// Acquires a circuit breaker permit even if the limit is reached. A connection pool without any connections uses
    /// this to open one, because its pending requests would otherwise wait forever.
    pub fn force_acquire(&self, priority: Priority, resource: Resource) -> Permit {
        self.counts
            .counter(priority, resource)
            .fetch_add(1, Ordering::Relaxed);
        self.permit(priority, resource)
    }

    fn permit(&self, priority: Priority, resource: Resource) -> Permit {
        Permit {
            counts: self.counts.clone(),
            priority,
            resource,
        }
    }
}

/// A slot under a circuit breaker limit, which is released on drop.
#[derive(Debug)]
#[must_use]
pub struct Permit {
    counts: Arc<Counts>,
    priority: Priority,
    resource: Resource,
}

impl Permit {
    /// Returns the resource that this permit counts against.
    #[must_use]
    pub fn resource(&self) -> Resource {
        self.resource
    }

    /// Releases the circuit breaker slot that a cancelled request was holding.
    pub fn cancel(self) {
        if planted::is_enabled(planted::Bug::LeakedPendingSlot)
            && self.resource == Resource::Pending
        {
            std::mem::forget(self);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.counts
            .counter(self.priority, self.resource)
            .fetch_sub(1, Ordering::Relaxed);
    }
}
