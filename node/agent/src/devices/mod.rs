//! Device manager: implements the kubelet's device plugin API.
//!
//! A plugin registers on the node agent's socket (see `registration`), and the agent then calls the plugin (see
//! `plugin`). `trireme_node_lifecycle::devices` selects the devices. Allocations are checkpointed in the pod directory,
//! so they survive an agent restart.
//!
//! The `dra` module handles Dynamic Resource Allocation (DRA). Both device plugins and DRA drivers can refer to CDI
//! devices (see `cdi`).

mod allocation;
pub(crate) mod cdi;
pub(crate) mod dra;
pub(crate) mod placements;
mod plugin;
pub(crate) mod pod_resources;
pub(crate) mod registration;
#[cfg(test)]
mod tests;

pub use allocation::ContainerEdits;

use crate::context::NodeContext;
use crate::context::pod_index::PodIndex;
use crate::error::FileError;
use crate::grpc_socket::GrpcSocket;
use crate::host::checkpoint::{self, PodDirectory};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use placements::Placements;
use plugin::{DeviceList, DevicePluginError, Plugin};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, watch};
use trireme_node_lifecycle::devices::{
    self, AllocationError, DeviceHealth, DeviceIds, DeviceRequest, Ledger, Offer,
};
use trireme_node_lifecycle::numa::{self, Allocator, DevicePools, IdSet, PlacementError};
use trireme_node_lifecycle::{ContainerClass, containers};

/// After a reboot, how long a pod that had devices waits for the device plugin to register again. The wait is needed
/// because the plugin's own pod is starting at the same time.
const PLUGIN_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit on the number of resource names that device plugins can register. Each resource adds an entry to the node
/// status.
const MAX_RESOURCES: usize = 256;

/// The reason that devices could not be allocated to a pod.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error(transparent)]
    Allocation(#[from] AllocationError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error("unknown Device Plugin {0}")]
    UnknownPlugin(String),
    #[error(transparent)]
    Plugin(#[from] DevicePluginError),
    #[error(transparent)]
    Checkpoint(FileError),
}

/// The error for a device plugin that would exceed [`MAX_RESOURCES`].
#[derive(Debug, thiserror::Error)]
#[error("this node already has the maximum of {MAX_RESOURCES} device plugin resources")]
struct TooManyResources;

/// The device plugin state, with the handles needed to report device changes to pods and to the node status.
pub(crate) struct DeviceManager {
    pub context: Arc<NodeContext>,
    pub pods: Arc<PodIndex>,
    pub devices: Devices,
    /// Stops the server of the current registration socket.
    pub registration: std::sync::Mutex<Option<tokio_util::sync::CancellationToken>>,
    pub pod_resources: GrpcSocket,
}

/// The devices of one resource that are allocated to a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Allocation {
    devices: DeviceIds,
    given: ContainerEdits,
}

/// The devices that are allocated to one pod, keyed first by container name and then by resource name.
type Allocations = BTreeMap<String, BTreeMap<String, Allocation>>;

/// A device plugin and the sequence number of its registration. If several plugins register the same resource, the
/// newest registration is used.
struct RegisteredPlugin {
    number: u64,
    plugin: Plugin,
}

#[derive(Default)]
struct DeviceTopology {
    /// The NUMA nodes by device ID.
    nodes: BTreeMap<String, IdSet>,
    /// Held from a pod's placement until its plugin has allocated the devices, so that no other pod takes them.
    allocation_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    ledger: Ledger,
    /// Plugins by resource name.
    plugins: BTreeMap<String, RegisteredPlugin>,
    registrations: u64,
    /// The resources whose plugins report NUMA nodes.
    topologies: BTreeMap<String, DeviceTopology>,
    /// The device allocations of each pod, keyed by pod UID.
    allocations: BTreeMap<String, Allocations>,
}

/// Tracks the devices that device plugins advertise on this node, and their allocation to pods.
pub(crate) struct Devices {
    data: PathBuf,
    state: Mutex<State>,
    pub placements: Placements,
    /// Counter that is incremented when the device lists change.
    updates: watch::Sender<u64>,
}

/// Returns the path of the file that lists the registered device plugin resources. After a restart, the agent expects
/// the plugins of those resources to register again.
fn resources_checkpoint(data: &Path) -> PathBuf {
    data.join("devices.json")
}

