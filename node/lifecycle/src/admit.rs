//! Kubelet admission: checks that a pod bound to this node fits on the node. The check is needed because the scheduler
//! may have used stale data.

use crate::resources;
use crate::runtime::Outcome;
use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, Pod};
use std::collections::BTreeMap;
use trireme_model::quantity::Quantity;

/// A pod's CPU and memory requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// CPU in millicores.
    pub cpu_milli: i128,
    /// Memory in bytes.
    pub memory_bytes: i128,
}

pub(crate) fn amount(
    pod_list: Option<&BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>>,
    name: &str,
) -> Option<Quantity> {
    Quantity::parse(&pod_list?.get(name)?.0).ok()
}

/// Returns a pod's effective CPU and memory requests, as [`resources::pod_request`] defines them.
pub fn requests(pod: &Pod) -> Requests {
    let Some(spec) = &pod.spec else {
        return Requests::default();
    };
    Requests {
        cpu_milli: resources::pod_request(spec, "cpu").milli(),
        memory_bytes: resources::pod_request(spec, "memory").value(),
    }
}

/// The reason that a pod does not fit on the node.
pub(crate) struct Misfit {
    /// The reason in the pod status, for example `OutOfcpu`.
    pub reason: String,
    pub message: String,
}

fn reject(reason: &str, message: String) -> Result<(), Misfit> {
    Err(Misfit {
        reason: reason.to_owned(),
        message,
    })
}

/// Admits the pod, or returns the reason for rejecting it.
///
/// `others` are the pods that the node has admitted and that have not terminated.
pub fn admit(node: &Node, others: &[&Pod], pod: &Pod) -> Result<(), Outcome> {
    let fit =
        check_fit(node, others, pod).and_then(|()| check_storage_and_huge_pages(node, others, pod));
    fit.map_err(|misfit| Outcome {
        phase: "Failed".to_owned(),
        reason: misfit.reason,
        message: format!("Pod was rejected: {}", misfit.message),
    })
}

/// Checks the pod's node affinity, OS, host ports and resource requests against the node and the pods in `others`.
pub(crate) fn check_fit(node: &Node, others: &[&Pod], pod: &Pod) -> Result<(), Misfit> {
    let labels = node.metadata.labels.clone().unwrap_or_default();
    let name = node.metadata.name.clone().unwrap_or_default();
    if !matches_node(pod, &labels, &name) {
        return reject(
            "NodeAffinity",
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"
                .to_owned(),
        );
    }

    let os = pod.spec.as_ref().and_then(|spec| spec.os.as_ref());
    if os.is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return reject("PodOSNotSupported", message.to_owned());
    }

    if host_ports(pod).any(|requested| {
        let mut used_ports = others.iter().flat_map(|other| host_ports(other));
        used_ports.any(|used_port| ports_conflict(requested, used_port))
    }) {
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        return reject("NodePorts", message.to_owned());
    }

    let allocatable = node.status.as_ref().and_then(|s| s.allocatable.as_ref());
    if let Some(pods) = amount(allocatable, "pods") {
        let used = i128::try_from(others.len()).unwrap_or(i128::MAX);
        if used >= pods.value() {
            return reject(
                "OutOfpods",
                format!(
                    "Node didn't have enough resource: pods, requested: 1, used: {used}, capacity: {}",
                    pods.value()
                ),
            );
        }
    }

    let requested = requests(pod);
    let mut used = Requests::default();
    for other in others {
        let one = requests(other);
        used.cpu_milli = used.cpu_milli.saturating_add(one.cpu_milli);
        used.memory_bytes = used.memory_bytes.saturating_add(one.memory_bytes);
    }

    let rows = [
        (
            "cpu",
            requested.cpu_milli,
            used.cpu_milli,
            amount(allocatable, "cpu").map(|q| q.milli()),
        ),
        (
            "memory",
            requested.memory_bytes,
            used.memory_bytes,
            amount(allocatable, "memory").map(|q| q.value()),
        ),
    ];
    for (resource, requested, used, capacity) in rows {
        let Some(capacity) = capacity else { continue };
        check_capacity(resource, requested, used, capacity)?;
    }
    Ok(())
}

