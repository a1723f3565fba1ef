//! Mesh enrollment of a pod: through a sidecar, or in ambient mode.

use k8s_openapi::api::core::v1::Pod;
use trireme_model::ambient;

use crate::scenarios::pods::{self, has_sidecar};

/// Returns true if the node proxy handles the pod's traffic.
pub fn is_ambient(pod: &Pod) -> bool {
    let by_label = pods::label(pod, ambient::LABEL) == Some(ambient::AMBIENT);
    let annotations = pod.metadata.annotations.as_ref();
    let by_namespace =
        annotations.is_some_and(|all| all.contains_key(ambient::ENROLLED_AT_CREATION));
    (by_label || by_namespace) && !has_sidecar(pod)
}

/// Returns true if a sidecar or the node proxy handles the pod's traffic.
pub fn is_meshed(pod: &Pod) -> bool {
    has_sidecar(pod) || is_ambient(pod)
}
