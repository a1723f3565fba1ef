//! Metrics of the control loop, under the names of kube-controller-manager and kube-scheduler.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use trireme_controllers::{Action, Object, ObjectKey, Plan, Pod, Transition};
use trireme_metrics::{Encoder, Histogram, Labels, Metric};

pub(super) static QUEUE_ADDS: Metric = Metric::counter(
    "workqueue_adds_total",
    "Items added to the queue of the controller `name`.",
);
pub(super) static QUEUE_DEPTH: Metric =
    Metric::gauge("workqueue_depth", "Items that are ready to be reconciled.");
pub(super) static QUEUE_DURATION: Histogram = Histogram::latency(
    "workqueue_queue_duration_seconds",
    "Time for which ready items waited to be reconciled.",
);
pub(super) static ALGORITHM_DURATION: Histogram = Histogram::latency(
    "scheduler_scheduling_algorithm_duration_seconds",
    "Duration of a scheduling round, divided among its pods.",
);
pub(super) static ATTEMPT_DURATION: Histogram = Histogram::latency(
    "scheduler_scheduling_attempt_duration_seconds",
    "The same as the algorithm duration, by `result`. Repeated failures with the same cause count once.",
);
pub(super) static POD_DURATION: Histogram = Histogram::latency(
    "scheduler_pod_scheduling_sli_duration_seconds",
    "Time from when the leader sees a pod without scheduling gates until the pod is bound.",
);

pub fn encode(encoder: &mut Encoder<'_>) {
    QUEUE_ADDS.encode(encoder);
    QUEUE_DEPTH.encode(encoder);
    QUEUE_DURATION.encode(encoder);
    ALGORITHM_DURATION.encode(encoder);
    ATTEMPT_DURATION.encode(encoder);
    POD_DURATION.encode(encoder);
}

pub(super) fn record_scheduling_round(plan: &Plan, elapsed: Duration) {
    let results = plan
        .intents
        .iter()
        .filter_map(|intent| match (&intent.action, &intent.event) {
            (Action::Bind { .. }, _) => Some("scheduled"),
            (_, Some(event)) if event.reason == "FailedScheduling" => Some("unschedulable"),
            _ => None,
        });
    let share = elapsed.as_secs_f64() / results.clone().count().max(1) as f64;
    for result in results {
        ALGORITHM_DURATION.observe(&Labels::new(), share);
        ATTEMPT_DURATION.observe(&Labels::of("result", result), share);
    }
}

/// The time since which each unbound pod has been waiting.
#[derive(Default)]
pub(super) struct PendingPods(BTreeMap<ObjectKey, Instant>);

fn is_gated(pod: &Pod) -> bool {
    let gates = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.scheduling_gates.as_ref());
    gates.is_some_and(|gates| !gates.is_empty())
}

impl PendingPods {
    /// Records a change to a pod.
    pub fn observe(&mut self, change: &Transition) {
        match change.after.as_ref().and_then(Object::pod) {
            None => _ = self.0.remove(&change.key),
            Some(pod) if pod.node_name.is_some() => {
                if let Some(since) = self.0.remove(&change.key) {
                    POD_DURATION.observe(&Labels::new(), since.elapsed().as_secs_f64());
                }
            }
            Some(pod) if !is_gated(pod) => {
                self.0
                    .entry(change.key.clone())
                    .or_insert_with(Instant::now);
            }
            Some(_) => {}
        }
    }
}
