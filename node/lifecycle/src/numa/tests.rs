//! Placements on two recorded machines. On the EPYC, NUMA node N has the CPUs from 6N to 6N+5, and their siblings from 48+6N.

use k8s_openapi::api::core::v1::Pod;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

/// Two sockets with four NUMA nodes each.
const EPYC: &str = include_str!("topologies/epyc-7451.csv");
/// Four sockets with interleaved CPU IDs. Two sockets share NUMA node 0, and there is no node 1.
const XEON: &str = include_str!("topologies/xeon-x7550.csv");
const GPU: &str = "example.com/gpu";
const NODE_MEMORY_GIB: u64 = 16;

fn topology(recording: &str) -> Topology {
    let mut topology = Topology::default();
    for line in recording.lines().skip(1) {
        let fields: Vec<u32> = line
            .split(',')
            .map(|field| field.parse().unwrap())
            .collect();
        let [id, core, socket, numa_node, cache] = fields.try_into().unwrap();
        topology.cpus.insert(
            id,
            Cpu {
                socket,
                numa_node,
                cache,
                core,
            },
        );

        let node = topology.nodes.entry(numa_node).or_default();
        node.memory.insert("memory".into(), NODE_MEMORY_GIB << 30);
        node.distances = (0..8)
            .map(|other| (other, if other / 4 == numa_node / 4 { 16 } else { 32 }))
            .collect();
    }
    topology
}

fn settings(topology_policy: TopologyPolicy) -> Settings {
    Settings {
        has_static_cpus: true,
        topology_policy,
        ..Settings::default()
    }
}

fn with_option(name: &str) -> Settings {
    let mut settings = settings(TopologyPolicy::None);
    settings.set_cpu_option(&format!("{name}=true")).unwrap();
    settings
}

fn container(name: &str, cpus: impl ToString, memory_gib: u64, gpus: u64) -> Value {
    let amounts = json!({"cpu": cpus.to_string(), "memory": format!("{memory_gib}Gi"), GPU: gpus.to_string()});
    json!({"name": name, "resources": {"limits": amounts, "requests": amounts}})
}

fn pod(init_containers: &[Value], containers: &[Value]) -> Pod {
    serde_json::from_value(
        json!({"spec": {"initContainers": init_containers, "containers": containers}}),
    )
    .unwrap()
}

/// A machine with one reserved CPU, and with one GPU on each of the NUMA nodes 2 and 3.
struct Machine {
    allocator: Allocator,
    pods: Vec<PodPlacement>,
}

impl Machine {
    fn new(recording: &str, settings: Settings) -> Machine {
        Machine {
            allocator: Allocator::new(topology(recording), settings, 500, 0).unwrap(),
            pods: Vec::new(),
        }
    }

    fn admit(&mut self, pod: &Pod) -> Result<PodPlacement, PlacementError> {
        let gpus = [2, 3].map(|node| {
            (
                format!("gpu-{node}"),
                Device {
                    nodes: IdSet::from_iter([node]),
                    is_free: true,
                },
            )
        });
        let placement = self.allocator.place(
            pod,
            &Vec::from_iter(&self.pods),
            [(GPU.into(), gpus.into())].into(),
        )?;
        self.pods.push(placement.clone());
        Ok(placement)
    }

    /// Admits a pod with one container. Returns its CPUs, or the reason for its rejection.
    fn cpus_for(&mut self, cpus: impl ToString) -> String {
        match self.admit(&pod(&[], &[container("app", cpus, 1, 0)])) {
            Ok(placement) => placement[0].cpus.to_string(),
            Err(error) => error.reason().to_owned(),
        }
    }

    fn shared_pool(&self) -> IdSet {
        self.allocator.shared_pool(&Vec::from_iter(&self.pods))
    }
}

