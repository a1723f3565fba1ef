//! Measures the size of a failure.

use super::evidence::Evidence;
use crate::expectation::Measure;
use crate::finding::Findings;
use crate::timeline::{ready_counts, requests_to, total_requests};
use crate::verdict::Outages;
use crate::{Expectation, Finding, Metric, Size};

/// Returns the findings, each with the sizes of the failure that they explain.
pub(super) fn attach(findings: Findings, sizes: Vec<Size>) -> Vec<Finding> {
    findings.map(|finding| Finding {
        sizes: sizes.clone(),
        ..finding
    })
}

/// Returns the sizes of the failure of an expectation that is not a check.
pub(super) fn of_expectation(evidence: &Evidence, expectation: &Expectation) -> Vec<Size> {
    let subject = expectation.subject();
    let seconds = &evidence.timeline.seconds;
    let requests = total_requests(seconds, subject);
    let size = |metric, value| size(evidence, subject, metric, value);

    match expectation.measure() {
        Measure::Recovery { .. } => of_outage(evidence, subject),
        Measure::SuccessRate { .. } => vec![size(Metric::FailedRequests, requests.failed)],
        Measure::LatencyP99 { .. } => {
            let latency = requests.latency_p99().unwrap_or_default();
            vec![size(Metric::LatencyMs, latency.0)]
        }
        Measure::ReadyReplicas { min } => {
            let fewest = ready_counts(seconds, subject).min().unwrap_or(0);
            let unready = ready_counts(seconds, subject).filter(|ready| *ready < min);
            vec![
                size(Metric::MissingPods, min.saturating_sub(fewest)),
                size(Metric::UnreadySeconds, unready.count() as u64),
            ]
        }
    }
}

/// Returns the sizes of the failed requests to a Service or an entry point.
pub(super) fn of_outage(evidence: &Evidence, service: &str) -> Vec<Size> {
    let seconds = &evidence.timeline.seconds;
    let failing = requests_to(seconds, service).filter(|requests| requests.failed > 0);
    let size = |metric, value| size(evidence, service, metric, value);
    let mut sizes = vec![size(Metric::FailingSeconds, failing.count() as u64)];
    if Outages::of(seconds, service).is_ongoing || evidence.needs_lost_node(service) {
        sizes.push(size(Metric::PermanentOutage, 1));
    }
    sizes
}

fn size(evidence: &Evidence, subject: &str, metric: Metric, value: u64) -> Size {
    let isolated_fault = evidence.steady.and(evidence.faults.first());
    Size {
        subject: subject.into(),
        fault: isolated_fault.map(|fault| fault.fault_type),
        metric,
        value,
    }
}
