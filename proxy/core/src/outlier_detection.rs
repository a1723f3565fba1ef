//! Outlier detection: ejects failing hosts from load balancing and later un-ejects them.
//!
//! A host is ejected immediately when its count of consecutive failures equals the configured threshold. A periodic
//! check, the sweep, ejects hosts by success rate and by failure percentage. The sweep also un-ejects hosts. The rules
//! follow Envoy's `outlier_detection_impl.cc` and its reference documentation.
//!
//! **Invariants**
//! - After every ejection, at most `max_ejection_percent` percent of the hosts are ejected. As an exception,
//!   `always_eject_one_host` allows one ejected host.
//! - A host is un-ejected only by a sweep, and only after its ejection time plus jitter has passed. The ejection time
//!   is the base ejection time multiplied by the host's backoff multiplier, capped at the maximum ejection time.

mod monitor;
mod sweep;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand_core::Rng;
use trireme_sync::lock;

pub use monitor::Monitor;

use crate::config::{Fraction, OutlierDetection};
use crate::planted;
use crate::time::Nanos;
use crate::upstream::Host;

/// The result of a request or connection to an upstream host, as reported to outlier detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The host responded with this status. gRPC statuses are mapped to HTTP statuses.
    Status(u16),
    /// The connection was established, and the result of the request is still unknown.
    Connected,
    /// A proxied TCP connection was established. This is the final result, because no request follows.
    ConnectedFinal,
    /// Connecting failed, or the stream was reset.
    ConnectFailed,
    /// The request timed out. Contains the HTTP status that the proxy sent for the timeout, or `None` if that status
    /// was 504.
    Timeout(Option<u16>),
}

/// The reason for an ejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Too many consecutive 5xx responses.
    Consecutive5xx,
    /// Too many consecutive 502, 503 or 504 responses.
    ConsecutiveGatewayFailure,
    /// Too many consecutive local origin failures: failures that the proxy detects itself, such as timeouts and failed
    /// connections.
    ConsecutiveLocalOriginFailure,
    /// The success rate is too far below the cluster's mean.
    SuccessRate,
    /// The host's success rate is too far below the cluster's mean, counting only local origin failures such as
    /// timeouts and failed connections.
    SuccessRateLocalOrigin,
    /// The failure percentage reached its threshold.
    FailurePercentage,
    /// The percentage of the host's requests that ended in a local origin failure, such as a timeout or a failed
    /// connection, reached the threshold.
    FailurePercentageLocalOrigin,
}

/// A change in the ejection state of a host.
#[derive(Clone, Debug)]
pub enum EjectionEvent {
    /// A host was ejected.
    Ejected {
        /// The ejected host.
        host: Arc<Host>,
        /// The reason for the ejection.
        reason: Reason,
    },
    /// A host was un-ejected.
    Unejected {
        /// The un-ejected host.
        host: Arc<Host>,
    },
}

impl std::fmt::Display for EjectionEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EjectionEvent::Ejected { host, reason } => {
                let reason = match reason {
                    Reason::Consecutive5xx => "consecutive 5xx responses",
                    Reason::ConsecutiveGatewayFailure => "consecutive gateway failures",
                    Reason::ConsecutiveLocalOriginFailure => "consecutive local origin failures",
                    Reason::SuccessRate => "success rate",
                    Reason::SuccessRateLocalOrigin => "local origin success rate",
                    Reason::FailurePercentage => "failure percentage",
                    Reason::FailurePercentageLocalOrigin => "local origin failure percentage",
                };
                write!(f, "ejected host {} ({reason})", host.address)
            }
            EjectionEvent::Unejected { host } => {
                write!(f, "host {} is no longer ejected", host.address)
            }
        }
    }
}

/// The outlier detection statistics of a cluster.
#[derive(Debug, Default)]
pub struct Counters {
    overflow: AtomicU64,
    detected: [AtomicU64; REASONS.len()],
    enforced: [AtomicU64; REASONS.len()],
}

/// Each ejection reason with the names of its two Envoy counters: one for detected outliers and one for enforced
/// ejections.
const REASONS: [(Reason, &str, &str); 7] = [
    (
        Reason::Consecutive5xx,
        "ejections_detected_consecutive_5xx",
        "ejections_enforced_consecutive_5xx",
    ),
    (
        Reason::ConsecutiveGatewayFailure,
        "ejections_detected_consecutive_gateway_failure",
        "ejections_enforced_consecutive_gateway_failure",
    ),
    (
        Reason::ConsecutiveLocalOriginFailure,
        "ejections_detected_consecutive_local_origin_failure",
        "ejections_enforced_consecutive_local_origin_failure",
    ),
    (
        Reason::SuccessRate,
        "ejections_detected_success_rate",
        "ejections_enforced_success_rate",
    ),
    (
        Reason::SuccessRateLocalOrigin,
        "ejections_detected_local_origin_success_rate",
        "ejections_enforced_local_origin_success_rate",
    ),
    (
        Reason::FailurePercentage,
        "ejections_detected_failure_percentage",
        "ejections_enforced_failure_percentage",
    ),
    (
        Reason::FailurePercentageLocalOrigin,
        "ejections_detected_local_origin_failure_percentage",
        "ejections_enforced_local_origin_failure_percentage",
    ),
];

