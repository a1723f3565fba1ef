//! The requests of containers for CPUs, memory and devices, and their assignments.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use super::id_set::IdSet;
use super::settings::Settings;
use super::topology::MemoryAmounts;
use crate::devices::{self, DeviceIds};
use crate::runtime::ResizeRejection;
use crate::spec::{ContainerClass, SpecContainer, containers};
use crate::{qos, resources};

/// A healthy device of a device plugin.
#[derive(Clone, Debug)]
pub struct Device {
    pub nodes: IdSet,
    pub is_free: bool,
}

/// The devices by resource name and ID. Only resources whose plugins report NUMA nodes belong here.
pub type DevicePools = BTreeMap<String, BTreeMap<String, Device>>;

/// The placement of one container. The agent checkpoints it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ContainerPlacement {
    pub name: String,
    /// True if the container exits before the next one starts, which can then reuse its resources.
    pub is_init: bool,
    /// The exclusive CPUs. A container without any runs in the shared pool.
    pub cpus: IdSet,
    pub memory_nodes: IdSet,
    pub memory: MemoryAmounts,
    /// The devices among which the device manager may choose, by resource name.
    #[serde(skip)]
    pub devices: BTreeMap<String, DeviceIds>,
}

/// The placements of a pod's containers, in the order in which they start.
pub type PodPlacement = Vec<ContainerPlacement>;

/// The reason that a pod is rejected. The messages are the kubelet's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("Resources cannot be allocated with Topology locality")]
    Affinity,
    #[error(
        "SMT Alignment Error: requested {requested} cpus not multiple cpus per core = {threads}"
    )]
    PartialCore { requested: usize, threads: usize },
    #[error(
        "SMT Alignment Error: not enough free physical CPUs: available physical CPUs = {available}, requested CPUs = {requested}, CPUs per core = {threads}"
    )]
    InsufficientCores {
        requested: usize,
        available: usize,
        threads: usize,
    },
    #[error(
        "Allocate failed due to not enough cpus available to satisfy request: requested={requested}, available={available}, which is unexpected"
    )]
    InsufficientCpus { requested: usize, available: usize },
    #[error(
        "Allocate failed due to [memorymanager] failed to get the default NUMA affinity, no NUMA nodes with enough memory is available, which is unexpected"
    )]
    InsufficientMemory,
}

impl PlacementError {
    /// Returns the `status.reason` of the rejected pod.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Affinity => "TopologyAffinityError",
            Self::PartialCore { .. } | Self::InsufficientCores { .. } => "SMTAlignmentError",
            Self::InsufficientCpus { .. } | Self::InsufficientMemory => "UnexpectedAdmissionError",
        }
    }
}

/// Returns true if the static policies apply to a pod: it is Guaranteed, and has no pod-level resources.
pub fn is_eligible(pod: &Pod) -> bool {
    let pod_level = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    qos::class(pod) == "Guaranteed"
        && pod_level.is_none_or(|resources| *resources == Default::default())
}

/// Rejects a resize of one of the `exclusive` resources.
pub fn check_resize(
    exclusive: &[&str],
    allocated: &Pod,
    requested: &Pod,
) -> Result<(), ResizeRejection> {
    let amounts = |pod: &Pod, name: &str| -> Vec<i128> {
        containers(pod)
            .iter()
            .filter_map(|found| resources::limit(found.container.resources.as_ref(), name))
            .map(|amount| amount.milli())
            .collect()
    };
    match exclusive
        .iter()
        .find(|name| amounts(allocated, name) != amounts(requested, name))
    {
        Some(name) if is_eligible(allocated) => Err(ResizeRejection {
            reason: "Infeasible".to_owned(),
            message: format!(
                "The {name} of a Guaranteed pod cannot be resized under the static {name} manager policy"
            ),
        }),
        _ => Ok(()),
    }
}

/// The managed resources that a container or a pod needs.
#[derive(Default)]
pub(super) struct Request {
    pub is_init: bool,
    pub cpus: usize,
    pub memory: MemoryAmounts,
    pub devices: BTreeMap<String, u64>,
}

impl Request {
    pub fn of_container(
        settings: &Settings,
        pod: &Pod,
        found: &SpecContainer,
        pools: &DevicePools,
    ) -> Request {
        let mut request = Request {
            is_init: found.class == ContainerClass::Init,
            ..Request::default()
        };
        for (resource, count) in devices::requested(&found.container) {
            if pools.contains_key(&resource) {
                request.devices.insert(resource, count as u64);
            }
        }

        let own = found
            .container
            .resources
            .as_ref()
            .filter(|_| is_eligible(pod));
        for name in own
            .iter()
            .flat_map(|own| &own.limits)
            .flat_map(BTreeMap::keys)
        {
            let Some(amount) = resources::limit(own, name) else {
                continue;
            };
            let value = u64::try_from(amount.value()).unwrap_or(u64::MAX);
            if name == "cpu" && settings.has_static_cpus && amount.milli() % 1000 == 0 {
                request.cpus = value as usize;
            }
            if settings.has_static_memory && (name == "memory" || name.starts_with("hugepages-")) {
                request.memory.insert(name.clone(), value);
            }
        }
        request
    }

    /// Returns the most that the containers need at the same time.
    pub fn of_pod(containers: &[Request]) -> Request {
        Request {
            is_init: false,
            cpus: peak(
                containers
                    .iter()
                    .map(|request| (request.is_init, request.cpus as u64)),
            ) as usize,
            memory: peaks(containers, |request| &request.memory),
            devices: peaks(containers, |request| &request.devices),
        }
    }
}

fn peaks(
    containers: &[Request],
    amounts_of: fn(&Request) -> &BTreeMap<String, u64>,
) -> BTreeMap<String, u64> {
    let names = containers
        .iter()
        .flat_map(|request| amounts_of(request).keys());
    names
        .map(|name| {
            let amounts = containers.iter().map(|request| {
                (
                    request.is_init,
                    amounts_of(request).get(name).copied().unwrap_or(0),
                )
            });
            (name.clone(), peak(amounts))
        })
        .collect()
}

/// Returns the largest amount that is in use at once. Each item tells whether it belongs to an init container.
pub(super) fn peak(amounts_in_start_order: impl Iterator<Item = (bool, u64)>) -> u64 {
    let mut lasting = 0_u64;
    let mut largest = 0;
    for (is_init, amount) in amounts_in_start_order {
        let current = lasting.saturating_add(amount);
        largest = largest.max(current);
        if !is_init {
            lasting = current;
        }
    }
    largest
}
