//! Process-wide metrics of API calls, under client-go's names.

use std::time::Duration;

use trireme_metrics::{Encoder, Histogram, Labels, Metric};

static REQUESTS: Metric = Metric::counter(
    "rest_client_requests_total",
    "API calls by HTTP status `code`. The `method` is GET for calls that can be repeated and POST for others.",
);
static DURATION: Histogram = Histogram::latency(
    "rest_client_request_duration_seconds",
    "Duration of API calls.",
);

/// Records one attempt of a call. `code` is `None` if no API response arrived.
pub(crate) fn record(host: &str, method: &str, code: Option<u16>, elapsed: Duration) {
    let code = code.map_or_else(|| "<error>".to_owned(), |code| code.to_string());
    REQUESTS.add(
        &Labels::of("code", &code)
            .with("host", host)
            .with("method", method),
        1,
    );
    DURATION.observe(
        &Labels::of("host", host).with("verb", method),
        elapsed.as_secs_f64(),
    );
}

/// Writes the metrics of all clients in this process.
pub fn encode(encoder: &mut Encoder<'_>) {
    REQUESTS.encode(encoder);
    DURATION.encode(encoder);
}
