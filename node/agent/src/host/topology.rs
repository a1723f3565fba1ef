//! Reads the machine's CPU and NUMA topology from sysfs.

use super::{huge_pages, machine};
use std::io;
use std::path::Path;
use trireme_node_lifecycle::numa::{Cpu, IdSet, MemoryAmounts, NumaNode, Topology};

/// Reads the topology below `system`, which is usually `/sys/devices/system`.
pub fn read_topology(system: &Path) -> io::Result<Topology> {
    let mut topology = Topology::default();
    for id in read_list(&system.join("cpu/online"))?.iter() {
        let directory = system.join(format!("cpu/cpu{id}"));
        // The kernel's own IDs repeat on each socket, so a group is identified by its first CPU.
        let first_of = |file: &str| read_list(&directory.join(file)).ok()?.first().copied();
        let socket = first_of("topology/core_siblings_list").unwrap_or(0);
        let cpu = Cpu {
            socket,
            numa_node: 0,
            cache: first_of("cache/index3/shared_cpu_list").unwrap_or(socket),
            core: first_of("topology/thread_siblings_list").unwrap_or(*id),
        };
        topology.cpus.insert(*id, cpu);
    }

    let Ok(online_nodes) = read_list(&system.join("node/online")) else {
        // The kernel was built without NUMA support.
        let total_bytes = machine::memory_bytes().map_or(0, |(_, total)| total);
        topology.nodes.entry(0).or_default().memory =
            split_memory(total_bytes, huge_pages::pools());
        return Ok(topology);
    };
    for id in online_nodes.iter() {
        let directory = system.join(format!("node/node{id}"));
        let cpus = read_list(&directory.join("cpulist"))?;
        for (_, cpu) in topology
            .cpus
            .iter_mut()
            .filter(|(cpu_id, _)| cpus.contains(cpu_id))
        {
            cpu.numa_node = *id;
        }

        let node = read_node(&directory, &online_nodes)?;
        if !cpus.is_empty() || node.memory["memory"] > 0 {
            topology.nodes.insert(*id, node);
        }
    }
    Ok(topology)
}

fn read_list(path: &Path) -> io::Result<IdSet> {
    std::fs::read_to_string(path)?
        .parse()
        .map_err(io::Error::other)
}

fn read_node(directory: &Path, online_nodes: &IdSet) -> io::Result<NumaNode> {
    let meminfo = std::fs::read_to_string(directory.join("meminfo"))?;
    let mut words = meminfo
        .split_whitespace()
        .skip_while(|word| *word != "MemTotal:");
    let total_kib: u64 = words
        .nth(1)
        .and_then(|number| number.parse().ok())
        .unwrap_or(0);

    let distances = std::fs::read_to_string(directory.join("distance"))?;
    Ok(NumaNode {
        memory: split_memory(
            total_kib * 1024,
            huge_pages::pools_in(&directory.join("hugepages")),
        ),
        distances: online_nodes
            .iter()
            .copied()
            .zip(distances.split_whitespace().flat_map(str::parse::<u32>))
            .collect(),
    })
}

fn split_memory(total_bytes: u64, pools: Vec<huge_pages::Pool>) -> MemoryAmounts {
    let mut amounts: MemoryAmounts = pools
        .iter()
        .map(|pool| (pool.resource(), pool.total_bytes))
        .collect();
    amounts.insert(
        "memory".to_owned(),
        total_bytes.saturating_sub(amounts.values().sum()),
    );
    amounts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_gaps_and_huge_pages_are_read() {
        let system = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = system.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        write("cpu/online", "0-3");
        write("cpu/cpu3/topology/thread_siblings_list", "1,3");
        write("node/online", "0,2,5");
        write("node/node2/hugepages/hugepages-2048kB/nr_hugepages", "1");
        for (node, cpus, kib) in [(0, "0,2", 8192), (2, "1,3", 8192), (5, "", 0)] {
            write(&format!("node/node{node}/cpulist"), cpus);
            write(&format!("node/node{node}/distance"), "10 21 80");
            write(
                &format!("node/node{node}/meminfo"),
                &format!("Node {node} MemTotal: {kib} kB"),
            );
        }

        let topology = read_topology(system.path()).unwrap();
        assert_eq!(
            (topology.cpus[&3].core, topology.cpus[&3].numa_node),
            (1, 2)
        );
        assert_eq!(topology.nodes.len(), 2);
        assert_eq!(topology.nodes[&0].distances[&2], 21);
        assert_eq!(topology.nodes[&2].memory["memory"], 6 << 20);
        assert_eq!(topology.nodes[&2].memory["hugepages-2Mi"], 2 << 20);
    }
}