impl Devices {
    /// Restores the device allocations that the agent checkpointed before it restarted.
    pub fn open(data: &Path, allocator: Arc<Allocator>, now: Timestamp) -> Devices {
        let mut state = State::default();
        let resources: Option<Vec<String>> = checkpoint::read_json(&resources_checkpoint(data));
        for resource in resources.unwrap_or_default() {
            state.ledger.disconnect(&resource, now);
        }
        for uid in checkpoint::pod_uids(data).unwrap_or_default() {
            let record = PodDirectory::new(data, &uid).devices();
            let Some(pod) = checkpoint::read_json::<Allocations>(&record) else {
                continue;
            };
            for (container, resources) in &pod {
                for (resource, allocated) in resources {
                    let devices = allocated.devices.clone();
                    state
                        .ledger
                        .record_allocation(&uid, container, resource, devices);
                }
            }
            state.allocations.insert(uid, pod);
        }
        Devices {
            data: data.to_owned(),
            state: Mutex::new(state),
            placements: Placements::open(data, allocator),
            updates: watch::channel(0).0,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning: a panic under the lock leaves the state consistent.
        trireme_sync::lock(&self.state)
    }

    /// Allocates devices, exclusive CPUs and memory to the pod's containers, in start order. On failure, nothing stays
    /// allocated.
    pub async fn allocate(
        &self,
        pod: &Pod,
        directory: &PodDirectory,
    ) -> Result<DeviceHealth, DeviceError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let allocated = self.allocate_all(pod, uid).await;
        let saved = allocated.and_then(|()| self.save_allocations(uid, directory));
        match saved {
            Ok(()) => Ok(self.health(uid)),
            Err(cause) => {
                self.release(uid, directory);
                Err(cause)
            }
        }
    }

    /// Returns the devices that the topology manager must align for a pod, and the locks that keep them free.
    async fn lock_pools(&self, pod: &Pod, uid: &str) -> (DevicePools, Vec<OwnedMutexGuard<()>>) {
        // A pod keeps the devices that it had before a reboot.
        if !self.placements.allocator.aligns() || self.state().allocations.contains_key(uid) {
            return Default::default();
        }
        let mut resources: BTreeSet<String> = containers(pod)
            .iter()
            .flat_map(|found| devices::requested(&found.container).into_keys())
            .collect();
        resources.retain(|resource| !dra::provides_resource(pod, resource));

        let mut pools = DevicePools::new();
        let mut guards = Vec::new();
        for resource in resources {
            let lock = self
                .state()
                .topologies
                .get(&resource)
                .map(|topology| topology.allocation_lock.clone());
            if let Some(lock) = lock {
                guards.push(lock.lock_owned().await);
                let pool = self.state().pool(&resource);
                pools.insert(resource, pool);
            }
        }
        (pools, guards)
    }

    async fn allocate_all(&self, pod: &Pod, uid: &str) -> Result<(), DeviceError> {
        let (pools, _guards) = self.lock_pools(pod, uid).await;
        let placement = self.placements.place(pod, uid, pools)?;

        let mut reusable_by_resource: BTreeMap<String, DeviceIds> = BTreeMap::new();
        for (index, found) in containers(pod).into_iter().enumerate() {
            for (resource, count) in devices::requested(&found.container) {
                // An extended resource that an administrator added to the node status has no device plugin. Such a
                // resource is only counted, and no devices are allocated for it.
                let is_managed = self.state().ledger.manages(&resource);
                if !is_managed || dra::provides_resource(pod, &resource) {
                    continue;
                }
                let reusable = reusable_by_resource.entry(resource.clone()).or_default();
                let request = DeviceRequest {
                    uid,
                    container: &found.container.name,
                    resource: &resource,
                    count,
                    reusable,
                };
                let aligned = placement
                    .get(index)
                    .and_then(|container| container.devices.get(&resource));
                let chosen = self.allocate_one(&request, aligned).await?;
                match found.class {
                    ContainerClass::Init => reusable.extend(chosen),
                    _ => reusable.retain(|device| !chosen.contains(device)),
                }
            }
        }
        Ok(())
    }

    async fn allocate_one(
        &self,
        request: &DeviceRequest<'_>,
        aligned: Option<&DeviceIds>,
    ) -> Result<DeviceIds, DeviceError> {
        self.wait_for_plugin(request).await;
        let offer = self.state().ledger.offer(request)?;
        let (reusable, mut free) = match offer {
            Offer::AlreadyAllocated(devices) => return Ok(devices),
            Offer::Choice { reusable, free } => (reusable, free),
        };
        free.retain(|id| aligned.is_none_or(|aligned| aligned.contains(id)));
        let plugin = self.plugin(request.resource);
        let plugin =
            plugin.ok_or_else(|| DeviceError::UnknownPlugin(request.resource.to_owned()))?;
        let mut preferred = match reusable.len() < request.count {
            true => {
                plugin
                    .preferred_allocation(&reusable, &free, request.count)
                    .await?
            }
            false => Vec::new(),
        };
        preferred.retain(|id| free.contains(id));
        preferred.extend(free);

        // Other pods may have taken devices while the plugin was asked for its preferred allocation, so choose from the
        // devices that are free now.
        let devices = self.state().ledger.allocate(request, &preferred)?;
        let given = plugin.allocate(&devices, &self.data).await?;
        let allocation = Allocation {
            devices: devices.clone(),
            given,
        };
        let mut state = self.state();
        let containers = state.allocations.entry(request.uid.to_owned()).or_default();
        let resources = containers.entry(request.container.to_owned()).or_default();
        resources.insert(request.resource.to_owned(), allocation);
        Ok(devices)
    }

