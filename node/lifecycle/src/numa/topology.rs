//! The CPUs and NUMA nodes of a machine.

use std::collections::BTreeMap;

use super::id_set::IdSet;

/// Bytes by resource name: `memory` or `hugepages-SIZE`.
pub type MemoryAmounts = BTreeMap<String, u64>;

/// The groups to which a hardware thread belongs. Each ID is unique on the whole machine.
#[derive(Clone, Copy, Debug)]
pub struct Cpu {
    pub socket: u32,
    pub numa_node: u32,
    /// The last-level cache, which the kubelet calls the uncore cache.
    pub cache: u32,
    pub core: u32,
}

#[derive(Clone, Debug, Default)]
pub struct NumaNode {
    /// The capacity. `memory` does not include the huge pages.
    pub memory: MemoryAmounts,
    /// The relative cost of an access to each node.
    pub distances: BTreeMap<u32, u32>,
}

/// The online CPUs, and the NUMA nodes that have CPUs or memory.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    pub cpus: BTreeMap<u32, Cpu>,
    pub nodes: BTreeMap<u32, NumaNode>,
}

/// Returns the socket, NUMA node, cache or core of a CPU.
pub(super) type Level = fn(&Cpu) -> u32;

impl Topology {
    pub(super) fn all_cpus(&self) -> IdSet {
        self.cpus.keys().copied().collect()
    }

    /// Returns those of `cpus` that are on one of the NUMA nodes.
    pub(super) fn on_nodes(&self, cpus: &IdSet, nodes: &IdSet) -> IdSet {
        cpus.iter()
            .copied()
            .filter(|id| nodes.contains(&self.cpus[id].numa_node))
            .collect()
    }

    pub(super) fn group_by(&self, cpus: &IdSet, level: Level) -> BTreeMap<u32, IdSet> {
        let mut groups: BTreeMap<u32, IdSet> = BTreeMap::new();
        for id in cpus.iter() {
            groups.entry(level(&self.cpus[id])).or_default().insert(*id);
        }
        groups
    }

    pub(super) fn groups(&self, level: Level) -> BTreeMap<u32, IdSet> {
        self.group_by(&self.all_cpus(), level)
    }

    /// As in the kubelet, this is rounded down if the cores differ.
    pub(super) fn threads_per_core(&self) -> usize {
        self.cpus
            .len()
            .checked_div(self.groups(|cpu| cpu.core).len())
            .unwrap_or(1)
    }

    /// Returns those of `cpus` whose siblings are among them too.
    pub(super) fn whole_cores(&self, cpus: &IdSet) -> IdSet {
        let cores = self.groups(|cpu| cpu.core);
        cpus.iter()
            .copied()
            .filter(|id| cores[&self.cpus[id].core].is_subset(cpus))
            .collect()
    }
}
