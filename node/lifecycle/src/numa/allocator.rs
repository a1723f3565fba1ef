//! Places the containers of a pod on the CPUs, memory and devices that other pods have left.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;

use super::alignment::{self, Demand};
use super::cpus;
use super::id_set::IdSet;
use super::memory::MemoryView;
use super::placement::{
    ContainerPlacement, Device, DevicePools, PlacementError, PodPlacement, Request,
};
use super::settings::{CpuOptions, MAX_NUMA_NODES, Settings, SettingsError, TopologyPolicy};
use super::topology::{MemoryAmounts, Topology};
use crate::devices::DeviceIds;
use crate::spec::containers;

/// A machine's topology with valid settings.
#[derive(Debug, Default)]
pub struct Allocator {
    topology: Topology,
    settings: Settings,
    allocatable_memory: BTreeMap<u32, MemoryAmounts>,
    node_sets: Vec<IdSet>,
}

impl Allocator {
    /// The last two arguments are the amounts by which the node's allocatable resources are below its capacity.
    pub fn new(
        topology: Topology,
        mut settings: Settings,
        reserved_cpu_millis: u64,
        reserved_memory_bytes: u64,
    ) -> Result<Allocator, SettingsError> {
        if settings.has_static_cpus && settings.reserved_cpus.is_empty() {
            let count = reserved_cpu_millis.div_ceil(1000) as usize;
            settings.reserved_cpus = cpus::take(
                &topology,
                CpuOptions::default(),
                &topology.all_cpus(),
                count,
            );
        }
        check_cpu_settings(&topology, &settings)?;

        let mut allocator = Allocator {
            topology,
            settings,
            ..Allocator::default()
        };
        if allocator.settings.has_static_memory {
            allocator.reserve_memory(reserved_memory_bytes)?;
        }
        if allocator.settings.has_static_memory || allocator.aligns() {
            if allocator.topology.nodes.len() > MAX_NUMA_NODES {
                return Err(SettingsError::TooManyNodes);
            }
            allocator.node_sets = alignment::candidates(
                &allocator.topology,
                allocator.settings.prefers_closest_nodes,
            );
        }
        Ok(allocator)
    }

    fn reserve_memory(&mut self, expected_bytes: u64) -> Result<(), SettingsError> {
        for (id, node) in &self.topology.nodes {
            self.allocatable_memory.insert(*id, node.memory.clone());
        }
        for (node, amounts) in &self.settings.reserved_memory {
            for (resource, bytes) in amounts {
                match self
                    .allocatable_memory
                    .get_mut(node)
                    .and_then(|capacity| capacity.get_mut(resource))
                {
                    Some(capacity) if *capacity >= *bytes => *capacity -= bytes,
                    _ => {
                        return Err(SettingsError::ExcessiveReservation {
                            node: *node,
                            resource: resource.clone(),
                        });
                    }
                }
            }
        }

        let reserved = self
            .settings
            .reserved_memory
            .values()
            .filter_map(|amounts| amounts.get("memory"));
        match reserved.sum::<u64>() == expected_bytes {
            true => Ok(()),
            false => Err(SettingsError::ReservationMismatch(expected_bytes)),
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns true if the topology manager has a policy.
    pub fn aligns(&self) -> bool {
        self.settings.topology_policy != TopologyPolicy::None
    }

    /// Returns the CPUs that can be exclusive.
    pub fn allocatable_cpus(&self) -> IdSet {
        match self.settings.has_static_cpus {
            true => self
                .topology
                .all_cpus()
                .without(&self.settings.reserved_cpus),
            false => IdSet::default(),
        }
    }

    /// Returns the memory that can be guaranteed on each NUMA node.
    pub fn allocatable_memory(&self) -> &BTreeMap<u32, MemoryAmounts> {
        &self.allocatable_memory
    }

    fn free_cpus(&self, pods: &[&PodPlacement]) -> IdSet {
        let mut free = self.allocatable_cpus();
        for id in pods
            .iter()
            .copied()
            .flatten()
            .flat_map(|container| container.cpus.iter())
        {
            free.remove(id);
        }
        free
    }

    /// Returns the CPUs of the containers that have no exclusive ones. It is never empty under the static policy.
    pub fn shared_pool(&self, pods: &[&PodPlacement]) -> IdSet {
        let mut pool = self.free_cpus(pods);
        if !self.settings.cpu_options.strict_reservation || pool.is_empty() {
            pool.extend(self.settings.reserved_cpus.iter());
        }
        pool
    }

    /// Returns false if a checkpointed placement has CPUs or NUMA nodes that are no longer available.
    pub fn can_keep(&self, placement: &PodPlacement, others: &[&PodPlacement]) -> bool {
        let free = self.free_cpus(others);
        placement.iter().all(|container| {
            container.cpus.is_subset(&free)
                && container
                    .memory_nodes
                    .iter()
                    .all(|node| self.allocatable_memory.contains_key(node))
        })
    }

    /// Returns the placement of a new pod, or the reason to reject it.
    pub fn place(
        &self,
        pod: &Pod,
        other_pods: &[&PodPlacement],
        devices: DevicePools,
    ) -> Result<PodPlacement, PlacementError> {
        let containers = containers(pod);
        let requests: Vec<Request> = containers
            .iter()
            .map(|found| Request::of_container(&self.settings, pod, found, &devices))
            .collect();
        let mut draft = Draft::new(self, other_pods, devices);
        let pod_nodes = match self.settings.has_pod_scope {
            true => draft.align(&Request::of_pod(&requests))?,
            false => None,
        };

        let mut chosen_nodes = Vec::new();
        for (found, request) in containers.into_iter().zip(&requests) {
            let nodes = match self.settings.has_pod_scope {
                true => pod_nodes.clone(),
                false => draft.align(request)?,
            };
            draft.add(found.container.name, request, nodes.as_ref())?;
            chosen_nodes.push(nodes);
        }
        Ok(draft.finish(&chosen_nodes))
    }
}

fn check_cpu_settings(topology: &Topology, settings: &Settings) -> Result<(), SettingsError> {
    let online = topology.all_cpus();
    let reserved = &settings.reserved_cpus;
    let options = settings.cpu_options;
    if !reserved.is_subset(&online) || *reserved == online {
        Err(SettingsError::InvalidReservedCpus(online))
    } else if settings.has_static_cpus && reserved.is_empty() {
        Err(SettingsError::NoReservedCpu)
    } else if !settings.has_static_cpus && options != CpuOptions::default() {
        Err(SettingsError::OptionsWithoutPolicy)
    } else if options.distribute_across_numa && options.prefer_uncore_cache {
        Err(SettingsError::ConflictingOptions)
    } else {
        Ok(())
    }
}

/// A pod whose first containers are placed.
///
/// Later containers reuse the resources of an init container. They must take those first, or the pod would hold more
/// than the scheduler has counted.
struct Draft<'a> {
    allocator: &'a Allocator,
    other_pods: &'a [&'a PodPlacement],
    placed: PodPlacement,
    free_cpus: IdSet,
    devices: DevicePools,
}