impl Counters {
    /// Returns all counters in a fixed order. Each name is the part of Envoy's stat name that follows
    /// `cluster.NAME.outlier_detection.`.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let total = self.enforced.iter().map(read).sum();
        let by_reason = REASONS.iter().enumerate().flat_map(move |(at, reason)| {
            [
                (reason.1, read(&self.detected[at])),
                (reason.2, read(&self.enforced[at])),
            ]
        });
        [
            ("ejections_enforced_total", total),
            ("ejections_overflow", read(&self.overflow)),
        ]
        .into_iter()
        .chain(by_reason)
    }

    fn add(counters: &[AtomicU64; REASONS.len()], reason: Reason) {
        // `REASONS` lists the reasons in declaration order, so a reason's discriminant is its index.
        counters[reason as usize].fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct State {
    hosts: Vec<Arc<Host>>,
    ejected: u32,
    next_sweep: Nanos,
}

/// The outlier detector of one upstream cluster. Any worker thread can report request results to the detector. Only
/// ejections and the periodic check of all hosts (the sweep) take the detector's lock.
#[derive(Debug)]
pub struct Detector {
    config: OutlierDetection,
    state: Mutex<State>,
    generation: Arc<AtomicU64>,
    /// The detector's statistics.
    pub counters: Counters,
}

impl Detector {
    /// Creates a detector for `hosts`. It increments `generation` whenever the health of a host changes.
    #[must_use]
    pub fn new(
        config: OutlierDetection,
        hosts: Vec<Arc<Host>>,
        generation: Arc<AtomicU64>,
        now: Nanos,
    ) -> Detector {
        let ejected = count_ejected(&hosts);
        Detector {
            state: Mutex::new(State {
                hosts,
                ejected,
                next_sweep: now.after(config.interval),
            }),
            config,
            generation,
            counters: Counters::default(),
        }
    }

    /// Returns the outlier detection settings.
    #[must_use]
    pub fn config(&self) -> &OutlierDetection {
        &self.config
    }

    /// Returns the number of currently ejected hosts.
    #[must_use]
    pub fn ejected(&self) -> u32 {
        lock(&self.state).ejected
    }

    /// Returns the total number of hosts.
    #[must_use]
    pub fn hosts(&self) -> usize {
        lock(&self.state).hosts.len()
    }

    /// Returns when the next periodic outlier check (sweep) is due.
    #[must_use]
    pub fn next_sweep(&self) -> Nanos {
        lock(&self.state).next_sweep
    }

    /// Replaces the host set. Hosts that remain in the set keep their state, and a removed host stops counting as
    /// ejected.
    pub fn set_hosts(&self, hosts: Vec<Arc<Host>>) {
        let mut state = lock(&self.state);
        state.ejected = count_ejected(&hosts);
        state.hosts = hosts;
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Records the result of a request to `host`, and ejects the host if its consecutive failures now reach a
    /// threshold.
    pub fn report(
        &self,
        host: &Arc<Host>,
        outcome: Outcome,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<EjectionEvent> {
        let mut change = None;
        if planted::is_enabled(planted::Bug::UnejectBetweenSweeps) {
            let mut state = lock(&self.state);
            if self.ejection_has_expired(host, now) {
                self.uneject(&mut state, host, now);
                change = Some(EjectionEvent::Unejected { host: host.clone() });
            }
        }

        let split = self.config.split_external_local_origin_errors;
        let trip = match outcome {
            Outcome::Status(status) => self.count_status(host, status),
            Outcome::Connected if split => {
                host.monitor.local_success();
                None
            }
            Outcome::Connected => None,
            Outcome::ConnectedFinal if split => {
                host.monitor.local_success();
                None
            }
            Outcome::ConnectedFinal => self.count_status(host, 200),
            Outcome::ConnectFailed | Outcome::Timeout(_) if split => (host.monitor.local_failure()
                == self.config.consecutive_local_origin_failure)
                .then_some(Reason::ConsecutiveLocalOriginFailure)
                .into_iter()
                .next()
                .map(|reason| [Some(reason), None]),
            Outcome::ConnectFailed => self.count_status(host, 503),
            Outcome::Timeout(status) => self.count_status(host, status.unwrap_or(504)),
        };
        for reason in trip.into_iter().flatten().flatten() {
            if let Some(ejected) = self.on_consecutive(host, reason, now, rng) {
                change = Some(ejected);
            }
        }
        change
    }

    /// Updates the host's consecutive failure counters for a response with `status`. Returns an ejection reason for
    /// each counter that has reached its threshold.
    fn count_status(&self, host: &Host, status: u16) -> Option<[Option<Reason>; 2]> {
        if status < 500 {
            host.monitor.external_success();
            return None;
        }
        let gateway = matches!(status, 502..=504);
        let (errors, gateway_errors) = host.monitor.external_failure(gateway);
        let by_gateway = (gateway && gateway_errors == self.config.consecutive_gateway_failure)
            .then_some(Reason::ConsecutiveGatewayFailure);
        let by_errors = (errors == self.config.consecutive_5xx).then_some(Reason::Consecutive5xx);
        (by_gateway.is_some() || by_errors.is_some()).then_some([by_gateway, by_errors])
    }

    fn on_consecutive(
        &self,
        host: &Arc<Host>,
        reason: Reason,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> Option<EjectionEvent> {
        let mut state = lock(&self.state);
        if host.is_ejected() || !state.hosts.iter().any(|other| Arc::ptr_eq(other, host)) {
            return None;
        }
        let ejected = self.eject(&mut state, host, reason, now, rng);
        host.monitor.reset_consecutive(reason);
        ejected.then(|| EjectionEvent::Ejected {
            host: host.clone(),
            reason,
        })
    }

    /// Ejects `host` if `max_ejection_percent` and the enforcement percentage allow it. Returns true if it was ejected.
    fn eject(
        &self,
        state: &mut State,
        host: &Host,
        reason: Reason,
        now: Nanos,
        rng: &mut dyn Rng,
    ) -> bool {
        Counters::add(&self.counters.detected, reason);
        let cap = u64::from(self.config.max_ejection_percent.min(100));
        let counted = if planted::is_enabled(planted::Bug::EjectionCapOffByOne) {
            state.ejected
        } else {
            state.ejected + 1
        };

        // Checks that 100 × (ejected + 1) / hosts ≤ `max_ejection_percent`. Both sides are multiplied by the host count
        // to avoid rounding.
        let mut allowed = 100 * u64::from(counted) <= cap * state.hosts.len() as u64;
        if self.config.always_eject_one_host {
            allowed |= state.ejected == 0;
        }

        if !allowed {
            self.counters.overflow.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        if !Fraction::percent(self.enforcing(reason)).covers(rng.next_u64()) {
            return false;
        }

        state.ejected += 1;
        Counters::add(&self.counters.enforced, reason);
        // The jitter is a whole number of milliseconds, as in Envoy.
        let jitter_ms =
            u64::try_from(self.config.max_ejection_time_jitter.as_millis()).unwrap_or(u64::MAX - 1);
        let jitter = Duration::from_millis(rng.next_u64() % (jitter_ms + 1));
        host.monitor.eject(now, jitter, &self.config);
        self.generation.fetch_add(1, Ordering::Release);
        true
    }

    fn uneject(&self, state: &mut State, host: &Host, now: Nanos) {
        state.ejected = state.ejected.saturating_sub(1);
        host.monitor.uneject(now);
        self.generation.fetch_add(1, Ordering::Release);
    }

    fn ejection_has_expired(&self, host: &Host, now: Nanos) -> bool {
        host.is_ejected() && now.0 >= host.monitor.ejection_expiry(&self.config).0
    }

    fn enforcing(&self, reason: Reason) -> u32 {
        let config = &self.config;
        match reason {
            Reason::Consecutive5xx => config.enforcing_consecutive_5xx,
            Reason::ConsecutiveGatewayFailure => config.enforcing_consecutive_gateway_failure,
            Reason::ConsecutiveLocalOriginFailure => {
                config.enforcing_consecutive_local_origin_failure
            }
            Reason::SuccessRate => config.enforcing_success_rate,
            Reason::SuccessRateLocalOrigin => config.enforcing_local_origin_success_rate,
            Reason::FailurePercentage => config.enforcing_failure_percentage,
            Reason::FailurePercentageLocalOrigin => {
                config.enforcing_failure_percentage_local_origin
            }
        }
    }
}

fn count_ejected(hosts: &[Arc<Host>]) -> u32 {
    let ejected: BTreeSet<_> = hosts
        .iter()
        .filter(|host| host.is_ejected())
        .map(|host| host.address)
        .collect();
    u32::try_from(ejected.len()).unwrap_or(u32::MAX)
}
