//! A pod's total requests and limits, from its containers, its pod-level resources (KEP-2837) and its overhead.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use trireme_model::quantity::Quantity;

pub(crate) fn is_sidecar(init_container: &Container) -> bool {
    init_container.restart_policy.as_deref() == Some("Always")
}

/// Returns the init containers, followed by the app containers.
pub(crate) fn all_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
}

/// Returns the request for one resource, if it is set.
pub fn request(resources: Option<&ResourceRequirements>, name: &str) -> Option<Quantity> {
    Quantity::parse(&resources?.requests.as_ref()?.get(name)?.0).ok()
}

/// Returns the limit for one resource. A limit of 0 counts as not set.
pub fn limit(resources: Option<&ResourceRequirements>, name: &str) -> Option<Quantity> {
    let limit = Quantity::parse(&resources?.limits.as_ref()?.get(name)?.0).ok()?;
    (limit > Quantity::ZERO).then_some(limit)
}

fn overhead(spec: &PodSpec, name: &str) -> Quantity {
    spec.overhead
        .as_ref()
        .and_then(|overhead| Quantity::parse(&overhead.get(name)?.0).ok())
        .unwrap_or(Quantity::ZERO)
}

/// Returns the largest sum over containers that run at the same time. An init container runs together with the sidecars
/// that precede it, and the app containers run together with all sidecars.
fn peak(spec: &PodSpec, amount_of: impl Fn(&Container) -> Option<Quantity>) -> Quantity {
    let mut sidecars = Quantity::ZERO;
    let mut init_peak = Quantity::ZERO;
    for container in spec.init_containers.iter().flatten() {
        let total = sidecars.add(amount_of(container).unwrap_or(Quantity::ZERO));
        init_peak = init_peak.max(total);
        if is_sidecar(container) {
            sidecars = total;
        }
    }

    let app_amounts = spec.containers.iter().filter_map(amount_of);
    init_peak.max(app_amounts.fold(sidecars, Quantity::add))
}

/// Returns the peak of the containers' requests for one resource.
pub(crate) fn container_requests(spec: &PodSpec, name: &str) -> Quantity {
    peak(spec, |container| {
        request(container.resources.as_ref(), name)
    })
}

/// Returns a pod's request for one resource, including its overhead. A pod-level request replaces those of the containers.
pub fn pod_request(spec: &PodSpec, name: &str) -> Quantity {
    request(spec.resources.as_ref(), name)
        .unwrap_or_else(|| container_requests(spec, name))
        .add(overhead(spec, name))
}

/// Returns a pod's limit for one resource, including its overhead. Without a pod-level limit, a pod is limited only if
/// every container is.
pub fn pod_limit(spec: &PodSpec, name: &str) -> Option<Quantity> {
    let limit_of = |container: &Container| limit(container.resources.as_ref(), name);
    let total = match limit(spec.resources.as_ref(), name) {
        Some(pod_level) => pod_level,
        None if all_containers(spec).all(|container| limit_of(container).is_some()) => {
            peak(spec, limit_of)
        }
        None => return None,
    };
    (!total.is_zero()).then(|| total.add(overhead(spec, name)))
}

/// Returns the names of the resources that appear in a pod's requests or overhead.
pub(crate) fn requested_names(spec: &PodSpec) -> BTreeSet<&str> {
    all_containers(spec)
        .filter_map(|container| container.resources.as_ref())
        .chain(&spec.resources)
        .filter_map(|resources| resources.requests.as_ref())
        .chain(&spec.overhead)
        .flat_map(|amounts| amounts.keys())
        .map(String::as_str)
        .collect()
}