    /// If the pod already has devices from a device plugin, waits for that plugin to register again.
    async fn wait_for_plugin(&self, request: &DeviceRequest<'_>) {
        let mut updates = self.updates.subscribe();
        let registered = async {
            loop {
                let awaits = self.state().ledger.awaits_plugin(request);
                if !awaits || updates.changed().await.is_err() {
                    return;
                }
            }
        };
        // A timeout is not handled here. If the plugin has not registered, the caller's next step, allocating the
        // devices, fails with an error that states the cause.
        let _ = tokio::time::timeout(PLUGIN_REGISTRATION_TIMEOUT, registered).await;
    }

    /// Checkpoints a pod's allocations so that they survive an agent restart.
    fn save_allocations(&self, uid: &str, directory: &PodDirectory) -> Result<(), DeviceError> {
        self.placements.save(directory).map_err(|cause| {
            DeviceError::Checkpoint(FileError::new(&directory.placement(), cause))
        })?;
        let given = self.state().allocations.get(uid).cloned();
        let Some(given) = given else { return Ok(()) };
        let path = directory.devices();
        checkpoint::write_json(&path, &given)
            .map_err(|cause| DeviceError::Checkpoint(FileError::new(&path, cause)))
    }

    /// Releases the pod's devices, CPUs and memory.
    pub fn release(&self, uid: &str, directory: &PodDirectory) {
        self.placements.release(directory);
        let mut state = self.state();
        state.ledger.release(uid);
        if state.allocations.remove(uid).is_some() {
            // Ignore a failure to delete the allocation checkpoint. A leftover file is harmless, because after a
            // restart the agent sees that the pod has terminated.
            let _ = std::fs::remove_file(directory.devices());
        }
    }

    /// Prepares a container's devices and returns their container edits. Call this before each container start.
    pub async fn prepare(
        &self,
        uid: &str,
        container: &str,
    ) -> Result<ContainerEdits, DevicePluginError> {
        let allocated = {
            let state = self.state();
            let containers = state.allocations.get(uid);
            containers
                .and_then(|containers| containers.get(container))
                .cloned()
        };
        let mut all = ContainerEdits::default();
        for (resource, allocation) in allocated.unwrap_or_default() {
            let plugin = self.plugin(&resource);
            if let Some(plugin) = plugin {
                plugin.pre_start(&allocation.devices).await?;
            }
            all.merge(&allocation.given);
        }
        Ok(all)
    }

    fn plugin(&self, resource: &str) -> Option<Plugin> {
        let state = self.state();
        let registered = state.plugins.get(resource);
        registered.map(|registered| registered.plugin.clone())
    }

    /// Returns a container's devices, by resource name.
    fn allocated(&self, uid: &str, container: &str) -> BTreeMap<String, DeviceIds> {
        self.state()
            .allocations
            .get(uid)
            .and_then(|containers| containers.get(container))
            .into_iter()
            .flatten()
            .map(|(resource, allocation)| (resource.clone(), allocation.devices.clone()))
            .collect()
    }

    /// Returns the devices of all containers of a pod, by resource name.
    pub fn of_pod(&self, uid: &str) -> BTreeMap<String, DeviceIds> {
        let mut all: BTreeMap<String, DeviceIds> = BTreeMap::new();
        for (resource, allocation) in self
            .state()
            .allocations
            .get(uid)
            .into_iter()
            .flat_map(BTreeMap::values)
            .flatten()
        {
            all.entry(resource.clone())
                .or_default()
                .extend(allocation.devices.clone());
        }
        all
    }

    /// Returns the healthy devices, allocated or not, by resource name.
    fn allocatable(&self) -> BTreeMap<String, DeviceIds> {
        self.state().ledger.healthy_devices()
    }

    /// Returns the health of a pod's devices.
    pub fn health(&self, uid: &str) -> DeviceHealth {
        self.state().ledger.health(uid)
    }

    /// Returns true if the resource belongs to a device plugin, as opposed to being advertised by an administrator.
    pub fn has_resource(&self, resource: &str) -> bool {
        self.state().ledger.has_resource(resource)
    }

