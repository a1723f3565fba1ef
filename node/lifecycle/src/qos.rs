//! Computes a pod's quality of service (QoS) class.

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use trireme_model::quantity::Quantity;

fn positive(resources: &ResourceRequirements, limits: bool, name: &str) -> Option<i128> {
    let table = if limits {
        resources.limits.as_ref()
    } else {
        resources.requests.as_ref()
    };
    let text = &table?.get(name)?.0;
    let milli = Quantity::parse(text).ok()?.milli();
    (milli > 0).then_some(milli)
}

/// Returns `Guaranteed`, `Burstable` or `BestEffort`. As in Kubernetes, only CPU and memory count.
pub fn class(pod: &Pod) -> &'static str {
    let Some(spec) = &pod.spec else {
        return "BestEffort";
    };
    let empty = ResourceRequirements::default();
    let pod_level = spec.resources.as_ref();
    let all: Vec<&ResourceRequirements> = match pod_level {
        // If pod-level resources are set, they alone determine the class.
        Some(pod_level) if pod_level.limits.is_some() || pod_level.requests.is_some() => {
            vec![pod_level]
        }
        _ => spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
            .map(|container| container.resources.as_ref().unwrap_or(&empty))
            .collect(),
    };

    let mut any = false;
    let mut guaranteed = true;
    for resources in all {
        for name in ["cpu", "memory"] {
            let limit = positive(resources, true, name);
            let request = positive(resources, false, name);
            any |= limit.is_some() || request.is_some();
            // A missing request defaults to the limit.
            guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }

    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}
