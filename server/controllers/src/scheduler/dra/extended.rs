//! Extended resources backed by DRA (KEP-5004), such as `example.com/gpu: 2`. On a node that has no device plugin for
//! the resource, the pod gets a generated ResourceClaim with one request per device.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus,
};
use k8s_openapi::api::resource::v1::{DeviceRequest, ExactDeviceRequest, ResourceClaim};
use trireme_model::dra::{CLASS_RESOURCE_PREFIX, EXTENDED_ANNOTATION, MAX_ALLOCATION_RESULTS};
use trireme_reconcile::ObjectKey;

use super::AllocationFailure;
use crate::dra::metadata_for;
use crate::scheduler::node_state::NodeState;
use crate::view::{Resources, View};

pub(super) const PURPOSE: &str = "extended-resources";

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
        .flat_map(|demand| demand.requests.extended.keys())
        .filter_map(class_of)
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
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Builds a ResourceClaim that provides the pod's extended resources named in `resources` through DRA. Also returns the
/// pod status that maps the claim's requests to containers. Returns `None` if `resources` is empty.
pub(super) fn claim(
    pod: &Pod,
    classes: &Classes,
    resources: &[String],
) -> Result<Option<(ResourceClaim, PodExtendedResourceClaimStatus)>, AllocationFailure> {
    let Some(spec) = pod.spec.as_ref().filter(|_| !resources.is_empty()) else {
        return Ok(None);
    };
    let mut requests = Vec::new();
    let mut request_mappings = Vec::new();
    for resource in resources {
        let mut first_free = requests.len();
        let init = spec.init_containers.iter().flatten().map(|container| {
            (
                container,
                container.restart_policy.as_deref() == Some("Always"),
            )
        });
        for (container, keeps_running) in
            init.chain(spec.containers.iter().map(|container| (container, true)))
        {
            let requested = Resources::parse(
                container
                    .resources
                    .as_ref()
                    .and_then(|resources| resources.requests.as_ref()),
            );
            let count = requested
                .extended
                .get(resource)
                .and_then(|amount| usize::try_from(*amount).ok());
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

            // A container that keeps running needs its devices exclusively, so later containers must use other
            // requests. The devices of a regular init container, which exits, can be reused.
            if keeps_running {
                first_free = end;
            }
        }
    }

    let variant: Vec<&str> = resources
        .iter()
        .flat_map(|resource| [resource.as_str(), &classes[resource]])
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
