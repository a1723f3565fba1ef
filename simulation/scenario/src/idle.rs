//! Decides whether a simulation may skip the time in which nothing happens.
//!
//! The requests of a few quiet seconds then stand for all skipped ones. That is sound only if no timer can end the quiet,
//! and if no failure is so rare that those seconds would miss it.

use crate::manifests::Service;
use crate::{Application, Manifests, Millis, Scenario};

/// The kinds that act on timers, or that treat a small share of the requests differently.
const ACTIVE_KINDS: [&str; 6] = [
    "HorizontalPodAutoscaler",
    "CronJob",
    "VirtualService",
    "DestinationRule",
    "HTTPRoute",
    "ServiceEntry",
];
/// The shortest timeout of a probe.
const MIN_PROBE_TIMEOUT: Millis = Millis::from_secs(1);
/// With this factor between the median, the 99th percentile and a timeout, about 2 in a million requests time out.
const MARGIN: u64 = 10;

/// Returns the latency up to which a request counts as quiet, or `None` if no time may be skipped.
pub(crate) fn max_latency(scenario: &Scenario, manifests: &Manifests) -> Option<Millis> {
    let call_timeouts = scenario
        .applications
        .values()
        .map(|application| application.timeout);
    let timeout = scenario
        .load
        .iter()
        .map(|load| load.timeout)
        .chain(call_timeouts)
        .fold(MIN_PROBE_TIMEOUT, Millis::min);

    let is_predictable = |application: &Application| {
        let p99 = application.latency_p99.unwrap_or(application.latency);
        let has_cost = application.cpu > Millis::ZERO || application.memory_per_request.0 > 0;
        let has_short_queue = application.queue < Application::default().queue;
        application.error_rate.0 == 0.0
            && !has_cost
            && !has_short_queue
            && p99.0 <= application.latency.0 * MARGIN
            && p99.0 * MARGIN <= timeout.0
    };
    let may_skip = scenario.applications.values().all(is_predictable)
        && scenario
            .expectations
            .iter()
            .all(|expectation| expectation.latency_p99.is_none())
        && manifests
            .all()
            .all(|service: Service| !service.publishes_unready_pods())
        && ACTIVE_KINDS
            .iter()
            .all(|kind| manifests.of_kind(kind).next().is_none())
        && !manifests.findings.predict_failure();
    may_skip.then_some(Millis(timeout.0 / 4))
}
