//! A pod's quality of service (QoS) class, and the OOM scores that follow from it.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};

use crate::resources;

const GUARANTEED_OOM_SCORE: i32 = -997;
const BEST_EFFORT_OOM_SCORE: i32 = 1000;
/// The score of a Guaranteed container that uses all of the node's memory.
const MIN_BURSTABLE_OOM_SCORE: i32 = 1000 + GUARANTEED_OOM_SCORE;
const MAX_BURSTABLE_OOM_SCORE: i32 = BEST_EFFORT_OOM_SCORE - 1;

/// Returns `Guaranteed`, `Burstable` or `BestEffort`. The class in the pod's status takes precedence, because a pod's
/// class never changes.
pub fn class(pod: &Pod) -> &'static str {
    let status = pod.status.as_ref();
    match status.and_then(|status| status.qos_class.as_deref()) {
        Some("Guaranteed") => "Guaranteed",
        Some("Burstable") => "Burstable",
        Some("BestEffort") => "BestEffort",
        _ => pod.spec.as_ref().map_or("BestEffort", class_of_spec),
    }
}

/// Computes the QoS class. As in Kubernetes, only CPU and memory count.
fn class_of_spec(spec: &PodSpec) -> &'static str {
    let all: Vec<Option<&ResourceRequirements>> = match &spec.resources {
        // If pod-level resources are set, they alone determine the class.
        Some(pod_level) if pod_level.limits.is_some() || pod_level.requests.is_some() => {
            vec![Some(pod_level)]
        }
        _ => resources::all_containers(spec)
            .map(|container| container.resources.as_ref())
            .collect(),
    };

    let mut any = false;
    let mut guaranteed = true;
    for requirements in all {
        for name in ["cpu", "memory"] {
            let limit = resources::limit(requirements, name);
            // A missing request defaults to the limit, but a request of 0 does not.
            let request = resources::request(requirements, name).or(limit);
            any |= limit.is_some() || request.is_some_and(|request| !request.is_zero());
            guaranteed &= limit.is_some() && request == limit;
        }
    }

    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Returns a container's `oom_score_adj` on a node with the given memory capacity, using the kubelet's formula.
pub fn oom_score(pod: &Pod, container: &Container, capacity_bytes: u64) -> i32 {
    let Some(spec) = &pod.spec else {
        return BEST_EFFORT_OOM_SCORE;
    };
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return GUARANTEED_OOM_SCORE;
    }

    match class(pod) {
        "Guaranteed" => GUARANTEED_OOM_SCORE,
        "BestEffort" => BEST_EFFORT_OOM_SCORE,
        _ => {
            let request = oom_request_bytes(spec, container) + pod_request_share_bytes(spec);
            let score = 1000 - 1000 * request / i128::from(capacity_bytes.max(1));
            i32::try_from(score)
                .unwrap_or(MIN_BURSTABLE_OOM_SCORE)
                .clamp(MIN_BURSTABLE_OOM_SCORE, MAX_BURSTABLE_OOM_SCORE)
        }
    }
}

fn memory_request_bytes(container: &Container) -> i128 {
    resources::request(container.resources.as_ref(), "memory").map_or(0, |request| request.value())
}

/// Returns the memory request that counts for a container's OOM score. A sidecar counts with at least the smallest
/// request of an app container, so that it is not killed before the containers that depend on it.
fn oom_request_bytes(spec: &PodSpec, container: &Container) -> i128 {
    let own = memory_request_bytes(container);
    let mut init_containers = spec.init_containers.iter().flatten();
    if !init_containers.any(|init| init.name == container.name && resources::is_sidecar(init)) {
        return own;
    }
    let smallest = spec.containers.iter().map(memory_request_bytes).min();
    own.max(smallest.unwrap_or(0))
}

/// Returns each container's equal share of the part of the pod-level memory request that no container requests.
fn pod_request_share_bytes(spec: &PodSpec) -> i128 {
    let Some(pod_level) = resources::request(spec.resources.as_ref(), "memory") else {
        return 0;
    };
    let remainder = pod_level.value() - resources::container_requests(spec, "memory").value();
    let count = resources::all_containers(spec).count().max(1);
    remainder.max(0) / count as i128
}
