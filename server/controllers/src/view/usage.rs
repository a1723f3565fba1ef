//! Per-node resource accounting. Pod requests are summed incrementally, so that the scheduler never iterates over pods.
//! Also tracks which nodes have each image.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Node};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as RawQuantity;
use trireme_model::resize::{self, Side};
use trireme_reconcile::ObjectKey;

use super::Object;
use super::resources::Resources;
use crate::image;
use crate::pod::{Pod, is_finished, node_of};

/// The CPU request assumed for scoring when a container specifies no request, as in kube-scheduler. Without this
/// default, pods without requests could all be placed on one node.
const DEFAULT_CPU_MILLI: i64 = 100;
const DEFAULT_MEMORY_BYTES: i64 = 200 * 1024 * 1024;

/// A host port: protocol, host IP and port number.
pub type HostPort = (String, String, i32);

/// The resources and host ports that a pod needs on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodDemand {
    /// The pod's effective requests, with `pods` set to 1.
    pub requests: Resources,
    /// The pod's CPU request in millicores for node scoring. Unlike the real request, it assumes a default value for
    /// each container that requests no CPU.
    pub scored_cpu_milli: i64,
    pub scored_memory_bytes: i64,
    pub host_ports: Vec<HostPort>,
}

fn requests_of(container: &Container) -> Option<&BTreeMap<String, RawQuantity>> {
    container.resources.as_ref()?.requests.as_ref()
}

fn with_defaults(container: &Container, mut requests: Resources) -> Resources {
    let list = requests_of(container);
    if !list.is_some_and(|list| list.contains_key("cpu")) {
        requests.cpu_milli = DEFAULT_CPU_MILLI;
    }
    if !list.is_some_and(|list| list.contains_key("memory")) {
        requests.memory_bytes = DEFAULT_MEMORY_BYTES;
    }
    requests
}

impl PodDemand {
    /// Computes a pod's effective requests as Kubernetes does. The result is the pod overhead plus the larger of two
    /// amounts. One is the sum over the pod's containers. The other is the peak during initialization, when one init
    /// container runs together with the sidecars started before it. During an in-place resize, each container counts
    /// with the larger of its desired and allocated requests.
    pub fn of(pod: &Pod) -> PodDemand {
        let Some(spec) = pod.spec.as_deref() else {
            return PodDemand::default();
        };
        let sum = |scored: bool| {
            let of = |container: &Container| {
                let effective = resize::effective_resources(pod, container, Side::Requests);
                let requests = Resources::parse(Some(&*effective));
                if scored {
                    with_defaults(container, requests)
                } else {
                    requests
                }
            };
            let mut total = Resources::default();
            for container in &spec.containers {
                total.add(&of(container));
            }
            let mut sidecars = Resources::default();
            let mut largest = Resources::default();
            for container in spec.init_containers.iter().flatten() {
                let requests = of(container);
                if container.restart_policy.as_deref() == Some("Always") {
                    total.add(&requests);
                    sidecars.add(&requests);
                    largest.raise_to(&sidecars);
                } else {
                    let mut needed = requests;
                    needed.add(&sidecars);
                    largest.raise_to(&needed);
                }
            }
            total.raise_to(&largest);
            // If a pod-level request is set for a resource, it replaces the sum of the containers' requests.
            let list = resize::effective_pod_resources(pod, Side::Requests);
            let pod_level = Resources::parse(Some(&*list));
            if list.contains_key("cpu") {
                total.cpu_milli = pod_level.cpu_milli;
            }
            if list.contains_key("memory") {
                total.memory_bytes = pod_level.memory_bytes;
            }
            for (name, amount) in pod_level.extended {
                if name.starts_with("hugepages-") {
                    total.extended.insert(name, amount);
                }
            }
            total.add(&Resources::parse(spec.overhead.as_ref()));
            total.pods = 1;
            total.extended.retain(|_, amount| *amount != 0);
            total
        };

        let scored = sum(true);
        let mut host_ports = Vec::new();
        let containers = spec.containers.iter().chain(
            spec.init_containers
                .iter()
                .flatten()
                .filter(|container| container.restart_policy.as_deref() == Some("Always")),
        );
        for port in containers.flat_map(|container| container.ports.iter().flatten()) {
            if let Some(number) = port.host_port.filter(|number| *number > 0) {
                let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
                let address = port
                    .host_ip
                    .clone()
                    .filter(|ip| !ip.is_empty())
                    .unwrap_or_else(|| "0.0.0.0".to_owned());
                host_ports.push((protocol, address, number));
            }
        }

        PodDemand {
            requests: sum(false),
            scored_cpu_milli: scored.cpu_milli,
            scored_memory_bytes: scored.memory_bytes,
            host_ports,
        }
    }
}

