//! Reports a pod's prepared ResourceClaims, in `allocatedResourcesStatus` and in the pod-resources API.

use super::{ClaimCheckpoint, Claims, PreparedDevice, container_claims};
use crate::host::checkpoint::PodDirectory;
use k8s_openapi::api::core::v1::{
    Container, Pod, PodStatus, ResourceClaim, ResourceHealth, ResourceStatus,
};
use std::collections::BTreeSet;
use trireme_model::dra::claims_of;
use trireme_proto::dra::health::HealthStatus;
use trireme_proto::pod_resources::{CdiDevice, ClaimResource, DynamicResource};

/// The claim checkpoints of one pod.
pub(crate) struct PreparedClaims(Vec<ClaimCheckpoint>);

impl PreparedClaims {
    pub fn read(directory: &PodDirectory) -> PreparedClaims {
        PreparedClaims(ClaimCheckpoint::all(directory))
    }

    /// Adds the health of the claims' devices to the status. Like the kubelet, covers only application containers.
    pub fn add_health(&self, drivers: &Claims, pod: &Pod, status: &mut PodStatus) {
        for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
            let mut statuses = status.container_statuses.iter_mut().flatten();
            let Some(container_status) = statuses.find(|found| found.name == container.name) else {
                continue;
            };
            let references = container
                .resources
                .iter()
                .flat_map(|resources| &resources.claims)
                .flatten();
            for health in
                references.filter_map(|reference| self.claim_health(drivers, pod, reference))
            {
                let entries = container_status
                    .allocated_resources_status
                    .get_or_insert_default();
                entries.retain(|entry| entry.name != health.name);
                entries.push(health);
            }
        }
    }

    /// Returns the status for one entry of a container's `resources.claims`, unless that entry has no devices.
    fn claim_health(
        &self,
        drivers: &Claims,
        pod: &Pod,
        reference: &ResourceClaim,
    ) -> Option<ResourceStatus> {
        let (_, claim_name) = claims_of(pod).find(|(entry, _)| entry.name == reference.name)?;
        let claim_name = claim_name?;
        let claim = self.0.iter().find(|claim| claim.name == claim_name)?;
        let request = reference.request.as_deref().unwrap_or_default();

        // A shared device can satisfy several requests, but its ID may appear only once.
        let mut seen = BTreeSet::new();
        let resources: Vec<ResourceHealth> = claim
            .devices
            .iter()
            .filter(|device| device.satisfies(request))
            .filter_map(|device| device_health(drivers, device))
            .filter(|health| seen.insert(health.resource_id.clone()))
            .collect();
        if resources.is_empty() {
            return None;
        }

        let name = match request {
            "" => format!("claim:{}", reference.name),
            _ => format!("claim:{}/{request}", reference.name),
        };
        Some(ResourceStatus {
            name,
            resources: Some(resources),
        })
    }

    /// Returns the claims that a container uses. As in the kubelet, each has all its devices, even if the container
    /// selects one request.
    pub fn dynamic_resources(&self, pod: &Pod, container: &Container) -> Vec<DynamicResource> {
        let used = container_claims(pod, container);
        self.0
            .iter()
            .filter(|claim| used.iter().any(|(name, _)| *name == claim.name))
            .map(|claim| DynamicResource {
                claim_name: claim.name.clone(),
                claim_namespace: claim.namespace.clone(),
                claim_resources: claim.devices.iter().map(claim_resource).collect(),
            })
            .collect()
    }
}

/// Returns `None` for a device that has no name of any kind.
fn device_health(drivers: &Claims, device: &PreparedDevice) -> Option<ResourceHealth> {
    let id = &device.id;
    let resource_id = match device.names.first() {
        Some(cdi_name) => cdi_name.clone(),
        None if id.device.is_empty() => return None,
        None => format!("{}/{}/{}", id.driver, id.pool, id.device),
    };
    let health = drivers.health(id);
    let status = match health.status {
        HealthStatus::Unknown => "Unknown",
        HealthStatus::Healthy => "Healthy",
        HealthStatus::Unhealthy => "Unhealthy",
    };
    Some(ResourceHealth {
        resource_id,
        health: Some(status.to_owned()),
        message: health.message,
    })
}

fn claim_resource(device: &PreparedDevice) -> ClaimResource {
    let cdi_devices = device
        .names
        .iter()
        .map(|name| CdiDevice { name: name.clone() });
    ClaimResource {
        cdi_devices: cdi_devices.collect(),
        driver_name: device.id.driver.clone(),
        pool_name: device.id.pool.clone(),
        device_name: device.id.device.clone(),
        share_id: device.id.share.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_without_device_id_has_unknown_health() {
        let stored = r#"{"requests": [], "names": ["example.com/gpu=0"]}"#;
        let device: PreparedDevice = serde_json::from_str(stored).unwrap();
        let health = device_health(&Claims::new(Default::default()), &device).unwrap();
        assert_eq!(health.resource_id, "example.com/gpu=0");
        assert_eq!(health.health.as_deref(), Some("Unknown"));
    }
}
