//! The kubelet's pod-resources API (KEP-606), from which monitoring agents learn which container has which device.

pub(crate) mod server;

use super::DeviceManager;
use super::dra::PreparedClaims;
use crate::host::checkpoint::PodDirectory;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};
use trireme_node_lifecycle::devices::DeviceIds;
use trireme_node_lifecycle::{ContainerClass, containers};
use trireme_proto::pod_resources::pod_resources_lister_server::PodResourcesLister;
use trireme_proto::pod_resources::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, ContainerDevices,
    ContainerResources, GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, PodResources,
};

#[tonic::async_trait]
impl PodResourcesLister for DeviceManager {
    async fn list(
        &self,
        _: Request<ListPodResourcesRequest>,
    ) -> Result<Response<ListPodResourcesResponse>, Status> {
        let active = self.pods.admitted();
        let pod_resources = active
            .iter()
            .map(|snapshot| describe_pod(self, &snapshot.pod))
            .collect();
        Ok(Response::new(ListPodResourcesResponse { pod_resources }))
    }

    async fn get(
        &self,
        request: Request<GetPodResourcesRequest>,
    ) -> Result<Response<GetPodResourcesResponse>, Status> {
        let GetPodResourcesRequest {
            pod_name,
            pod_namespace,
        } = request.into_inner();
        let Some(snapshot) = self.pods.find(&pod_namespace, &pod_name) else {
            // The status code and the message are the kubelet's.
            let message = format!("pod {pod_name} in namespace {pod_namespace} not found");
            return Err(Status::unknown(message));
        };
        let pod_resources = Some(describe_pod(self, &snapshot.pod));
        Ok(Response::new(GetPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<AllocatableResourcesRequest>,
    ) -> Result<Response<AllocatableResourcesResponse>, Status> {
        let devices = device_entries(self.devices.allocatable());
        Ok(Response::new(AllocatableResourcesResponse { devices }))
    }
}

fn describe_pod(manager: &DeviceManager, pod: &Pod) -> PodResources {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let claims = PreparedClaims::read(&PodDirectory::new(&manager.context.config.data, uid));
    let long_running = containers(pod)
        .into_iter()
        .filter(|found| matches!(found.class, ContainerClass::Sidecar | ContainerClass::App))
        .map(|found| ContainerResources {
            devices: device_entries(manager.devices.allocated(uid, &found.container.name)),
            dynamic_resources: claims.dynamic_resources(pod, &found.container),
            name: found.container.name,
        });
    PodResources {
        name: pod.metadata.name.clone().unwrap_or_default(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        containers: long_running.collect(),
    }
}

/// Returns a separate entry for each device, as the kubelet does.
fn device_entries(resources: BTreeMap<String, DeviceIds>) -> Vec<ContainerDevices> {
    let mut entries = Vec::new();
    for (resource, devices) in resources {
        entries.extend(devices.into_iter().map(|id| ContainerDevices {
            resource_name: resource.clone(),
            device_ids: vec![id],
        }));
    }
    entries
}