/// The total requests of a node's unfinished pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeUsage {
    pub requested: Resources,
    pub scored_cpu_milli: i64,
    pub scored_memory_bytes: i64,
    /// Number of pods that use each host port. It exceeds 1 only if a pod bypassed the scheduler.
    pub host_ports: BTreeMap<HostPort, u32>,
}

impl NodeUsage {
    pub(crate) fn add(&mut self, demand: &PodDemand) {
        self.requested.add(&demand.requests);
        self.scored_cpu_milli += demand.scored_cpu_milli;
        self.scored_memory_bytes += demand.scored_memory_bytes;
        for port in &demand.host_ports {
            *self.host_ports.entry(port.clone()).or_default() += 1;
        }
    }

    pub(crate) fn subtract(&mut self, demand: &PodDemand) {
        self.requested.subtract(&demand.requests);
        self.scored_cpu_milli -= demand.scored_cpu_milli;
        self.scored_memory_bytes -= demand.scored_memory_bytes;
        for port in &demand.host_ports {
            if let Some(count) = self.host_ports.get_mut(port) {
                *count -= 1;
                if *count == 0 {
                    self.host_ports.remove(port);
                }
            }
        }
    }
}

/// An image's size and the nodes that have it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImageSpread {
    pub size_bytes: i64,
    pub nodes: BTreeSet<Arc<str>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    pub nodes: BTreeMap<String, NodeUsage>,
    pub allocatable: BTreeMap<String, Resources>,
    /// Images by their normalized name.
    pub images: BTreeMap<String, ImageSpread>,
    /// The parsed requests of every pending or running pod, cached so that they are parsed only once. Replicas share them.
    pub demands: BTreeMap<ObjectKey, Arc<PodDemand>>,
}

fn images_of(node: &Node) -> impl Iterator<Item = (String, i64)> {
    node.status
        .iter()
        .flat_map(|status| status.images.iter().flatten())
        .flat_map(|image| {
            let size = image.size_bytes.unwrap_or(0);
            let names = image.names.iter().flatten();
            names.map(move |name| (image::normalize_name(name), size))
        })
}

impl Usage {
    pub fn add(&mut self, key: &ObjectKey, object: &Object) {
        match object {
            Object::Pod(pod) if !is_finished(pod) => {
                let demand = PodDemand::of(pod);
                if let Some(node) = node_of(pod) {
                    self.nodes.entry(node.to_owned()).or_default().add(&demand);
                }
                let demand = self.share_with_replicas(key, demand);
                self.demands.insert(key.clone(), demand);
            }
            Object::Node(node) => {
                let status = node.status.as_ref();
                let list = status
                    .and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
                self.allocatable
                    .insert(key.name.clone(), Resources::parse(list));
                let holder: Arc<str> = key.name.as_str().into();
                for (name, size_bytes) in images_of(node) {
                    let spread = self.images.entry(name).or_default();
                    spread.size_bytes = size_bytes;
                    spread.nodes.insert(holder.clone());
                }
            }
            _ => {}
        }
    }

    /// Returns the demand of an adjacent pod if it is equal. A workload's pods have adjacent keys.
    fn share_with_replicas(&self, key: &ObjectKey, demand: PodDemand) -> Arc<PodDemand> {
        let adjacent = [
            self.demands.range::<ObjectKey, _>(..key).next_back(),
            self.demands.range::<ObjectKey, _>(key..).next(),
        ];
        let mut others = adjacent.into_iter().flatten().map(|(_, other)| other);
        let equal = others.find(|other| ***other == demand).cloned();
        equal.unwrap_or_else(|| Arc::new(demand))
    }

    pub fn remove(&mut self, key: &ObjectKey, object: &Object) {
        match object {
            Object::Pod(pod) => {
                let Some(demand) = self.demands.remove(key) else {
                    return;
                };
                let Some(node) = node_of(pod) else {
                    return;
                };
                if let Some(usage) = self.nodes.get_mut(node) {
                    usage.subtract(&demand);
                    if usage.requested.pods == 0 {
                        self.nodes.remove(node);
                    }
                }
            }
            Object::Node(node) => {
                self.allocatable.remove(&key.name);
                for (name, _) in images_of(node) {
                    if let Some(spread) = self.images.get_mut(&name) {
                        spread.nodes.remove(key.name.as_str());
                        if spread.nodes.is_empty() {
                            self.images.remove(&name);
                        }
                    }
                }
            }
            _ => {}
        }
    }
}