/// Checks a new pod's requests for ephemeral storage and huge pages. A pod with a start time was admitted before, and is
/// not rejected if the node now has less of them.
fn check_storage_and_huge_pages(node: &Node, others: &[&Pod], pod: &Pod) -> Result<(), Misfit> {
    let was_admitted = pod
        .status
        .as_ref()
        .is_some_and(|status| status.start_time.is_some());
    if was_admitted {
        return Ok(());
    }
    let Some(spec) = &pod.spec else { return Ok(()) };
    let Some(allocatable) = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.as_ref())
    else {
        return Ok(());
    };

    for name in resources::requested_names(spec) {
        if name != "ephemeral-storage" && !name.starts_with("hugepages-") {
            continue;
        }
        let requested = resources::pod_request(spec, name);
        let used = others
            .iter()
            .filter_map(|other| other.spec.as_ref())
            .map(|other| resources::pod_request(other, name))
            .fold(Quantity::ZERO, Quantity::add);
        let capacity = amount(Some(allocatable), name).unwrap_or(Quantity::ZERO);
        check_capacity(name, requested.value(), used.value(), capacity.value())?;
    }
    Ok(())
}

fn check_capacity(
    resource: &str,
    requested: i128,
    used: i128,
    capacity: i128,
) -> Result<(), Misfit> {
    if requested > 0 && used.saturating_add(requested) > capacity {
        return reject(
            &format!("OutOf{resource}"),
            format!(
                "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
            ),
        );
    }
    Ok(())
}

/// Returns a pod's host ports as tuples of protocol, host IP and port number. An empty host IP means all addresses.
fn host_ports(pod: &Pod) -> impl Iterator<Item = (&str, &str, i32)> {
    let containers = pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten();
        let sidecars =
            init.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        spec.containers.iter().chain(sidecars)
    });
    containers
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            let number = port.host_port.filter(|number| *number > 0)?;
            let address = port.host_ip.as_deref().unwrap_or_default();
            let address = if address == "0.0.0.0" { "" } else { address };
            Some((port.protocol.as_deref().unwrap_or("TCP"), address, number))
        })
}

fn ports_conflict(one: (&str, &str, i32), other: (&str, &str, i32)) -> bool {
    let same_address = one.1 == other.1 || one.1.is_empty() || other.1.is_empty();
    (one.0, one.2) == (other.0, other.2) && same_address
}

/// Returns true if the pod's node selector and required node affinity match a node with these labels.
pub fn matches_node(pod: &Pod, labels: &BTreeMap<String, String>, node_name: &str) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let selector = spec.node_selector.as_ref();
    if selector
        .into_iter()
        .flatten()
        .any(|(key, value)| labels.get(key) != Some(value))
    {
        return false;
    }
    let required = spec
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref())
        .and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        });
    match required {
        None => true,
        Some(required) => required
            .node_selector_terms
            .iter()
            .any(|term| term_matches(term, labels, node_name)),
    }
}

fn term_matches(
    term: &NodeSelectorTerm,
    labels: &BTreeMap<String, String>,
    node_name: &str,
) -> bool {
    let expressions = term.match_expressions.iter().flatten();
    let fields = term.match_fields.iter().flatten();
    let empty = term.match_expressions.as_ref().is_none_or(Vec::is_empty)
        && term.match_fields.as_ref().is_none_or(Vec::is_empty);
    !empty
        && expressions
            .into_iter()
            .all(|one| requirement_matches(one, labels.get(&one.key).map(String::as_str)))
        && fields
            .into_iter()
            .all(|one| one.key == "metadata.name" && requirement_matches(one, Some(node_name)))
}

fn requirement_matches(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let listed = value.is_some_and(|value| values.iter().any(|v| v == value));
    let compare = || -> Option<std::cmp::Ordering> {
        let have: i64 = value?.parse().ok()?;
        let want: i64 = values.first()?.parse().ok()?;
        Some(have.cmp(&want))
    };
    match requirement.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => compare() == Some(std::cmp::Ordering::Greater),
        "Lt" => compare() == Some(std::cmp::Ordering::Less),
        _ => false,
    }
}
