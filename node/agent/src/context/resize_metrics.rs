//! The kubelet's metrics for in-place pod resize (KEP-1287).

use super::pod_index::{PodIndex, PodSnapshot};
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use std::cmp::Ordering;
use std::time::Duration;
use trireme_metrics::{Encoder, Histogram, Labels, Metric, MetricType};
use trireme_model::quantity::Quantity;
use trireme_model::resize::{DEFERRED, IN_PROGRESS, INFEASIBLE, PENDING};
use trireme_node_lifecycle::resize::Allocation;
use trireme_node_lifecycle::resources::{limit, request};

/// The kubelet's bucket bounds.
const DURATION_BOUNDS_MS: &[f64] = &[
    10.0, 50.0, 100.0, 500.0, 1_000.0, 2_000.0, 5_000.0, 10_000.0, 20_000.0, 30_000.0, 60_000.0,
    120_000.0, 300_000.0, 600_000.0,
];

static REQUESTED_RESIZES: Metric = Metric::counter(
    "kubelet_container_requested_resizes_total",
    "Requested changes to container resources, by `resource`, `requirement` and `operation`.",
);
static INFEASIBLE_RESIZES: Metric = Metric::counter(
    "kubelet_pod_infeasible_resizes_total",
    "Resizes that the node rejected as infeasible, by `reason_detail`.",
);
static DEFERRED_ACCEPTED_RESIZES: Metric = Metric::counter(
    "kubelet_pod_deferred_accepted_resizes_total",
    "Deferred resizes that the node later admitted, by `retry_trigger`.",
);
static DURATION: Histogram = Histogram::new(
    "kubelet_pod_resize_duration_milliseconds",
    "Duration of attempts to apply a resize to a pod's cgroups, by `success`.",
    DURATION_BOUNDS_MS,
);

/// The reason that the node evaluates its pending resizes.
#[derive(Clone, Copy)]
pub(crate) enum RetryTrigger {
    Periodic,
    PodResized,
    PodUpdated,
    PodTerminated,
    PodsRemoved,
}

impl RetryTrigger {
    fn label(self) -> &'static str {
        match self {
            RetryTrigger::Periodic => "periodic_retry",
            RetryTrigger::PodResized => "pod_resized",
            RetryTrigger::PodUpdated => "pod_updated",
            RetryTrigger::PodTerminated => "pod_terminated",
            RetryTrigger::PodsRemoved => "pods_removed",
        }
    }
}

/// Counts each container request and limit that a pod update changes.
pub(crate) fn count_requests(old_pod: &Pod, new_pod: &Pod) {
    let old_containers = Allocation::of(old_pod).containers;
    let new_containers = Allocation::of(new_pod).containers;
    for name in new_containers.keys() {
        let old = old_containers.get(name);
        let new = new_containers.get(name);
        for resource in ["cpu", "memory"] {
            if let Some(change) = operation(request(old, resource), request(new, resource)) {
                count_request(change, "requests", resource);
            }
            if let Some(change) = operation(limit(old, resource), limit(new, resource)) {
                count_request(change, "limits", resource);
            }
        }
    }
}

fn count_request(operation: &str, requirement: &str, resource: &str) {
    let labels = Labels::of("operation", operation)
        .with("requirement", requirement)
        .with("resource", resource);
    REQUESTED_RESIZES.add(&labels, 1);
}

/// Names the change to a request or limit. An amount of 0 counts as not set.
fn operation(old: Option<Quantity>, new: Option<Quantity>) -> Option<&'static str> {
    let old = old.unwrap_or(Quantity::ZERO);
    let new = new.unwrap_or(Quantity::ZERO);
    match new.cmp(&old) {
        Ordering::Equal => None,
        Ordering::Greater if old.is_zero() => Some("add"),
        Ordering::Greater => Some("increase"),
        Ordering::Less if new.is_zero() => Some("remove"),
        Ordering::Less => Some("decrease"),
    }
}

/// Counts an infeasible resize. The only cause is a request above the node's allocatable resources.
pub(crate) fn count_infeasible() {
    let labels = Labels::of("reason_detail", "insufficient_node_allocatable");
    INFEASIBLE_RESIZES.add(&labels, 1);
}

/// Counts an admitted resize if it was deferred. `pod` is the state before the admission.
pub(crate) fn count_admission(pod: &PodSnapshot, trigger: RetryTrigger) {
    if is_pending(pod, DEFERRED) {
        DEFERRED_ACCEPTED_RESIZES.add(&Labels::of("retry_trigger", trigger.label()), 1);
    }
}

pub(crate) fn record_duration(duration: Duration, succeeded: bool) {
    let labels = Labels::of("success", &succeeded.to_string());
    DURATION.observe(&labels, duration.as_secs_f64() * 1000.0);
}

fn condition<'a>(pod: &'a PodSnapshot, name: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == name)
}

fn is_pending(pod: &PodSnapshot, reason: &str) -> bool {
    condition(pod, PENDING).is_some_and(|pending| pending.reason.as_deref() == Some(reason))
}

/// Writes the resize metrics. The gauges are computed from the pods' conditions.
pub(crate) fn encode(index: &PodIndex, encoder: &mut Encoder<'_>) {
    REQUESTED_RESIZES.encode(encoder);
    INFEASIBLE_RESIZES.encode(encoder);
    DEFERRED_ACCEPTED_RESIZES.encode(encoder);
    DURATION.encode(encoder);

    let pods = index.admitted();
    let mut pending = encoder.family(
        "kubelet_pod_pending_resizes",
        MetricType::Gauge,
        "Pods with a deferred or infeasible resize, by `reason`.",
    );
    for reason in [DEFERRED, INFEASIBLE] {
        let count = pods.iter().filter(|pod| is_pending(pod, reason)).count();
        pending.sample(&Labels::of("reason", &reason.to_lowercase()), count);
    }

    let mut in_progress = encoder.family(
        "kubelet_pod_in_progress_resizes",
        MetricType::Gauge,
        "Pods with an admitted resize that is not fully applied.",
    );
    let conditions = pods.iter().filter_map(|pod| condition(pod, IN_PROGRESS));
    in_progress.sample(&Labels::new(), conditions.count());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_compares_amounts_and_treats_zero_as_unset() {
        let amount = |text: &str| Quantity::parse(text).ok();
        assert_eq!(operation(amount("1"), amount("1000m")), None);
        assert_eq!(operation(None, amount("0")), None);
        assert_eq!(operation(None, amount("1")), Some("add"));
        assert_eq!(operation(amount("1"), amount("0")), Some("remove"));
        assert_eq!(operation(amount("1"), amount("2")), Some("increase"));
        assert_eq!(operation(amount("2"), amount("1")), Some("decrease"));
    }
}
