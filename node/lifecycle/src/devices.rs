//! Device plugin allocation: tracks the node's devices, their health and the containers that they are allocated to.
//!
//! Rules and messages follow the kubelet's device manager. A device belongs to one container at a time. After an init
//! container exits, containers that start later can reuse its devices.

use crate::action::EventRecord;
use crate::runtime::{Outcome, PodRuntime};
use crate::spec::SpecContainer;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ResourceHealth, ResourceStatus};

use std::collections::{BTreeMap, BTreeSet};
use trireme_model::quantity::Quantity;
use trireme_model::validate::name::qualified;

pub use crate::runtime::{DeviceHealth, DeviceState, Health};

/// How long a plugin may stay disconnected before its resource is removed from the node, as in the kubelet.
const DISCONNECT_GRACE_PERIOD_S: i64 = 300;

/// A set of device IDs of one resource.
pub type DeviceIds = BTreeSet<String>;

/// Returns true for an extended resource name such as `example.com/dongle`. Device plugins can provide only extended
/// resources.
pub fn is_extended(resource: &str) -> bool {
    let is_native = !resource.contains('/') || resource.contains("kubernetes.io/");
    let in_quotas = format!("requests.{resource}");
    !is_native && !resource.starts_with("requests.") && qualified(&in_quotas).is_empty()
}

/// Returns the extended resources that a container requests. The amounts are read from the container's limits, because
/// a request cannot exceed its limit.
pub fn requested(container: &Container) -> BTreeMap<String, usize> {
    let resources = container.resources.as_ref();
    let limits = resources.and_then(|resources| resources.limits.as_ref());
    limits
        .into_iter()
        .flatten()
        .filter(|(resource, _)| is_extended(resource))
        .filter_map(|(resource, amount)| {
            let count = usize::try_from(Quantity::parse(&amount.0).ok()?.value()).ok()?;
            (count > 0).then(|| (resource.clone(), count))
        })
        .collect()
}

/// Returns true if the pod does not have to wait for device allocation, because its devices are allocated or none of
/// its containers requests any.
pub(crate) fn ready(containers: &[SpecContainer], runtime: &PodRuntime) -> bool {
    let requests_devices = |found: &SpecContainer| !requested(&found.container).is_empty();
    match runtime.devices {
        DeviceState::Given => true,
        DeviceState::Asked | DeviceState::Doubtful => false,
        DeviceState::Absent => !containers.iter().any(requests_devices),
    }
}

impl PodRuntime {
    /// Makes a new pod wait for an allocation even if it requests no devices, because it gets exclusive CPUs or memory.
    pub fn require_allocation(&mut self) {
        self.devices = DeviceState::Doubtful;
    }

    /// Rejects a pod whose allocation has failed, unless it is already ending. Returns the event to record.
    pub(crate) fn reject_allocation(
        &mut self,
        reason: &str,
        message: String,
    ) -> Option<EventRecord> {
        self.devices = DeviceState::Absent;
        if self.outcome.is_some() || self.termination.is_some() {
            return None;
        }

        self.outcome = Some(Outcome {
            phase: "Failed".to_owned(),
            reason: reason.to_owned(),
            message: format!("Pod was rejected: {message}"),
        });
        Some(EventRecord::warning(reason, message, None))
    }
}

/// Returns a container's `allocatedResourcesStatus`.
pub(crate) fn status(container: &str, health: &DeviceHealth) -> Option<Vec<ResourceStatus>> {
    let of = |(resource, devices): (&String, &BTreeMap<String, Health>)| ResourceStatus {
        name: resource.clone(),
        resources: Some(
            devices
                .iter()
                .map(|(id, health)| ResourceHealth {
                    resource_id: id.clone(),
                    health: Some(health.name().to_owned()),
                    message: None,
                })
                .collect(),
        ),
    };
    let resources = health.get(container)?;
    (!resources.is_empty()).then(|| resources.iter().map(of).collect())
}

/// One container's request for devices of one resource.
#[derive(Clone, Copy, Debug)]
pub struct DeviceRequest<'a> {
    /// The pod UID.
    pub uid: &'a str,
    /// The container name.
    pub container: &'a str,
    /// The resource name.
    pub resource: &'a str,
    /// The number of devices.
    pub count: usize,
    /// Devices that were allocated to the pod's init containers and can be reused, because those init containers have
    /// exited by the time this container starts.
    pub reusable: &'a DeviceIds,
}

/// The devices from which the node can satisfy one container's request for a device plugin resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Offer {
    /// The container already has its devices.
    AlreadyAllocated(DeviceIds),
    /// The container has no devices yet. It gets all `reusable` devices of the pod's finished init containers, plus as
    /// many `free` devices as it still needs.
    Choice {
        /// Devices reused from init containers.
        reusable: DeviceIds,
        /// Unallocated healthy devices.
        free: DeviceIds,
    },
}

