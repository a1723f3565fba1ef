//! Accounts for the memory that is guaranteed on sets of NUMA nodes.
//!
//! The kernel can take a container's memory from any node of its set. Two sets must therefore be equal or disjoint.

use std::collections::BTreeMap;

use super::id_set::IdSet;
use super::placement::{ContainerPlacement, PodPlacement, peak};
use super::topology::MemoryAmounts;

/// The memory as the next container of a pod finds it.
pub(super) struct MemoryView<'a> {
    pub allocatable: &'a BTreeMap<u32, MemoryAmounts>,
    pub other_pods: &'a [&'a PodPlacement],
    pub earlier_containers: &'a [ContainerPlacement],
}

impl MemoryView<'_> {
    fn capacity(&self, nodes: &IdSet, resource: &str) -> u64 {
        nodes
            .iter()
            .filter_map(|node| self.allocatable.get(node)?.get(resource))
            .sum()
    }

    fn used(&self, nodes: &IdSet, resource: &str) -> u64 {
        let amount = |container: &ContainerPlacement| match container.memory.get(resource) {
            Some(bytes) if container.memory_nodes == *nodes => *bytes,
            _ => 0,
        };
        let of_others = self.other_pods.iter().map(|pod| {
            peak(
                pod.iter()
                    .map(|container| (container.is_init, amount(container))),
            )
        });
        let own = self
            .earlier_containers
            .iter()
            .filter(|container| !container.is_init)
            .map(amount);
        of_others.chain(own).sum()
    }

    /// Returns true if the request would fit into the nodes of an empty machine.
    pub fn could_fit(&self, nodes: &IdSet, request: &MemoryAmounts) -> bool {
        request
            .iter()
            .all(|(resource, bytes)| self.capacity(nodes, resource) >= *bytes)
    }

    pub fn fits(&self, nodes: &IdSet, request: &MemoryAmounts) -> bool {
        let mut placed = self
            .other_pods
            .iter()
            .copied()
            .flatten()
            .chain(self.earlier_containers);
        let is_free = |(resource, bytes): (&String, &u64)| {
            self.capacity(nodes, resource)
                .saturating_sub(self.used(nodes, resource))
                >= *bytes
        };
        placed.all(|other| other.memory_nodes == *nodes || other.memory_nodes.is_disjoint(nodes))
            && request.iter().all(is_free)
    }
}
