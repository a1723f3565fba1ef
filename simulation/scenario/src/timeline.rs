//! The events and per-second measurements of one run.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Millis, Requests, Symptom, SymptomKind};

/// Pod events are dropped once a timeline has this many events, which bounds the size of the report.
const MAX_EVENTS: usize = 5000;

/// Everything that was recorded during one simulated or live run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    /// The measurements of each second.
    pub seconds: Vec<Second>,
    /// The faults, leader changes and pod transitions, in the order in which they were recorded.
    pub events: Vec<Event>,
    /// The ready pods that each fault hit.
    pub impacts: Vec<Impact>,
    /// The scheduler's message for each workload that had an unschedulable pod.
    pub unschedulable: BTreeMap<String, String>,
    /// The number of requests that had to wait for a simulated pod's capacity, by workload.
    pub queued: BTreeMap<String, u64>,
    /// The other observations about workloads and entry points.
    pub symptoms: Vec<Symptom>,
    /// The violated invariants of the cluster itself.
    pub violations: Vec<String>,
    /// A hash of a simulation's trace, with which a replay can be compared.
    pub trace_hash: String,
}

/// The measurements of one second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Second {
    /// The load generators' requests that ended in this second, by Service.
    pub requests: BTreeMap<String, Requests>,
    /// The lowest number of ready pods, by workload.
    pub ready: BTreeMap<String, u64>,
    /// The client proxies' statistics, by destination Service and name of the statistic.
    pub mesh: BTreeMap<String, BTreeMap<String, u64>>,
}

/// The category of an event. The HTML report draws one lane for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    /// Injected faults.
    Faults,
    /// Changes of the Raft leader.
    Leadership,
    /// Pods that become ready or stop being ready.
    Pods,
}

/// An event on the time axis of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The category of the event.
    pub lane: Lane,
    /// The time since the start of the run.
    pub at: Millis,
    /// The duration of a fault. It is zero for other events.
    pub length: Millis,
    /// The description in the report.
    pub text: String,
}

/// The effect of one fault on one workload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Impact {
    /// The [number](crate::PlannedFault::number) of the fault.
    pub fault: usize,
    /// The ID of the workload.
    pub workload: String,
    /// The number of ready pods that the fault hit.
    pub lost: u64,
    /// The number of pods that were ready when the fault started.
    pub ready: u64,
}

impl Timeline {
    /// Adds a symptom, or updates its message.
    pub fn add_symptom(&mut self, subject: &str, kind: SymptomKind, message: &str) {
        let symptom = Symptom {
            subject: subject.into(),
            kind,
            message: message.into(),
        };
        let is_same = |known: &&mut Symptom| known.kind == symptom.kind && known.subject == subject;
        match self.symptoms.iter_mut().find(is_same) {
            Some(known) => *known = symptom,
            None => self.symptoms.push(symptom),
        }
    }

    /// Returns false if a workload did not start, so that nothing else was measured.
    pub fn has_started(&self) -> bool {
        self.symptoms
            .iter()
            .all(|symptom| symptom.kind != SymptomKind::NotStarted)
    }

    /// Appends an event. A pod event is dropped if the timeline is full.
    pub fn add_event(&mut self, lane: Lane, at: Millis, length: Millis, text: String) {
        if lane == Lane::Pods && self.events.len() >= MAX_EVENTS {
            return;
        }
        self.events.push(Event {
            lane,
            at,
            length,
            text,
        });
    }

    pub(crate) fn events_in(&self, lane: Lane) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.lane == lane)
    }
}

/// Returns the IDs of the Services that got requests.
pub(crate) fn loaded_services(seconds: &[Second]) -> BTreeSet<&String> {
    let ids = seconds.iter().flat_map(|second| second.requests.keys());
    ids.collect()
}

/// Returns the requests to a Service in each second that has any.
pub(crate) fn requests_to<'a>(
    seconds: &'a [Second],
    service: &str,
) -> impl Iterator<Item = &'a Requests> {
    seconds
        .iter()
        .filter_map(move |second| second.requests.get(service))
}

/// Adds up the requests to a Service.
pub(crate) fn total_requests(seconds: &[Second], service: &str) -> Requests {
    let mut total = Requests::default();
    for requests in requests_to(seconds, service) {
        total.merge(requests);
    }
    total
}

/// Returns true if a request to a Service failed.
pub(crate) fn has_failures(seconds: &[Second], service: &str) -> bool {
    requests_to(seconds, service).any(|requests| requests.failed > 0)
}

/// Returns the number of ready pods of a workload in each second.
pub(crate) fn ready_counts(seconds: &[Second], workload: &str) -> impl Iterator<Item = u64> {
    seconds
        .iter()
        .filter_map(move |second| second.ready.get(workload).copied())
}
