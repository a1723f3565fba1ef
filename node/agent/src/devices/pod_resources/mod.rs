//! The kubelet's pod-resources API (KEP-606), from which monitoring agents learn which container has which device.

pub(crate) mod server;

use super::DeviceManager;
use super::dra::PreparedClaims;
use crate::host::checkpoint::PodDirectory;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};
use trireme_node_lifecycle::devices::DeviceIds;
use trireme_node_lifecycle::numa::{IdSet, MemoryAmounts};
use trireme_node_lifecycle::{ContainerClass, containers};
use trireme_proto::pod_resources::pod_resources_lister_server::PodResourcesLister;
use trireme_proto::pod_resources::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, ContainerDevices, ContainerMemory,
    ContainerResources, GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, NumaNode, PodResources, TopologyInfo,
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
        let allocator = &self.devices.placements.allocator;
        let memory = allocator
            .allocatable_memory()
            .iter()
            .flat_map(|(node, amounts)| memory_entries(amounts, &IdSet::from_iter([*node])));
        Ok(Response::new(AllocatableResourcesResponse {
            devices: device_entries(self, self.devices.allocatable()),
            cpu_ids: cpu_ids(&allocator.allocatable_cpus()),
            memory: memory.collect(),
        }))
    }
}

fn describe_pod(manager: &DeviceManager, pod: &Pod) -> PodResources {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let claims = PreparedClaims::read(&PodDirectory::new(&manager.context.config.data, uid));
    let long_running = containers(pod)
        .into_iter()
        .filter(|found| matches!(found.class, ContainerClass::Sidecar | ContainerClass::App))
        .map(|found| {
            let placement = manager
                .devices
                .placements
                .of_container(uid, &found.container.name);
            ContainerResources {
                devices: device_entries(
                    manager,
                    manager.devices.allocated(uid, &found.container.name),
                ),
                cpu_ids: cpu_ids(&placement.cpus),
                memory: memory_entries(&placement.memory, &placement.memory_nodes),
                dynamic_resources: claims.dynamic_resources(pod, &found.container),
                name: found.container.name,
            }
        });
    PodResources {
        name: pod.metadata.name.clone().unwrap_or_default(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        containers: long_running.collect(),
    }
}

fn cpu_ids(cpus: &IdSet) -> Vec<i64> {
    cpus.iter().copied().map(i64::from).collect()
}

fn topology(nodes: &IdSet) -> Option<TopologyInfo> {
    let nodes: Vec<NumaNode> = nodes
        .iter()
        .map(|id| NumaNode { id: (*id).into() })
        .collect();
    (!nodes.is_empty()).then_some(TopologyInfo { nodes })
}

fn memory_entries(amounts: &MemoryAmounts, nodes: &IdSet) -> Vec<ContainerMemory> {
    amounts
        .iter()
        .filter(|(_, size)| **size > 0)
        .map(|(resource, size)| ContainerMemory {
            memory_type: resource.clone(),
            size: *size,
            topology: topology(nodes),
        })
        .collect()
}

/// Returns a separate entry for each device, as the kubelet does.
fn device_entries(
    manager: &DeviceManager,
    resources: BTreeMap<String, DeviceIds>,
) -> Vec<ContainerDevices> {
    let state = manager.devices.state();
    let mut entries = Vec::new();
    for (resource, devices) in resources {
        entries.extend(devices.into_iter().map(|id| ContainerDevices {
            resource_name: resource.clone(),
            topology: topology(&state.nodes_of(&resource, &id)),
            device_ids: vec![id],
        }));
    }
    entries
}
