//! Extended resources backed by DRA (KEP-5004), such as `example.com/gpu: 2`. On a node that has no device plugin for
//! the resource, the pod gets a generated ResourceClaim with one request per container and resource.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, ContainerExtendedResourceRequest, PodExtendedResourceClaimStatus, PodSpec,
};
use k8s_openapi::api::resource::v1::{DeviceRequest, ExactDeviceRequest, ResourceClaim};
use trireme_model::dra::{CLASS_RESOURCE_PREFIX, EXTENDED_ANNOTATION, MAX_ALLOCATION_RESULTS};
use trireme_reconcile::ObjectKey;

use super::AllocationFailure;
use crate::dra::metadata_for;
use crate::pod::Pod;
use crate::scheduler::node_state::NodeState;
use crate::view::{Resources, View};

pub(super) const PURPOSE: &str = "extended-resources";
/// Identifies the naming of requests, and is hashed into the claim's name. A claim's spec is immutable, so a pod's
/// status must never map containers to a stored claim whose requests are named differently.
const REQUEST_LAYOUT: &str = "per-container";

/// DeviceClass names, by extended resource name.
pub(super) type Classes = BTreeMap<String, String>;

/// Returns the DeviceClass for each of the pod's extended resources. If several classes provide a resource, the newest
/// wins.
pub(super) fn classes(view: &View, pod: &Pod) -> Classes {
    let all = &view.objects.device_classes;
    if all.is_empty() {
        return Classes::new();
    }
    let demand = view.usage.demands.get(&ObjectKey::of(&pod.metadata));
    let class_of = |resource: &String| {
        let class_name = resource.strip_prefix(CLASS_RESOURCE_PREFIX);
        let matching = all.iter().filter(|(key, class)| {
            class_name == Some(&key.name)
                || class.spec.extended_resource_name.as_ref() == Some(resource)
        });
        let (key, _) =
            matching.min_by_key(|(_, class)| Reverse(class.metadata.creation_timestamp.clone()))?;
        Some((resource.clone(), key.name.clone()))
    };
    demand
        .iter()
        .flat_map(|demand| demand.requests.extended.iter())
        .filter(|(_, count)| **count > 0)
        .filter_map(|(resource, _)| class_of(resource))
        .collect()
}

/// Returns the extended resources for which a node has no device plugin.
pub(super) fn without_device_plugin(classes: &Classes, state: &NodeState<'_>) -> Vec<String> {
    let lacks = |resource: &&String| {
        state
            .allocatable
            .extended
            .get(*resource)
            .is_none_or(|allocatable| *allocatable == 0)
    };
    classes.keys().filter(lacks).cloned().collect()
}

pub(super) fn status_of(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.shared_status()?.extended_resource_claim_status.as_ref()
}

/// A container that requests devices of one extended resource.
struct Consumer<'a> {
    container: &'a Container,
    /// False for an init container that exits before the next container starts.
    keeps_running: bool,
    request_name: String,
    count: i64,
}

/// Returns the containers that request a resource, in start order.
fn consumers_of<'a>(spec: &'a PodSpec, resource: &str) -> Vec<Consumer<'a>> {
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    let containers = init_containers.iter().chain(&spec.containers).enumerate();
    containers
        .filter_map(|(index, container)| {
            let requests = container.resources.as_ref()?.requests.as_ref()?;
            let position = requests.keys().position(|name| name == resource)?;
            let count = *Resources::parse(Some(requests)).extended.get(resource)?;
            let is_sidecar = container.restart_policy.as_deref() == Some("Always");
            (count > 0).then(|| Consumer {
                container,
                keeps_running: is_sidecar || index >= init_containers.len(),
                // Drivers see this name, so it has kube-scheduler's format.
                request_name: format!("container-{index}-request-{position}"),
                count,
            })
        })
        .collect()
}

/// The requests of a generated claim, and the containers that use them.
#[derive(Default)]
struct ClaimBuilder {
    requests: Vec<DeviceRequest>,
    mappings: Vec<ContainerExtendedResourceRequest>,
    device_count: i64,
}

