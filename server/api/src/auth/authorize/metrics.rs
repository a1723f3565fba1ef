//! Authorization metrics, with kube-apiserver's names and labels.

use std::collections::BTreeMap;
use std::sync::Mutex;

use trireme_metrics::{Encoder, Histogram, Labels, Metric, MetricType};
use trireme_sync::lock;

use crate::metrics::hash_label;
use crate::request::clock;

const WEBHOOK_BOUNDS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
const CONDITION_BOUNDS: &[f64] = &[0.001, 0.005, 0.01, 0.025, 0.1, 0.2, 0.25];

pub(super) struct AuthorizationMetrics {
    pub decisions: Metric,
    pub webhook_evaluations: Metric,
    pub webhook_duration: Histogram,
    pub webhook_fail_open: Metric,
    pub condition_errors: Metric,
    pub condition_exclusions: Metric,
    pub condition_duration: Histogram,
    config: Mutex<ConfigState>,
}

#[derive(Default)]
struct ConfigState {
    /// The hash of the configuration that is in effect.
    hash: Option<String>,
    /// The reloads by their status.
    reloads: BTreeMap<&'static str, Reloads>,
}

#[derive(Default)]
struct Reloads {
    count: u64,
    last_unix_seconds: i64,
}

impl AuthorizationMetrics {
    pub fn new() -> AuthorizationMetrics {
        AuthorizationMetrics {
            decisions: Metric::counter(
                "apiserver_authorization_decisions_total",
                "Requests that a configured authorizer allowed or denied.",
            ),
            webhook_evaluations: Metric::counter(
                "apiserver_authorization_webhook_evaluations_total",
                "Calls to authorization webhooks, by result.",
            ),
            webhook_duration: Histogram::new(
                "apiserver_authorization_webhook_duration_seconds",
                "Duration of calls to authorization webhooks.",
                WEBHOOK_BOUNDS,
            ),
            webhook_fail_open: Metric::counter(
                "apiserver_authorization_webhook_evaluations_fail_open_total",
                "Failed authorization webhook calls that were treated as no opinion.",
            ),
            condition_errors: Metric::counter(
                "apiserver_authorization_match_condition_evaluation_errors_total",
                "Requests for which a match condition of an authorization webhook failed.",
            ),
            condition_exclusions: Metric::counter(
                "apiserver_authorization_match_condition_exclusions_total",
                "Requests for which match conditions skipped an authorization webhook.",
            ),
            condition_duration: Histogram::new(
                "apiserver_authorization_match_condition_evaluation_seconds",
                "Time spent evaluating the match conditions of an authorization webhook.",
                CONDITION_BOUNDS,
            ),
            config: Mutex::default(),
        }
    }

    pub fn record_config(&self, text: &str) {
        lock(&self.config).hash = Some(hash_label(text));
    }

    pub fn record_reload(&self, succeeded: bool) {
        let status = if succeeded { "success" } else { "failure" };
        let mut config = lock(&self.config);
        let reloads = config.reloads.entry(status).or_default();
        reloads.count += 1;
        reloads.last_unix_seconds = clock::now().as_second();
    }

    pub fn encode(&self, encoder: &mut Encoder<'_>, server_id: &str) {
        self.decisions.encode(encoder);
        self.webhook_evaluations.encode(encoder);
        self.webhook_duration.encode(encoder);
        self.webhook_fail_open.encode(encoder);
        self.condition_errors.encode(encoder);
        self.condition_exclusions.encode(encoder);
        self.condition_duration.encode(encoder);

        let config = lock(&self.config);
        let server = Labels::of("apiserver_id_hash", &hash_label(server_id));
        let mut family = encoder.family(
            "apiserver_authorization_config_controller_automatic_reloads_total",
            MetricType::Counter,
            "Reloads of the authorization configuration, by status.",
        );
        for (status, reloads) in &config.reloads {
            family.sample(&server.clone().with("status", status), reloads.count);
        }
        let mut family = encoder.family(
            "apiserver_authorization_config_controller_automatic_reload_last_timestamp_seconds",
            MetricType::Gauge,
            "Time of the last reload of the authorization configuration, by status.",
        );
        for (status, reloads) in &config.reloads {
            let labels = server.clone().with("status", status);
            family.sample(&labels, reloads.last_unix_seconds);
        }
        let mut family = encoder.family(
            "apiserver_authorization_config_controller_last_config_info",
            MetricType::Gauge,
            "Always 1. The label `hash` identifies the authorization configuration that is in effect.",
        );
        if let Some(hash) = &config.hash {
            family.sample(&server.with("hash", hash), 1);
        }
    }
}
