//! Extends the loss of a node until its pods have been replaced, so that its return does not shorten the outage.

use std::cell::RefCell;
use std::time::Duration;

use tokio::time::sleep;
use trireme_scenario::{Lane, PlannedFault, Requests, Second, SymptomKind};

use super::job::Job;
use super::recorder::Recorder;

/// A Service with one failing endpoint of several can have a second without a failed request.
const FAILING_WINDOW_S: usize = 3;

/// Waits, at the planned end of an isolated fault, while a Service that must recover still fails. Records the Services
/// that do not recover without the lost nodes.
pub async fn wait(job: &Job, recorder: &RefCell<Recorder>, fault: &PlannedFault) {
    if !job.isolates_faults() || !fault.fault_type.affects_nodes() {
        return;
    }

    let eviction_time = job.scenario.longest_eviction_time(&job.manifests);
    let deadline = (fault.at + eviction_time).duration() + job.stall_timeout();
    let mut failing = failing_services(job, &recorder.borrow());
    while !failing.is_empty() && recorder.borrow().elapsed() < deadline {
        sleep(Duration::from_secs(1)).await;
        failing = failing_services(job, &recorder.borrow());
    }

    let mut recorder = recorder.borrow_mut();
    let length = (recorder.elapsed() - fault.at.duration()).into();
    let timeline = &mut recorder.timeline;
    for service in failing {
        timeline.add_symptom(service, SymptomKind::NeedsLostNode, "");
    }
    let mut events = timeline.events.iter_mut();
    if let Some(event) = events.find(|event| event.lane == Lane::Faults) {
        event.length = length;
    }
}

/// Returns the Services with an expected recovery time that served requests before the fault, and fail now.
fn failing_services<'a>(job: &'a Job, recorder: &Recorder) -> Vec<&'a str> {
    let seconds = &recorder.timeline.seconds;
    let fails_in = |service: &str, period: &[Second]| {
        let mut requests = period
            .iter()
            .flat_map(|second| second.requests.get(service));
        requests.any(Requests::is_outage)
    };
    let before = &seconds[..seconds.len().min(1)];
    let latest = &seconds[seconds.len().saturating_sub(FAILING_WINDOW_S)..];
    job.scenario
        .expectations
        .iter()
        .filter(|expectation| expectation.recovery.is_some())
        .filter_map(|expectation| expectation.service.as_deref())
        .filter(|service| !fails_in(service, before) && fails_in(service, latest))
        .collect()
}