impl<'a> Draft<'a> {
    fn new(
        allocator: &'a Allocator,
        other_pods: &'a [&'a PodPlacement],
        devices: DevicePools,
    ) -> Draft<'a> {
        let mut free_cpus = allocator.free_cpus(other_pods);
        if allocator.settings.cpu_options.full_pcpus_only {
            free_cpus = allocator.topology.whole_cores(&free_cpus);
        }
        Draft {
            allocator,
            other_pods,
            placed: Vec::new(),
            free_cpus,
            devices,
        }
    }

    fn memory(&self) -> MemoryView<'_> {
        MemoryView {
            allocatable: &self.allocator.allocatable_memory,
            other_pods: self.other_pods,
            earlier_containers: &self.placed,
        }
    }

    fn reusable_cpus(&self) -> IdSet {
        let held: IdSet = self
            .placed
            .iter()
            .flat_map(|container| container.cpus.iter().copied())
            .collect();
        held.within(&self.free_cpus)
    }

    fn holds_device(&self, resource: &str, id: &str) -> bool {
        self.placed
            .iter()
            .filter_map(|container| container.devices.get(resource))
            .any(|ids| ids.contains(id))
    }

    fn align(&self, request: &Request) -> Result<Option<IdSet>, PlacementError> {
        let mut demands: Vec<Demand> = request
            .devices
            .iter()
            .map(|(resource, count)| self.device_demand(resource, *count as usize))
            .collect();
        if request.cpus > 0 {
            demands.push(self.cpu_demand(request.cpus));
        }
        if !request.memory.is_empty() {
            demands.push(Demand {
                could_fit: Box::new(|nodes| self.memory().could_fit(nodes, &request.memory)),
                fits: Box::new(|nodes| self.memory().fits(nodes, &request.memory)),
            });
        }
        alignment::align(
            self.allocator.settings.topology_policy,
            &self.allocator.node_sets,
            &demands,
        )
    }

    fn cpu_demand(&self, count: usize) -> Demand<'_> {
        let by_node = |cpus: &IdSet| self.allocator.topology.group_by(cpus, |cpu| cpu.numa_node);
        let all = by_node(&self.allocator.topology.all_cpus());
        let free = by_node(&self.free_cpus);
        let reusable = by_node(&self.reusable_cpus());
        let suffices = move |cpus: &BTreeMap<u32, IdSet>, nodes: &IdSet| {
            nodes
                .iter()
                .filter_map(|node| Some(cpus.get(node)?.len()))
                .sum::<usize>()
                >= count
        };
        Demand {
            could_fit: Box::new(move |nodes| suffices(&all, nodes)),
            fits: Box::new(move |nodes| {
                suffices(&free, nodes) && reusable.keys().all(|node| nodes.contains(node))
            }),
        }
    }

    fn device_demand(&self, resource: &str, count: usize) -> Demand<'_> {
        let pool = &self.devices[resource];
        let reusable: Vec<&Device> = pool
            .iter()
            .filter(|(id, device)| device.is_free && self.holds_device(resource, id))
            .map(|(_, device)| device)
            .collect();
        Demand {
            could_fit: Box::new(move |nodes| {
                pool.values()
                    .filter(|device| is_near(device, Some(nodes)))
                    .count()
                    >= count
            }),
            fits: Box::new(move |nodes| {
                let usable = pool
                    .values()
                    .filter(|device| device.is_free && is_near(device, Some(nodes)));
                usable.count() >= count
                    && reusable.iter().all(|device| is_near(device, Some(nodes)))
            }),
        }
    }

    fn add(
        &mut self,
        name: String,
        request: &Request,
        nodes: Option<&IdSet>,
    ) -> Result<(), PlacementError> {
        let devices = request.devices.iter().map(|(resource, count)| {
            (
                resource.clone(),
                self.choose_devices(resource, *count as usize, nodes),
            )
        });
        let container = ContainerPlacement {
            name,
            is_init: request.is_init,
            cpus: self.choose_cpus(request.cpus, nodes)?,
            memory_nodes: self.choose_memory_nodes(&request.memory, nodes)?,
            memory: request.memory.clone(),
            devices: devices.collect(),
        };

        if !container.is_init {
            self.free_cpus = self.free_cpus.without(&container.cpus);
            for (resource, ids) in &container.devices {
                for (id, device) in self.devices.get_mut(resource).into_iter().flatten() {
                    device.is_free &= !ids.contains(id);
                }
            }
        }
        self.placed.push(container);
        Ok(())
    }

    fn choose_cpus(
        &self,
        requested: usize,
        nodes: Option<&IdSet>,
    ) -> Result<IdSet, PlacementError> {
        let topology = &self.allocator.topology;
        let options = self.allocator.settings.cpu_options;
        let threads = topology.threads_per_core();
        let available = self.free_cpus.len();
        if options.full_pcpus_only && !requested.is_multiple_of(threads) {
            return Err(PlacementError::PartialCore { requested, threads });
        }
        if requested > available {
            return Err(match options.full_pcpus_only {
                true => PlacementError::InsufficientCores {
                    requested,
                    available,
                    threads,
                },
                false => PlacementError::InsufficientCpus {
                    requested,
                    available,
                },
            });
        }

        let mut chosen = cpus::take(topology, options, &self.reusable_cpus(), requested);
        let mut rest = self.free_cpus.without(&chosen);
        if let Some(nodes) = nodes {
            rest = topology.on_nodes(&rest, nodes);
        }
        let missing = requested - chosen.len();
        chosen.append(&mut cpus::take(topology, options, &rest, missing));
        Ok(chosen)
    }

    fn choose_memory_nodes(
        &self,
        request: &MemoryAmounts,
        aligned: Option<&IdSet>,
    ) -> Result<IdSet, PlacementError> {
        if request.is_empty() {
            return Ok(IdSet::default());
        }
        let mut candidates = aligned.into_iter().chain(&self.allocator.node_sets);
        candidates
            .find(|nodes| self.memory().fits(nodes, request))
            .cloned()
            .ok_or(PlacementError::InsufficientMemory)
    }

    fn choose_devices(&self, resource: &str, count: usize, nodes: Option<&IdSet>) -> DeviceIds {
        let mut usable = self.usable_devices(resource, nodes);
        usable.sort_by_key(|id| !self.holds_device(resource, id));
        usable.into_iter().take(count).collect()
    }

    fn usable_devices(&self, resource: &str, nodes: Option<&IdSet>) -> Vec<String> {
        let usable = self.devices[resource]
            .iter()
            .filter(|(_, device)| device.is_free && is_near(device, nodes));
        usable.map(|(id, _)| id.clone()).collect()
    }

    /// Also offers each container the aligned devices that no container needs, so that the plugin's preference can decide.
    fn finish(self, chosen_nodes: &[Option<IdSet>]) -> PodPlacement {
        let mut placement = self.placed.clone();
        for (container, nodes) in placement.iter_mut().zip(chosen_nodes) {
            for (resource, ids) in &mut container.devices {
                ids.extend(self.usable_devices(resource, nodes.as_ref()));
            }
        }
        placement
    }
}

fn is_near(device: &Device, nodes: Option<&IdSet>) -> bool {
    nodes.is_none_or(|nodes| !device.nodes.is_disjoint(nodes))
}
