//! Computes `status.allocatedResources` and `status.resources` of a pod (KEP-5419), and what its containers inherit.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use trireme_model::quantity::Quantity;

use crate::runtime::PodRuntime;
use crate::{resize, resources};

/// The resources that the pod cgroup enforces and that a resize can change.
const CGROUP_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Sets the pod's allocated and actual resources in `status`.
pub(crate) fn report(pod: &Pod, runtime: &PodRuntime, status: &mut PodStatus) {
    if let Some(allocated) = resize::allocated_pod_resources(pod, runtime) {
        // The scheduler and quota use these values in place of `spec.resources`, and add the overhead themselves.
        status.allocated_resources = allocated.requests.clone();
        status.resources = applied_pod_resources(pod, runtime);
    } else if let Some(spec) = &pod.spec {
        report_container_totals(spec, runtime, status);
    }
}

/// Returns the pod-level resources that are in effect. During a resize, they are the previous ones.
fn applied_pod_resources(pod: &Pod, runtime: &PodRuntime) -> Option<ResourceRequirements> {
    let resizing = runtime.resizing.as_ref();
    let before = resizing.and_then(|resizing| resizing.whole.clone());
    before.or_else(|| resize::allocated_pod_resources(pod, runtime))
}

/// Adds the values that a running container's cgroup inherits from the pod-level limits. Like the kubelet, it adds them
/// only to a list that the container already has.
pub(crate) fn add_inherited(pod: &Pod, runtime: &PodRuntime, container: &mut ResourceRequirements) {
    let pod_level = applied_pod_resources(pod, runtime);
    let inherit = |list: &mut Option<BTreeMap<String, ApiQuantity>>, name: &str| {
        if let Some(list) = list.as_mut().filter(|list| !list.is_empty())
            && let Some(limit) = resources::limit(pod_level.as_ref(), name)
        {
            list.entry(name.to_owned())
                .or_insert_with(|| ApiQuantity(limit.to_string()));
        }
    };
    for name in CGROUP_RESOURCES {
        inherit(&mut container.limits, name);
    }
    // Without a CPU request, the CPU weight is derived from the limit.
    inherit(&mut container.requests, "cpu");
}

fn report_container_totals(spec: &PodSpec, runtime: &PodRuntime, status: &mut PodStatus) {
    let allocated = with_container_resources(spec, |name| {
        runtime.allocated.as_ref()?.containers.get(name)
    });
    status.allocated_resources = amounts(resources::requested_names(&allocated), |name| {
        Some(resources::pod_request(&allocated, name))
    });

    let actual = with_container_resources(&allocated, |name| {
        let record = runtime.containers.get(name)?;
        record.still.as_ref().filter(|_| record.alive())
    });
    let totals = ResourceRequirements {
        requests: amounts(CGROUP_RESOURCES, |name| {
            Some(resources::pod_request(&actual, name))
        }),
        limits: amounts(CGROUP_RESOURCES, |name| resources::pod_limit(&actual, name)),
        ..ResourceRequirements::default()
    };
    if totals.requests.is_some() || totals.limits.is_some() {
        status.resources = Some(totals);
    }
}

/// Returns `spec` without pod-level resources, and with the container resources that `replacement` returns for a
/// container name. The spec is copied only if that changes it, which happens during a resize.
fn with_container_resources<'spec, 'runtime>(
    spec: &'spec PodSpec,
    replacement: impl Fn(&str) -> Option<&'runtime ResourceRequirements>,
) -> Cow<'spec, PodSpec> {
    let empty = ResourceRequirements::default();
    let is_unchanged = resources::all_containers(spec).all(|container| {
        let current = container.resources.as_ref().unwrap_or(&empty);
        replacement(&container.name).is_none_or(|new| new == current)
    });
    if is_unchanged && spec.resources.is_none() {
        return Cow::Borrowed(spec);
    }

    let mut changed = spec.clone();
    changed.resources = None;
    let init_containers = changed.init_containers.iter_mut().flatten();
    for container in init_containers.chain(&mut changed.containers) {
        if let Some(new) = replacement(&container.name) {
            container.resources = Some(new.clone());
        }
    }
    Cow::Owned(changed)
}

/// Returns the non-zero amounts of the named resources, or `None` if there are none.
fn amounts<'a>(
    names: impl IntoIterator<Item = &'a str>,
    amount_of: impl Fn(&str) -> Option<Quantity>,
) -> Option<BTreeMap<String, ApiQuantity>> {
    let mut amounts = BTreeMap::new();
    for name in names {
        if let Some(amount) = amount_of(name).filter(|amount| !amount.is_zero()) {
            amounts.insert(name.to_owned(), ApiQuantity(amount.to_string()));
        }
    }
    (!amounts.is_empty()).then_some(amounts)
}