impl ClaimBuilder {
    /// Adds the requests for one resource. A container that keeps running has its own request. An init container
    /// reuses the requests of the containers that start after it. Init containers that need more devices than that
    /// share one additional request, because they run one at a time.
    fn add_resource(&mut self, spec: &PodSpec, resource: &str, class: &str) {
        let consumers = consumers_of(spec, resource);
        let mut shortfalls = Vec::new();
        for (index, consumer) in consumers.iter().enumerate() {
            if consumer.keeps_running {
                self.add_request(&consumer.request_name, class, consumer.count);
                self.add_mapping(consumer.container, resource, &consumer.request_name);
                continue;
            }

            let mut missing = consumer.count;
            for later in &consumers[index + 1..] {
                if later.keeps_running && missing > 0 {
                    self.add_mapping(consumer.container, resource, &later.request_name);
                    missing -= later.count;
                }
            }
            if missing > 0 {
                shortfalls.push((consumer, missing));
            }
        }

        let largest = shortfalls
            .iter()
            .min_by_key(|(_, missing)| Reverse(*missing));
        if let Some((owner, count)) = largest {
            self.add_request(&owner.request_name, class, *count);
            for (consumer, _) in &shortfalls {
                self.add_mapping(consumer.container, resource, &owner.request_name);
            }
        }
    }

    fn add_request(&mut self, name: &str, class: &str, count: i64) {
        self.device_count = self.device_count.saturating_add(count);
        self.requests.push(DeviceRequest {
            name: name.to_owned(),
            exactly: Some(ExactDeviceRequest {
                device_class_name: class.to_owned(),
                allocation_mode: Some("ExactCount".to_owned()),
                count: Some(count),
                ..ExactDeviceRequest::default()
            }),
            first_available: None,
        });
    }

    fn add_mapping(&mut self, container: &Container, resource: &str, request_name: &str) {
        self.mappings.push(ContainerExtendedResourceRequest {
            container_name: container.name.clone(),
            request_name: request_name.to_owned(),
            resource_name: resource.to_owned(),
        });
    }
}

/// Builds a ResourceClaim that provides the pod's extended resources named in `resources` through DRA. Also returns the
/// pod status that maps the claim's requests to containers. Returns `None` if the pod requests no such device.
pub(super) fn claim(
    pod: &Pod,
    classes: &Classes,
    resources: &[String],
) -> Result<Option<(ResourceClaim, PodExtendedResourceClaimStatus)>, AllocationFailure> {
    let Some(spec) = pod.spec.as_deref().filter(|_| !resources.is_empty()) else {
        return Ok(None);
    };
    let mut builder = ClaimBuilder::default();
    for resource in resources {
        builder.add_resource(spec, resource, &classes[resource]);
        if builder.device_count > MAX_ALLOCATION_RESULTS as i64 {
            return Err(AllocationFailure::on_node(
                format!("Insufficient {resource}"),
                format!("a claim can have at most {MAX_ALLOCATION_RESULTS} devices"),
            ));
        }
    }
    if builder.requests.is_empty() {
        return Ok(None);
    }

    let variant: Vec<&str> = resources
        .iter()
        .flat_map(|resource| [resource.as_str(), &classes[resource]])
        .chain([REQUEST_LAYOUT])
        .collect();
    let mut claim = ResourceClaim {
        metadata: metadata_for(pod, PURPOSE, &variant.join(" ")),
        ..ResourceClaim::default()
    };
    claim.metadata.annotations = Some([(EXTENDED_ANNOTATION.to_owned(), "true".to_owned())].into());
    claim.spec.devices.get_or_insert_default().requests = Some(builder.requests);

    let resource_claim_name = claim.metadata.name.clone().unwrap_or_default();
    Ok(Some((
        claim,
        PodExtendedResourceClaimStatus {
            request_mappings: builder.mappings,
            resource_claim_name,
        },
    )))
}
