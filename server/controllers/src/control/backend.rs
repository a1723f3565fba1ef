//! Service backends: the pods that a Service selects, with their readiness and resolved ports. Shared by the
//! EndpointSlice and Endpoints controllers.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trireme_model::kinds::{self, Kind};
use trireme_model::validate::name::qualified;
use trireme_reconcile::ObjectKey;

use crate::labels::{Labels, map_selects};
use crate::node::ZONE_LABEL;
use crate::pod::{Pod, is_finished, is_ready, is_terminating, node_of};
use crate::view::{Object, View};

/// Label on the Endpoints and EndpointSlices of a headless Service.
pub(super) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// A Service port with its `targetPort` resolved against a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub name: String,
    pub protocol: String,
    pub number: i32,
    pub application_protocol: Option<String>,
}

/// A pod selected by a Service.
#[derive(Clone, Debug)]
pub(super) struct Backend<'a> {
    pub pod: &'a Arc<Pod>,
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<Port>,
    /// True if the pod should receive new connections. That is the case if the pod is ready and not terminating. It is
    /// always the case if the Service sets `publishNotReadyAddresses`.
    pub ready: bool,
    /// True if the pod is ready, even if it is terminating.
    pub serving: bool,
    pub terminating: bool,
}

/// Returns the selector of a Service whose endpoints the controllers manage. Returns `None` for an `ExternalName`
/// Service or one without a selector.
pub(super) fn selector(service: &Service) -> Option<&Labels> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
}

pub(super) fn is_headless(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.cluster_ip.as_deref())
        == Some("None")
}

pub(super) fn publishes_not_ready_addresses(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        == Some(true)
}

/// Returns the Service's IP families, with the primary family first.
pub(super) fn ip_families(service: &Service) -> Vec<&'static str> {
    let families: Vec<&'static str> = service
        .spec
        .iter()
        .flat_map(|spec| spec.ip_families.iter().flatten())
        .filter_map(|family| match family.as_str() {
            "IPv4" => Some("IPv4"),
            "IPv6" => Some("IPv6"),
            _ => None,
        })
        .collect();
    if families.is_empty() {
        vec!["IPv4"]
    } else {
        families
    }
}

/// Returns true if the address belongs to the IP family.
pub(super) fn is_in_family(address: &IpAddr, family: &str) -> bool {
    address.is_ipv4() == (family == "IPv4")
}

/// Returns the `appProtocol` if it is a valid qualified name. An older release may have stored an invalid value in the
/// Service, and copying that value would make the API server reject the whole Endpoints or EndpointSlice object.
pub(super) fn valid_app_protocol(app_protocol: Option<&String>) -> Option<String> {
    app_protocol
        .filter(|protocol| qualified(protocol).is_empty())
        .cloned()
}

/// Returns the pod's `spec.hostname` if its `spec.subdomain` is the name of the Service.
pub(super) fn hostname(pod: &Pod, service: &Service) -> Option<String> {
    let spec = pod.spec.as_deref()?;
    let subdomain_matches = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    spec.hostname
        .clone()
        .filter(|name| subdomain_matches && !name.is_empty())
}

/// Returns the topology zone of the pod's node.
pub(super) fn zone(view: &View, pod: &Pod) -> Option<String> {
    let node = view.node(node_of(pod)?)?;
    node.metadata.labels.as_ref()?.get(ZONE_LABEL).cloned()
}

fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = Vec::new();
    for text in pod.ips() {
        if let Ok(address) = text.parse()
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
    }
    addresses
}

/// Resolves a Service port's `targetPort` against a pod. Returns `None` if `targetPort` is a name and the pod has no
/// port with that name.
fn resolve_target_port(pod: &Pod, port: &ServicePort) -> Option<i32> {
    let name = match port.target_port.as_ref() {
        None | Some(IntOrString::Int(0)) => return Some(port.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) if name.is_empty() => return Some(port.port),
        Some(IntOrString::String(name)) => name,
    };
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let spec = pod.spec.as_deref()?;
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars =
        sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    spec.containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten())
        .find(|candidate| {
            candidate.name.as_ref() == Some(name)
                && candidate.protocol.as_deref().unwrap_or("TCP") == protocol
        })
        .map(|candidate| candidate.container_port)
}

fn ports(pod: &Pod, service: &Service) -> Vec<Port> {
    service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .filter_map(|port| {
            Some(Port {
                name: port.name.clone().unwrap_or_default(),
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                number: resolve_target_port(pod, port)?,
                application_protocol: valid_app_protocol(port.app_protocol.as_ref()),
            })
        })
        .collect()
}

/// Returns the backends of a Service: the pods that match its selector, have an IP address and are not in a terminal
/// phase.
pub(super) fn backends<'a>(view: &'a View, service: &'a Service) -> Vec<Backend<'a>> {
    let Some(selector) = selector(service) else {
        return Vec::new();
    };
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let all = publishes_not_ready_addresses(service);
    view.pods_labelled(namespace, selector)
        .into_iter()
        .filter(|pod| !is_finished(pod))
        .filter_map(|pod| {
            let addresses = addresses(pod);
            if addresses.is_empty() {
                return None;
            }
            let serving = is_ready(pod);
            let terminating = is_terminating(pod);
            Some(Backend {
                pod,
                addresses,
                ports: ports(pod, service),
                ready: all || (serving && !terminating),
                serving,
                terminating,
            })
        })
        .collect()
}

/// Returns true if two versions of a pod produce the same endpoints for every Service.
fn same_endpoint_state(one: &Pod, other: &Pod) -> bool {
    one.labels == other.labels
        && one.metadata.uid == other.metadata.uid
        && is_ready(one) == is_ready(other)
        && is_terminating(one) == is_terminating(other)
        && is_finished(one) == is_finished(other)
        && node_of(one) == node_of(other)
        && addresses(one) == addresses(other)
}

fn zone_label(object: Option<&Object>) -> Option<String> {
    let labels = object?.metadata().labels.as_ref()?;
    labels.get(ZONE_LABEL).cloned()
}

/// Returns the Services that a pod or node change may affect.
pub(super) fn affected_services(
    view: &View,
    kind: &Kind,
    before: Option<&Object>,
    after: Option<&Object>,
) -> Vec<ObjectKey> {
    let mut pods: Vec<&Arc<Pod>> = Vec::new();
    if kind == kinds::POD {
        pods = [before, after]
            .into_iter()
            .flatten()
            .filter_map(Object::pod)
            .collect();
        if let [one, other] = pods[..]
            && same_endpoint_state(one, other)
        {
            return Vec::new();
        }
    } else if kind == kinds::NODE
        && zone_label(before) != zone_label(after)
        && let Some(node) = before.or(after)
    {
        pods = view.pods_on(&node.key().name).collect();
    }

    let mut keys = Vec::new();
    for pod in pods {
        let selects = |key: &&ObjectKey| {
            let selector = view.service(key).and_then(|service| selector(service));
            selector.is_some_and(|selector| map_selects(selector, pod.labels()))
        };
        keys.extend(view.index.services_selecting(pod).filter(selects).cloned());
    }

    keys.sort();
    keys.dedup();
    keys
}
