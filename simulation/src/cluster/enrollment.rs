//! Mesh enrollment of a pod: through a sidecar, or in ambient mode.

use k8s_openapi::api::core::v1::Pod;
use trireme_model::ambient;

fn has_sidecar(pod: &Pod) -> bool {
    trireme_node_lifecycle::containers(pod)
        .iter()
        .any(|entry| entry.container.name == ambient::PROXY_CONTAINER)
}

/// Returns true if the node proxy handles the pod's traffic.
pub fn is_ambient(pod: &Pod) -> bool {
    let label = pod
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(ambient::LABEL));
    let by_namespace = pod
        .metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(ambient::ENROLLED_AT_CREATION));
    (by_namespace || label.is_some_and(|mode| mode == ambient::AMBIENT)) && !has_sidecar(pod)
}

/// Returns true if a sidecar or the node proxy handles the pod's traffic.
pub fn is_meshed(pod: &Pod) -> bool {
    has_sidecar(pod) || is_ambient(pod)
}
