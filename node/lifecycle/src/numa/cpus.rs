//! Chooses exclusive CPUs among the free ones.

use super::id_set::IdSet;
use super::settings::CpuOptions;
use super::topology::{Level, Topology};

/// Returns `count` of the `free` CPUs, or all of them if there are fewer.
pub(super) fn take(topology: &Topology, options: CpuOptions, free: &IdSet, count: usize) -> IdSet {
    match options.distribute_across_numa {
        true => distribute(topology, options, free, count),
        false => pack(topology, options, free, count),
    }
}

/// Takes whole sockets, NUMA nodes and cores before single threads. It starts where the fewest CPUs are free, which keeps
/// the large groups intact for later pods.
fn pack(topology: &Topology, options: CpuOptions, free: &IdSet, count: usize) -> IdSet {
    let mut levels: [Level; 2] = [|cpu| cpu.numa_node, |cpu| cpu.socket];
    levels.sort_by_key(|level| topology.groups(*level).len());

    let mut packer = Packer {
        topology,
        levels,
        free: free.clone(),
        needed: count,
    };
    for level in levels {
        packer.take_whole(level);
    }
    if options.prefer_uncore_cache {
        packer.take_whole(|cpu| cpu.cache);
    }

    let mut taken = free.without(&packer.free);
    if options.prefer_uncore_cache {
        packer.keep_to_one_cache();
    }
    let candidates = packer.free.clone();
    packer.take_whole(|cpu| cpu.core);
    taken.extend(candidates.difference(&packer.free));
    taken.extend(packer.fullest_first().into_iter().take(packer.needed));
    taken
}

struct Packer<'a> {
    topology: &'a Topology,
    /// Sockets and NUMA nodes, the larger ones first. Either can contain the other.
    levels: [Level; 2],
    free: IdSet,
    needed: usize,
}

impl Packer<'_> {
    fn fullest_first(&self) -> Vec<u32> {
        let levels: [Level; 3] = [self.levels[0], self.levels[1], |cpu| cpu.core];
        let mut ids: Vec<u32> = self.free.iter().copied().collect();
        for level in levels.into_iter().rev() {
            let free_by_group = self.topology.group_by(&self.free, level);
            ids.sort_by_key(|id| {
                let group = level(&self.topology.cpus[id]);
                (free_by_group[&group].len(), group)
            });
        }
        ids
    }

    fn take_whole(&mut self, level: Level) {
        let groups = self.topology.groups(level);
        for id in self.fullest_first() {
            let group = &groups[&level(&self.topology.cpus[&id])];
            if group.len() <= self.needed && group.is_subset(&self.free) {
                self.free = self.free.without(group);
                self.needed -= group.len();
            }
        }
    }

    fn keep_to_one_cache(&mut self) {
        let caches = self.topology.group_by(&self.free, |cpu| cpu.cache);
        if let Some(cache) = caches.into_values().find(|free| free.len() >= self.needed) {
            self.free = cache;
        }
    }
}

/// Splits the CPUs evenly among the fewest NUMA nodes that allow it. The nodes with the most free CPUs come first.
fn distribute(topology: &Topology, options: CpuOptions, free: &IdSet, count: usize) -> IdSet {
    let unit = if options.full_pcpus_only {
        topology.threads_per_core()
    } else {
        1
    };
    let units = count / unit;
    let mut nodes: Vec<IdSet> = topology
        .group_by(free, |cpu| cpu.numa_node)
        .into_values()
        .collect();
    nodes.sort_by_key(|free| std::cmp::Reverse(free.len()));

    for width in 1..=nodes.len() {
        let mut taken = IdSet::default();
        for (index, free_on_node) in nodes[..width].iter().enumerate() {
            let share = units / width + usize::from(index < units % width);
            taken.append(&mut pack(topology, options, free_on_node, share * unit));
        }
        if taken.len() == count {
            return taken;
        }
    }
    pack(topology, options, free, count)
}
