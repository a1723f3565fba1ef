//! Extended resources (`example.com/gpu: 2`) that a class of devices stands for. On a node that has no device plugin for them
//! the pod gets a claim, with a request for each device.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus,
};
use k8s_openapi::api::resource::v1::{DeviceRequest, ExactDeviceRequest, ResourceClaim};
use trireme_model::dra::{CLASS_RESOURCE_PREFIX, EXTENDED_ANNOTATION, MAX_ALLOCATION_RESULTS};

use super::AllocationFailure;
use crate::dra::metadata_for;
use crate::key::ObjectKey;
use crate::scheduler::cluster::NodeState;
use crate::view::{Resources, View};

pub(super) const PURPOSE: &str = "extended-resources";

/// Names of classes by those of resources.
pub(super) type Classes = BTreeMap<String, String>;

/// Of several classes for one resource the newest counts.
pub(super) fn classes(view: &View, pod: &Pod) -> Classes {
    let all = &view.objects.device_classes;
    if all.is_empty() {
        return Classes::new();
    }
    let demand = view.usage.demands.get(&ObjectKey::of(&pod.metadata));
    let class_of = |resource: &String| {
        let named = resource.strip_prefix(CLASS_RESOURCE_PREFIX);
        let matching = all.iter().filter(|(key, class)| {
            named == Some(&key.name) || class.spec.extended_resource_name.as_ref() == Some(resource)
        });
        let (key, _) =
            matching.min_by_key(|(_, class)| Reverse(class.metadata.creation_timestamp.clone()))?;
        Some((resource.clone(), key.name.clone()))
    };
    demand
        .iter()
        .flat_map(|it| it.requests.extended.keys())
        .filter_map(class_of)
        .collect()
}

/// The resources that a node has no device plugin for.
pub(super) fn without_device_plugin(classes: &Classes, state: &NodeState<'_>) -> Vec<String> {
    let lacks = |resource: &&String| {
        state
            .allocatable
            .extended
            .get(*resource)
            .is_none_or(|has| *has == 0)
    };
    classes.keys().filter(lacks).cloned().collect()
}

pub(super) fn status_of(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// The claim for these resources, if there are any, and which container gets what of it.
pub(super) fn claim(
    pod: &Pod,
    classes: &Classes,
    resources: &[String],
) -> Result<Option<(ResourceClaim, PodExtendedResourceClaimStatus)>, AllocationFailure> {
    let Some(spec) = pod.spec.as_ref().filter(|_| !resources.is_empty()) else {
        return Ok(None);
    };
    let (mut requests, mut request_mappings) = (Vec::new(), Vec::new());
    for resource in resources {
        let mut first_free = requests.len();
        let init = spec
            .init_containers
            .iter()
            .flatten()
            .map(|it| (it, it.restart_policy.as_deref() == Some("Always")));
        for (container, keeps_running) in init.chain(spec.containers.iter().map(|it| (it, true))) {
            let requested = Resources::parse(
                container
                    .resources
                    .as_ref()
                    .and_then(|it| it.requests.as_ref()),
            );
            let count = requested
                .extended
                .get(resource)
                .and_then(|it| usize::try_from(*it).ok());
            let end = first_free.saturating_add(count.unwrap_or(0));
            if end > MAX_ALLOCATION_RESULTS {
                return Err(AllocationFailure::on_node(
                    format!("Insufficient {resource}"),
                    format!("a claim can have at most {MAX_ALLOCATION_RESULTS} devices"),
                ));
            }
            requests.extend((requests.len()..end).map(|number| DeviceRequest {
                name: format!("device-{number}"),
                exactly: Some(ExactDeviceRequest {
                    device_class_name: classes[resource].clone(),
                    ..ExactDeviceRequest::default()
                }),
                first_available: None,
            }));
            request_mappings.extend(requests[first_free..end].iter().map(|request| {
                ContainerExtendedResourceRequest {
                    container_name: container.name.clone(),
                    request_name: request.name.clone(),
                    resource_name: resource.clone(),
                }
            }));
            // The devices of one that ends are there for the next.
            if keeps_running {
                first_free = end;
            }
        }
    }
    let variant: Vec<&str> = resources
        .iter()
        .flat_map(|it| [it.as_str(), &classes[it]])
        .collect();
    let mut claim = ResourceClaim {
        metadata: metadata_for(pod, PURPOSE, &variant.join(" ")),
        ..ResourceClaim::default()
    };
    claim.metadata.annotations = Some([(EXTENDED_ANNOTATION.to_owned(), "true".to_owned())].into());
    claim.spec.devices.get_or_insert_default().requests = Some(requests);
    let resource_claim_name = claim.metadata.name.clone().unwrap_or_default();
    Ok(Some((
        claim,
        PodExtendedResourceClaimStatus {
            request_mappings,
            resource_claim_name,
        },
    )))
}