#[derive(Clone, Debug, Default)]
struct Resource {
    /// The devices of this resource, keyed by device ID. The value is true if the device plugin reports the device as
    /// healthy.
    devices: BTreeMap<String, bool>,
    /// The time at which the plugin disconnected.
    disconnected_since: Option<Timestamp>,
}

impl Resource {
    fn healthy(&self) -> DeviceIds {
        let devices = self
            .devices
            .iter()
            .filter(|_| self.disconnected_since.is_none());
        devices
            .filter(|(_, healthy)| **healthy)
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn health(&self, id: &str) -> Health {
        match (self.disconnected_since, self.devices.get(id)) {
            (Some(_), _) => Health::Unknown,
            (None, Some(true)) => Health::Healthy,
            (None, _) => Health::Unhealthy,
        }
    }
}

/// Tracks the devices that device plugins advertise on this node, and the containers to which they are allocated.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    resources: BTreeMap<String, Resource>,
    /// Allocated devices by pod UID, container name and resource name.
    allocated: BTreeMap<String, BTreeMap<String, BTreeMap<String, DeviceIds>>>,
}

/// The reason that devices cannot be allocated to a container. The messages are those of the kubelet's device manager.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocationError {
    #[error(
        "pod {uid:?} container {container:?} changed request for resource {resource:?} from {from} to {to}"
    )]
    RequestChanged {
        uid: String,
        container: String,
        resource: String,
        from: usize,
        to: usize,
    },
    #[error("cannot allocate unregistered device {0}")]
    Unregistered(String),
    #[error("no healthy devices present; cannot allocate unhealthy devices {0}")]
    NoneHealthy(String),
    #[error(
        "previously allocated devices are no longer healthy; cannot allocate unhealthy devices {0}"
    )]
    NoLongerHealthy(String),
    #[error(
        "requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}"
    )]
    Insufficient {
        resource: String,
        requested: usize,
        available: usize,
    },
}

impl Ledger {
    /// Replaces the known devices of `resource` with the complete list that its device plugin reported. `devices` maps
    /// each device ID to true if the device is healthy.
    pub fn update_devices(&mut self, resource: &str, devices: BTreeMap<String, bool>) {
        let listed = Resource {
            devices,
            disconnected_since: None,
        };
        self.resources.insert(resource.to_owned(), listed);
    }

    /// Records that a resource's plugin disconnected or has not registered yet.
    pub fn disconnect(&mut self, resource: &str, now: Timestamp) {
        let entry = self.resources.entry(resource.to_owned()).or_default();
        entry.disconnected_since = Some(now);
    }

    /// Returns the resources whose plugin has been disconnected for longer than the grace period.
    pub fn expired(&self, now: Timestamp) -> Vec<String> {
        let is_expired = |resource: &Resource| {
            let since = resource.disconnected_since;
            since.is_some_and(|since| {
                now.duration_since(since).as_secs() > DISCONNECT_GRACE_PERIOD_S
            })
        };
        let expired = self
            .resources
            .iter()
            .filter(|(_, resource)| is_expired(resource));
        expired.map(|(name, _)| name.clone()).collect()
    }

    /// Removes a resource from the node.
    pub fn remove(&mut self, resource: &str) {
        self.resources.remove(resource);
    }

    /// Returns true if a plugin provides this resource or did so recently.
    pub fn has_resource(&self, resource: &str) -> bool {
        self.resources.contains_key(resource)
    }

    /// Returns true if this resource is allocated through a device plugin. For other extended resources, the node only
    /// tracks the amounts and allocates no devices.
    pub fn manages(&self, resource: &str) -> bool {
        let mut allocated = self.allocated.values().flat_map(BTreeMap::values);
        self.has_resource(resource) || allocated.any(|resources| resources.contains_key(resource))
    }

    /// Returns the names of all device plugin resources.
    pub fn resources(&self) -> impl Iterator<Item = &String> {
        self.resources.keys()
    }

    /// Returns the healthy devices, allocated or not, by resource name. A disconnected plugin has none.
    pub fn healthy_devices(&self) -> BTreeMap<String, DeviceIds> {
        self.resources
            .iter()
            .map(|(name, resource)| (name.clone(), resource.healthy()))
            .collect()
    }

    /// Returns two counts for each device plugin resource: the number of all its devices (capacity) and the number of
    /// healthy devices (allocatable).
    pub fn counts(&self) -> BTreeMap<String, (usize, usize)> {
        let amount = |resource: &Resource| (resource.devices.len(), resource.healthy().len());
        let all = self.resources.iter();
        all.map(|(name, resource)| (name.clone(), amount(resource)))
            .collect()
    }

    /// Returns the allocated devices of a resource.
    pub fn in_use(&self, resource: &str) -> DeviceIds {
        let containers = self.allocated.values().flat_map(BTreeMap::values);
        let allocated = containers.filter_map(|resources| resources.get(resource));
        allocated.flatten().cloned().collect()
    }

