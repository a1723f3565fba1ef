//! The kubelet's CPU, memory and topology managers: exclusive CPUs and NUMA-local memory and devices for containers.
//!
//! [`Allocator::place`] decides for a whole pod at once, from the placements of the other pods. Those placements are the
//! only state. A container never shares an exclusive CPU with one that can run at the same time.

mod alignment;
mod allocator;
mod cpus;
mod id_set;
mod memory;
mod placement;
mod settings;
#[cfg(test)]
mod tests;
mod topology;

pub use allocator::Allocator;
pub use id_set::IdSet;
pub use placement::{
    ContainerPlacement, Device, DevicePools, PlacementError, PodPlacement, check_resize,
    is_eligible,
};
pub use settings::{CpuOptions, Settings, SettingsError, TopologyPolicy};
pub use topology::{Cpu, MemoryAmounts, NumaNode, Topology};
