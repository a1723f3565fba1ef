//! In-place pod resize (`pods/resize`): the pod conditions, and the resources that a pod reserves on its node during a
//! resize.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Raw;

use crate::pod_parts::PodParts;
use crate::quantity::Quantity;

/// Pod condition that explains why the node has not accepted a resize. Present only while the resize is pending.
pub const PENDING: &str = "PodResizePending";
/// Pod condition: the node has accepted the resize but has not fully applied it.
pub const IN_PROGRESS: &str = "PodResizeInProgress";
/// Reason for a pending resize that the node can never satisfy.
pub const INFEASIBLE: &str = "Infeasible";
/// Reason for a pending resize that waits for free capacity.
pub const DEFERRED: &str = "Deferred";

type Amounts = BTreeMap<String, Raw>;

static EMPTY: Amounts = Amounts::new();

/// Selects either the `requests` or the `limits` of a `ResourceRequirements` value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Requests,
    Limits,
}

impl Side {
    fn of(self, resources: &ResourceRequirements) -> Option<&Amounts> {
        match self {
            Side::Requests => resources.requests.as_ref(),
            Side::Limits => resources.limits.as_ref(),
        }
    }
}

/// Returns a container's effective resources: the maximum of its desired, allocated and actual values. The desired
/// values of an infeasible resize are ignored.
pub fn effective_resources<'a>(
    pod: &'a dyn PodParts,
    container: &'a Container,
    side: Side,
) -> Cow<'a, Amounts> {
    let status = status_of(pod, &container.name);
    let allocated = status.and_then(|status| status.allocated_resources.as_ref());
    let actual = status.and_then(|status| status.resources.as_ref());
    max_resources(
        pod,
        container
            .resources
            .as_ref()
            .and_then(|resources| side.of(resources)),
        allocated.filter(|_| side == Side::Requests),
        actual.and_then(|resources| side.of(resources)),
    )
}

/// Returns the effective pod-level requests or limits: the maximum of the desired, allocated and actual values, as for
/// a container. The result is empty if the pod spec sets none.
pub fn effective_pod_resources(pod: &dyn PodParts, side: Side) -> Cow<'_, Amounts> {
    let pod_level = pod.spec().and_then(|spec| spec.resources.as_ref());
    let Some(desired) = pod_level.and_then(|resources| side.of(resources)) else {
        return Cow::Borrowed(&EMPTY);
    };
    let status = pod.status();
    let allocated = status.and_then(|status| status.allocated_resources.as_ref());
    let actual = status.and_then(|status| status.resources.as_ref());
    max_resources(
        pod,
        Some(desired),
        allocated.filter(|_| side == Side::Requests),
        actual.and_then(|resources| side.of(resources)),
    )
}

fn status_of<'a>(pod: &'a dyn PodParts, container: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status()?;
    let of = |list: &'a Option<Vec<ContainerStatus>>| list.iter().flatten();
    of(&status.container_statuses)
        .chain(of(&status.init_container_statuses))
        .find(|status| status.name == container)
}

fn is_infeasible(pod: &dyn PodParts) -> bool {
    let mut conditions = pod
        .status()
        .into_iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    conditions.any(|condition| {
        condition.type_ == PENDING && condition.reason.as_deref() == Some(INFEASIBLE)
    })
}

fn max_resources<'a>(
    pod: &dyn PodParts,
    desired: Option<&'a Amounts>,
    allocated: Option<&'a Amounts>,
    actual: Option<&'a Amounts>,
) -> Cow<'a, Amounts> {
    let current = allocated.is_some() || actual.is_some();
    let desired = desired.filter(|_| !current || !is_infeasible(pod));
    let mut lists = [desired, allocated, actual].into_iter().flatten();
    let mut max = Cow::Borrowed(lists.next().unwrap_or(&EMPTY));
    for (name, amount) in lists.flatten() {
        let is_greater = |current: &Raw| {
            current.0 != amount.0
                && Quantity::parse(&amount.0).ok() > Quantity::parse(&current.0).ok()
        };
        if max.get(name).is_none_or(is_greater) {
            max.to_mut().insert(name.clone(), amount.clone());
        }
    }
    max
}
