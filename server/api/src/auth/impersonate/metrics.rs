//! Impersonation metrics, with kube-apiserver's names and labels.

use tokio::time::Instant;
use trireme_metrics::{Encoder, Histogram, Labels, Metric};

const BOUNDS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192, 16.384,
];

/// A counter and a duration histogram with the labels `mode` and `decision`.
pub(super) struct Attempts {
    total: Metric,
    duration: Histogram,
}

impl Attempts {
    pub fn of_requests() -> Attempts {
        Attempts {
            total: Metric::counter(
                "apiserver_impersonation_attempts_total",
                "Requests that use impersonation, by mode and decision.",
            ),
            duration: Histogram::new(
                "apiserver_impersonation_attempts_duration_seconds",
                "Time spent authorizing the impersonation of a request.",
                BOUNDS,
            ),
        }
    }

    pub fn of_checks() -> Attempts {
        Attempts {
            total: Metric::counter(
                "apiserver_impersonation_authorization_attempts_total",
                "Authorization checks for impersonation, by mode and decision.",
            ),
            duration: Histogram::new(
                "apiserver_impersonation_authorization_attempts_duration_seconds",
                "Duration of authorization checks for impersonation.",
                BOUNDS,
            ),
        }
    }

    pub fn record(&self, mode: &str, is_allowed: bool, started: Instant) {
        let decision = if is_allowed { "allowed" } else { "denied" };
        let labels = Labels::of("decision", decision).with("mode", mode);
        let seconds = started.elapsed().as_secs_f64();
        self.total.add(&labels, 1);
        self.duration.observe(&labels, seconds);
    }

    pub fn encode(&self, encoder: &mut Encoder<'_>) {
        self.total.encode(encoder);
        self.duration.encode(encoder);
    }
}