#[test]
fn whole_sockets_nodes_and_cores_come_before_threads() {
    let mut machine = Machine::new(EPYC, settings(TopologyPolicy::None));
    assert_eq!(machine.cpus_for(2), "1,49");
    assert_eq!(machine.cpus_for(1), "48");
    assert_eq!(machine.cpus_for(12), "6-11,54-59");
    assert_eq!(machine.cpus_for(48), "24-47,72-95");
    assert_eq!(machine.cpus_for("1500m"), "");
    assert_eq!(machine.cpus_for(33), "UnexpectedAdmissionError");
    assert_eq!(machine.shared_pool().to_string(), "0,2-5,12-23,50-53,60-71");
}

#[test]
fn full_pcpus_only_never_splits_a_core() {
    let mut machine = Machine::new(EPYC, with_option("full-pcpus-only"));
    assert_eq!(machine.cpus_for(3), "SMTAlignmentError");
    assert_eq!(machine.cpus_for(94), "1-47,49-95");
    assert_eq!(machine.cpus_for(2), "SMTAlignmentError");
}

#[test]
fn cpus_can_be_distributed_evenly() {
    let mut machine = Machine::new(EPYC, with_option("distribute-cpus-across-numa"));
    assert_eq!(machine.cpus_for(16), "6-9,12-15,54-57,60-63");
}

#[test]
fn cpus_can_share_an_uncore_cache() {
    let mut machine = Machine::new(EPYC, with_option("prefer-align-cpus-by-uncorecache"));
    assert_eq!(machine.cpus_for(2), "1,49");
    assert_eq!(machine.cpus_for(4), "3-4,51-52");
}

#[test]
fn a_strict_reservation_is_outside_the_shared_pool() {
    let machine = Machine::new(EPYC, with_option("strict-cpu-reservation"));
    assert_eq!(machine.shared_pool().to_string(), "1-95");
}

#[test]
fn cpus_and_memory_follow_a_device() {
    let mut machine = Machine::new(
        EPYC,
        Settings {
            has_static_memory: true,
            ..settings(TopologyPolicy::SingleNumaNode)
        },
    );
    let placement = machine
        .admit(&pod(
            &[],
            &[container("a", 2, 1, 1), container("b", 2, 1, 1)],
        ))
        .unwrap();
    for (container, (node, cpus)) in placement.iter().zip([("2", "12,60"), ("3", "18,66")]) {
        assert_eq!(container.cpus.to_string(), cpus);
        assert_eq!(container.memory_nodes.to_string(), node);
        assert_eq!(container.devices[GPU], [format!("gpu-{node}")].into());
    }
}

#[test]
fn the_policies_differ_in_what_they_reject() {
    use TopologyPolicy::{BestEffort, Restricted, SingleNumaNode};
    for (policy, cpus, gpus, is_admitted) in [
        (SingleNumaNode, 12, 1, true),
        (SingleNumaNode, 13, 0, false),
        (Restricted, 13, 2, true),
        (Restricted, 2, 2, false),
        (BestEffort, 2, 2, true),
    ] {
        let result = Machine::new(EPYC, settings(policy))
            .admit(&pod(&[], &[container("app", cpus, 1, gpus)]));
        assert_eq!(
            result.is_ok(),
            is_admitted,
            "{policy:?}, {cpus} CPUs, {gpus} GPUs"
        );
    }
}

#[test]
fn the_closest_nodes_can_be_preferred() {
    for (prefers_closest_nodes, expected) in [(false, "18-29,66-77"), (true, "24-35,72-83")] {
        let settings = Settings {
            prefers_closest_nodes,
            reserved_cpus: "0,6,12".parse().unwrap(),
            ..settings(TopologyPolicy::Restricted)
        };
        assert_eq!(Machine::new(EPYC, settings).cpus_for(24), expected);
    }
}

#[test]
fn a_placement_on_a_cpu_that_became_reserved_is_dropped() {
    let mut before = Machine::new(EPYC, settings(TopologyPolicy::None));
    before.cpus_for(2);
    let after = Machine::new(
        EPYC,
        Settings {
            reserved_cpus: "0-1".parse().unwrap(),
            ..settings(TopologyPolicy::None)
        },
    );
    assert!(before.allocator.can_keep(&before.pods[0], &[]));
    assert!(!after.allocator.can_keep(&before.pods[0], &[]));
}