    fn allocated_to(&self, request: &DeviceRequest<'_>) -> Option<&DeviceIds> {
        let containers = self.allocated.get(request.uid)?;
        containers.get(request.container)?.get(request.resource)
    }

    /// Returns true if the requesting container already has devices of the requested resource, but that resource's
    /// device plugin is not connected.
    pub fn awaits_plugin(&self, request: &DeviceRequest<'_>) -> bool {
        let entry = self.resources.get(request.resource);
        let is_disconnected = entry.is_none_or(|entry| entry.disconnected_since.is_some());
        is_disconnected && self.allocated_to(request).is_some()
    }

    /// Returns the devices available for a request, or the reason that it cannot be satisfied.
    pub fn offer(&self, request: &DeviceRequest<'_>) -> Result<Offer, AllocationError> {
        let resource = request.resource;
        let requested_count = request.count;
        let allocated = self.allocated_to(request);
        if let Some(count) = allocated
            .map(DeviceIds::len)
            .filter(|count| *count != requested_count)
        {
            return Err(AllocationError::RequestChanged {
                uid: request.uid.to_owned(),
                container: request.container.to_owned(),
                resource: resource.to_owned(),
                from: count,
                to: requested_count,
            });
        }

        let Some(entry) = self.resources.get(resource) else {
            return Err(AllocationError::Unregistered(resource.to_owned()));
        };
        let healthy = entry.healthy();
        if healthy.is_empty() {
            return Err(AllocationError::NoneHealthy(resource.to_owned()));
        }

        if let Some(allocated) = allocated {
            return match allocated.is_subset(&healthy) {
                true => Ok(Offer::AlreadyAllocated(allocated.clone())),
                false => Err(AllocationError::NoLongerHealthy(resource.to_owned())),
            };
        }

        let reusable: DeviceIds = request
            .reusable
            .iter()
            .take(requested_count)
            .cloned()
            .collect();
        let free: DeviceIds = healthy
            .difference(&self.in_use(resource))
            .cloned()
            .collect();
        let needed = requested_count - reusable.len();
        if free.len() < needed {
            return Err(AllocationError::Insufficient {
                resource: resource.to_owned(),
                requested: needed,
                available: free.len(),
            });
        }
        Ok(Offer::Choice { reusable, free })
    }

    /// Allocates devices to a container and returns their IDs. Among the free devices, those listed in `preferred` are
    /// chosen first.
    pub fn allocate(
        &mut self,
        request: &DeviceRequest<'_>,
        preferred: &[String],
    ) -> Result<DeviceIds, AllocationError> {
        let (mut chosen, free) = match self.offer(request)? {
            Offer::AlreadyAllocated(allocated) => return Ok(allocated),
            Offer::Choice { reusable, free } => (reusable, free),
        };
        let first = preferred.iter().filter(|id| free.contains(*id));
        for id in first.chain(&free) {
            if chosen.len() == request.count {
                break;
            }
            chosen.insert(id.clone());
        }
        self.record_allocation(
            request.uid,
            request.container,
            request.resource,
            chosen.clone(),
        );
        Ok(chosen)
    }

    /// Records a container's allocation.
    pub fn record_allocation(
        &mut self,
        uid: &str,
        container: &str,
        resource: &str,
        devices: DeviceIds,
    ) {
        let containers = self.allocated.entry(uid.to_owned()).or_default();
        let resources = containers.entry(container.to_owned()).or_default();
        resources.insert(resource.to_owned(), devices);
    }

    /// Releases a pod's devices.
    pub fn release(&mut self, uid: &str) {
        self.allocated.remove(uid);
    }

    /// Returns the pods that have devices of this resource.
    pub fn holders(&self, resource: &str) -> Vec<String> {
        let has = |containers: &BTreeMap<String, BTreeMap<String, DeviceIds>>| {
            let mut containers = containers.values();
            containers.any(|resources| resources.contains_key(resource))
        };
        let pods = self
            .allocated
            .iter()
            .filter(|(_, containers)| has(containers));
        pods.map(|(uid, _)| uid.clone()).collect()
    }

    /// Returns the health of a pod's devices.
    pub fn health(&self, uid: &str) -> DeviceHealth {
        let of = |resource: &str, id: &String| {
            let entry = self.resources.get(resource);
            entry.map_or(Health::Unknown, |entry| entry.health(id))
        };
        let mut all = DeviceHealth::new();
        for (container, resources) in self.allocated.get(uid).into_iter().flatten() {
            for (resource, ids) in resources {
                let health = ids.iter().map(|id| (id.clone(), of(resource, id)));
                let resources = all.entry(container.clone()).or_default();
                resources.insert(resource.clone(), health.collect());
            }
        }
        all
    }
}
