//! The events and per-second measurements of one run.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Manifests, Millis};

/// The Envoy cluster statistics that are recorded, by their Prometheus names without `envoy_cluster_`.
pub(crate) const ATTEMPTS: &str = "upstream_rq_total";
pub(crate) const RETRIES: &str = "upstream_rq_retry";
pub(crate) const TIMEOUTS: &str = "upstream_rq_timeout";
pub(crate) const HOST_ERRORS: [&str; 3] = [
    "upstream_rq_5xx",
    "upstream_cx_connect_fail",
    "upstream_cx_connect_timeout",
];
pub(crate) const OVERFLOWS: [&str; 3] = [
    "upstream_rq_pending_overflow",
    "upstream_rq_active_overflow",
    "upstream_rq_retry_overflow",
];
pub(crate) const EJECTED: &str = "outlier_detection_ejections_active";
/// Further pod events are dropped.
const MAX_EVENTS: usize = 5000;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    pub seconds: Vec<Second>,
    pub events: Vec<Event>,
    pub impacts: Vec<Impact>,
    /// The scheduler's message for each workload that had an unschedulable pod.
    pub unschedulable: BTreeMap<String, String>,
    /// The number of requests that had to wait for a simulated pod's capacity, by workload.
    pub queued: BTreeMap<String, u64>,
    /// Broken invariants of the cluster itself.
    pub violations: Vec<String>,
    /// Identifies the events of a simulation, so that a replay can be compared.
    pub trace_hash: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Second {
    /// The load's requests that ended in this second, by Service.
    pub requests: BTreeMap<String, Requests>,
    /// The lowest number of ready pods, by workload.
    pub ready: BTreeMap<String, u64>,
    /// The client proxies' statistics, by destination Service.
    pub mesh: BTreeMap<String, BTreeMap<String, u64>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Requests {
    pub succeeded: u64,
    pub failed: u64,
    /// The failed requests by status.
    pub statuses: BTreeMap<u16, u64>,
    /// Counts by latency, which is rounded up to three digits.
    pub latency_ms: BTreeMap<u64, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lane {
    Faults,
    Leadership,
    Pods,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    pub lane: Lane,
    pub at: Millis,
    pub length: Millis,
    pub text: String,
}

/// The ready pods of a workload that a fault hit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Impact {
    pub fault: usize,
    pub workload: String,
    pub lost: u64,
    pub ready: u64,
}

impl Requests {
    /// Records a request. A status of 0 means that there was no response.
    pub fn record(&mut self, status: u16, latency: Duration) {
        if (200..400).contains(&status) {
            self.succeeded += 1;
        } else {
            self.failed += 1;
            *self.statuses.entry(status).or_default() += 1;
        }
        let ms = (latency.as_micros() as u64).div_ceil(1000).max(1);
        *self
            .latency_ms
            .entry(ms.next_multiple_of(10_u64.pow(ms.ilog10().saturating_sub(2))))
            .or_default() += 1;
    }

    pub(crate) fn sum(seconds: &[Second], service: &str) -> Requests {
        let mut sum = Requests::default();
        for one in seconds.iter().filter_map(|it| it.requests.get(service)) {
            sum.succeeded += one.succeeded;
            sum.failed += one.failed;
            one.latency_ms
                .iter()
                .for_each(|(ms, count)| *sum.latency_ms.entry(*ms).or_default() += count);
        }
        sum
    }

    pub(crate) fn success_percent(&self) -> Option<f64> {
        let total = self.succeeded + self.failed;
        (total > 0).then(|| 100.0 * self.succeeded as f64 / total as f64)
    }

    pub(crate) fn p99_ms(&self) -> Option<f64> {
        let mut slower = 0;
        let found = self.latency_ms.iter().rev().find(|(_, count)| {
            slower += **count;
            slower * 100 > self.succeeded + self.failed
        });
        found.map(|(ms, _)| *ms as f64)
    }
}

/// Adds up statistics of the requests to a Service.
pub(crate) fn count(seconds: &[Second], service: &str, names: &[&str]) -> u64 {
    let all = seconds.iter().filter_map(|it| it.mesh.get(service));
    all.flat_map(|it| names.iter().filter_map(|name| it.get(*name)))
        .sum()
}

/// Returns the attempts per request to a Service.
pub(crate) fn amplification(seconds: &[Second], service: &str) -> Option<f64> {
    let [attempts, retries] = [ATTEMPTS, RETRIES].map(|it| count(seconds, service, &[it]));
    // An attempt that gets no connection is not in the total.
    let attempts = attempts + count(seconds, service, &HOST_ERRORS[1..2]);
    (attempts > retries).then(|| attempts as f64 / (attempts - retries) as f64)
}

impl Timeline {
    pub fn add_event(&mut self, lane: Lane, at: Millis, length: Millis, text: String) {
        if lane != Lane::Pods || self.events.len() < MAX_EVENTS {
            self.events.push(Event {
                lane,
                at,
                length,
                text,
            });
        }
    }
}

/// Turns the cumulative counters of proxies into counts per second.
#[derive(Default)]
pub struct MeshSampler {
    last: BTreeMap<(String, String, &'static str), u64>,
}

impl MeshSampler {
    /// Records one statistic of an Envoy cluster such as `outbound|80||web.shop.svc.cluster.local`.
    pub fn record(
        &mut self,
        second: &mut Second,
        manifests: &Manifests,
        proxy: &str,
        cluster: &str,
        name: &str,
        value: u64,
    ) {
        let mut known = [ATTEMPTS, RETRIES, TIMEOUTS, EJECTED]
            .into_iter()
            .chain(HOST_ERRORS)
            .chain(OVERFLOWS);
        let host = cluster
            .strip_prefix("outbound|")
            .and_then(|it| it.rsplit('|').next());
        let (Some(name), Some(host), 1..) = (known.find(|it| *it == name), host, value) else {
            return;
        };

        let count = second
            .mesh
            .entry(manifests.id_of_host(host, ""))
            .or_default()
            .entry(name.into())
            .or_default();
        let last = self
            .last
            .insert((proxy.into(), cluster.into(), name), value)
            .unwrap_or(0);
        match name {
            EJECTED => *count = value.max(*count),
            // A restarted proxy counts from zero.
            _ => *count += value.checked_sub(last).unwrap_or(value),
        }
    }
}
