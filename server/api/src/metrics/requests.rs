//! Metrics of API requests and of the backends that they call, with kube-apiserver's names and labels.

use std::time::Duration;

use trireme_metrics::{Encoder, Histogram, Labels, Metric};
use trireme_model::kinds::Kind;

const HOUR: f64 = 3600.0;
const DAY: f64 = 24.0 * HOUR;
/// The usual alerts have their thresholds at one day and at one week.
const EXPIRY_BOUNDS: &[f64] = &[
    0.0,
    HOUR,
    6.0 * HOUR,
    DAY,
    2.0 * DAY,
    7.0 * DAY,
    30.0 * DAY,
    90.0 * DAY,
    360.0 * DAY,
];

/// The labels that describe the target of a request. They are empty for other paths.
#[derive(Clone, Default)]
pub(crate) struct ResourceLabels(Labels);

impl ResourceLabels {
    pub fn new(
        kind: &Kind,
        subresource: &str,
        has_namespace: bool,
        has_name: bool,
    ) -> ResourceLabels {
        let scope = match (has_name, has_namespace) {
            (true, _) => "resource",
            (false, true) => "namespace",
            (false, false) => "cluster",
        };
        ResourceLabels(Labels::from_iter([
            ("group", kind.group()),
            ("resource", kind.plural()),
            ("scope", scope),
            ("subresource", subresource),
            ("version", kind.version()),
        ]))
    }

    /// Returns the labels of a request that is proxied to the backend of an APIService.
    pub fn aggregated(api_service: &str) -> ResourceLabels {
        ResourceLabels(Labels::of("resource", api_service))
    }
}

pub(crate) struct RequestMetrics {
    total: Metric,
    terminations: Metric,
    duration: Histogram,
    sli_duration: Histogram,
    webhooks: Histogram,
    pub client_certificates: Histogram,
    pub api_service_outages: Metric,
}

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        RequestMetrics {
            total: Metric::counter(
                "apiserver_request_total",
                "Number of completed API requests.",
            ),
            terminations: Metric::counter(
                "apiserver_request_terminations_total",
                "REST requests that timed out or were rejected because of overload.",
            ),
            duration: Histogram::latency(
                "apiserver_request_duration_seconds",
                "Time until the response headers are sent, by RBAC `verb`, such as `create`.",
            ),
            sli_duration: Histogram::latency(
                "apiserver_request_sli_duration_seconds",
                "Time until the response headers are sent, with kube-apiserver's labels. It includes webhooks and queuing.",
            ),
            webhooks: Histogram::latency(
                "apiserver_admission_webhook_admission_duration_seconds",
                "Duration of admission webhook calls, including those that failed or timed out.",
            ),
            client_certificates: Histogram::new(
                "apiserver_client_certificate_expiration_seconds",
                "Remaining lifetime of the client certificate of each new connection.",
                EXPIRY_BOUNDS,
            ),
            api_service_outages: Metric::counter(
                "aggregator_unavailable_apiservice_total",
                "Times that this server, as the leader, marked an APIService as unavailable.",
            ),
        }
    }
}

impl RequestMetrics {
    /// Records a request. `verb` is an RBAC verb.
    pub fn record(&self, verb: &str, resource: &ResourceLabels, code: u16, elapsed: Duration) {
        let upstream_verb = match verb {
            "get" => "GET",
            "list" => "LIST",
            "watch" => "WATCH",
            "create" => "POST",
            "update" => "PUT",
            "patch" => "PATCH",
            "delete" | "deletecollection" => "DELETE",
            "connect" => "CONNECT",
            other => other,
        };
        self.duration
            .observe(&Labels::of("verb", verb), elapsed.as_secs_f64());
        let labels = resource.0.clone().with("verb", upstream_verb);
        if !matches!(verb, "watch" | "connect") {
            self.sli_duration.observe(&labels, elapsed.as_secs_f64());
        }
        let labels = labels.with("code", &code.to_string());
        self.total.add(&labels, 1);
    }

    /// Records that the server ended a request to protect itself.
    pub fn record_termination(&self, resource: &ResourceLabels, code: u16) {
        self.terminations
            .add(&resource.0.clone().with("code", &code.to_string()), 1);
    }

    pub fn record_webhook(&self, name: &str, succeeded: bool, elapsed: Duration) {
        self.webhooks.observe(
            &Labels::of("name", name).with("answered", &succeeded.to_string()),
            elapsed.as_secs_f64(),
        );
    }

    pub(super) fn encode(&self, encoder: &mut Encoder<'_>) {
        for metric in [&self.total, &self.terminations, &self.api_service_outages] {
            metric.encode(encoder);
        }
        for histogram in [
            &self.duration,
            &self.sli_duration,
            &self.webhooks,
            &self.client_certificates,
        ] {
            histogram.encode(encoder);
        }
    }
}