#[test]
fn only_exclusive_resources_cannot_be_resized() {
    let before = pod(&[], &[container("app", 2, 1, 0)]);
    let after = pod(&[], &[container("app", 2, 2, 0)]);
    assert!(check_resize(&["cpu"], &before, &after).is_ok());
    assert!(check_resize(&["cpu", "memory"], &before, &after).is_err());
}

fn any_settings() -> impl Strategy<Value = Settings> {
    (
        prop::sample::select(&TopologyPolicy::ALL[..]),
        any::<[bool; 4]>(),
    )
        .prop_map(
            |(policy, [has_pod_scope, has_static_memory, distributes, prefers_cache])| Settings {
                has_pod_scope,
                has_static_memory,
                cpu_options: CpuOptions {
                    distribute_across_numa: distributes,
                    prefer_uncore_cache: prefers_cache && !distributes,
                    ..CpuOptions::default()
                },
                ..settings(policy)
            },
        )
}

/// Checks that no CPU is in two pods or in a pod and the shared pool, and that no set of NUMA nodes is overcommitted.
fn assert_exclusive(machine: &Machine, topology: &Topology) {
    let mut seen = machine.shared_pool();
    for placement in &machine.pods {
        let held: IdSet = placement
            .iter()
            .flat_map(|container| container.cpus.iter().copied())
            .collect();
        assert!(held.is_disjoint(&seen));
        assert!(placement[1].cpus.is_disjoint(&placement[2].cpus));
        assert_eq!(
            held.len(),
            placement[0]
                .cpus
                .len()
                .max(placement[1].cpus.len() + placement[2].cpus.len())
        );
        seen.extend(held.iter());
    }
    assert_eq!(seen, topology.all_cpus());

    let running: Vec<_> = machine
        .pods
        .iter()
        .flat_map(|placement| &placement[1..])
        .collect();
    for container in &running {
        let overlapping = running
            .iter()
            .filter(|other| !other.memory_nodes.is_disjoint(&container.memory_nodes));
        let bytes: u64 = overlapping.map(|other| other.memory["memory"]).sum();
        assert!(bytes >> 30 <= container.memory_nodes.len() as u64 * NODE_MEMORY_GIB);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn lists_round_trip(ids in prop::collection::vec(0..40_u32, 0..30)) {
        let set = IdSet::from_iter(ids);
        prop_assert_eq!(set.to_string().parse::<IdSet>().unwrap(), set);
    }

    #[test]
    fn pods_come_and_go_without_sharing_resources(
        recording in prop::sample::select(vec![EPYC, XEON]),
        settings in any_settings(),
        steps in prop::collection::vec((prop::array::uniform3(1..15_usize), 1..20_u64, 0..12_usize), 1..12),
    ) {
        let topology = topology(recording);
        let mut machine = Machine::new(recording, settings.clone());
        for (counts, memory_gib, deleted) in steps {
            let containers = counts.map(|count| container("app", count, memory_gib, 0));
            let has_room = counts[0].max(counts[1] + counts[2]) < machine.shared_pool().len();
            let result = machine.admit(&pod(&containers[..1], &containers[1..]));

            let is_lenient = matches!(settings.topology_policy, TopologyPolicy::None | TopologyPolicy::BestEffort);
            if is_lenient && !settings.has_static_memory {
                prop_assert_eq!(result.is_ok(), has_room);
            }
            for (container, count) in result.iter().flatten().zip(counts) {
                prop_assert_eq!(container.cpus.len(), count);
                if settings.topology_policy == TopologyPolicy::SingleNumaNode {
                    let mut nodes = container.memory_nodes.clone();
                    nodes.extend(container.cpus.iter().map(|id| topology.cpus[id].numa_node));
                    prop_assert_eq!(nodes.len(), 1);
                }
            }

            assert_exclusive(&machine, &topology);
            if deleted < machine.pods.len() {
                machine.pods.remove(deleted);
            }
        }
    }
}