    /// Returns the capacity and the allocatable device count of each device plugin resource. Both counts are zero for a
    /// resource whose plugin did not register again in time.
    pub fn device_counts(&self, now: Timestamp) -> DeviceCounts {
        let state = self.state();
        let expired = state.ledger.expired(now);
        let mut all = state.ledger.counts();
        for resource in &expired {
            all.insert(resource.clone(), (0, 0));
        }
        DeviceCounts { all, expired }
    }

    /// Removes resources whose device plugins did not register again in time. Called after the node status has reported
    /// zero capacity for them.
    fn remove_resources(&self, resources: &[String]) {
        let mut state = self.state();
        for resource in resources {
            state.ledger.remove(resource);
            state.topologies.remove(resource);
            state.plugins.remove(resource);
        }
        self.save_resources(&state);
        drop(state);
        self.updates.send_modify(|count| *count += 1);
    }

    /// Checkpoints the resource names, so that after a restart the agent knows which plugins should register again.
    fn save_resources(&self, state: &State) {
        let resources: Vec<&String> = state.ledger.resources().collect();
        if let Err(error) = checkpoint::write_json(&resources_checkpoint(&self.data), &resources) {
            tracing::warn!(%error, "failed to checkpoint the device plugin resources");
        }
    }

    /// Registers a plugin, replacing any earlier one for the resource. Returns the registration number.
    fn register(&self, resource: &str, plugin: Plugin) -> Result<u64, TooManyResources> {
        let mut state = self.state();
        if !state.plugins.contains_key(resource) && state.plugins.len() >= MAX_RESOURCES {
            return Err(TooManyResources);
        }
        state.registrations += 1;
        let number = state.registrations;
        let registered = RegisteredPlugin { number, plugin };
        state.plugins.insert(resource.to_owned(), registered);
        Ok(number)
    }

    /// Stores the device list that a plugin sent for `resource`. `number` identifies the plugin's registration. Returns
    /// false, and stores nothing, if a newer registration has replaced it.
    fn update_devices(&self, resource: &str, number: u64, devices: DeviceList) -> bool {
        let mut state = self.state();
        if !state.is_newest(resource, number) {
            return false;
        }
        let is_new = !state.ledger.has_resource(resource);
        state.ledger.update_devices(resource, devices.is_healthy);
        if devices.nodes.is_empty() {
            state.topologies.remove(resource);
        } else {
            state
                .topologies
                .entry(resource.to_owned())
                .or_default()
                .nodes = devices.nodes;
        }
        if is_new {
            self.save_resources(&state);
        }
        drop(state);
        self.updates.send_modify(|count| *count += 1);
        true
    }

    /// Records that a plugin disconnected. Returns false if a newer plugin has replaced it.
    fn disconnect(&self, resource: &str, number: u64, now: Timestamp) -> bool {
        let mut state = self.state();
        let is_newest = state.is_newest(resource, number);
        if is_newest {
            state.plugins.remove(resource);
            if state.ledger.has_resource(resource) {
                state.ledger.disconnect(resource, now);
            }
        }
        is_newest
    }

    /// Returns the pods that use a resource, each with the health of its devices.
    fn holders(&self, resource: &str) -> Vec<(String, DeviceHealth)> {
        let state = self.state();
        let holders = state.ledger.holders(resource).into_iter();
        let with_health = |uid: String| {
            let health = state.ledger.health(&uid);
            (uid, health)
        };
        holders.map(with_health).collect()
    }
}

impl State {
    fn nodes_of(&self, resource: &str, id: &str) -> IdSet {
        self.topologies
            .get(resource)
            .and_then(|topology| topology.nodes.get(id))
            .cloned()
            .unwrap_or_default()
    }

    fn pool(&self, resource: &str) -> BTreeMap<String, numa::Device> {
        let in_use = self.ledger.in_use(resource);
        let healthy = self
            .ledger
            .healthy_devices()
            .remove(resource)
            .unwrap_or_default();
        let describe = |id: String| {
            let device = numa::Device {
                nodes: self.nodes_of(resource, &id),
                is_free: !in_use.contains(&id),
            };
            (id, device)
        };
        healthy.into_iter().map(describe).collect()
    }

    fn is_newest(&self, resource: &str, number: u64) -> bool {
        let registered = self.plugins.get(resource);
        registered.is_some_and(|registered| registered.number == number)
    }
}

/// Device counts for the node status.
pub(crate) struct DeviceCounts {
    /// Capacity and allocatable count by resource name.
    pub all: BTreeMap<String, (usize, usize)>,
    /// The expired resources, whose plugins did not register again in time. They are reported one last time, with zero
    /// capacity.
    pub expired: Vec<String>,
}
