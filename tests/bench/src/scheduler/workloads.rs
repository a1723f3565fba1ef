//! Nodes and pods with the shapes and counts of the Kubernetes scheduler benchmark (`test/integration/scheduler_perf`).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use trireme_model::meta;

/// `BEFORE` is the namespace of the pods that are bound before timing starts. `MEASURED` is the namespace of the
/// measured pods, and `HIGH_PRIORITY` is the namespace of the high-priority pods.
pub const BEFORE: &str = "sched-0";
pub const MEASURED: &str = "sched-1";
pub const HIGH_PRIORITY: &str = "sched-2";

/// The `schedulerName` of the pods whose scheduling the benchmark times.
pub const SCHEDULER: &str = "measured";
/// PriorityClass of the high-priority pods. `PRIORITY` is its value.
pub const PRIORITY_CLASS_NAME: &str = "important";
pub const PRIORITY: i32 = 10;
/// Interval at which high-priority pods are created.
pub const PREEMPTOR_INTERVAL: Duration = Duration::from_millis(200);

const ZONE: &str = "topology.kubernetes.io/zone";
const HOSTNAME: &str = "kubernetes.io/hostname";
const MAX_SKEW: usize = 5;
/// The benchmark's target throughput is this multiple of the throughput threshold that the Kubernetes `scheduler_perf`
/// suite sets for the same workload.
const TARGET_FACTOR: f64 = 10.0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Default,
    /// A preemption victim. The pod requests a large share of a node's CPU, and terminates immediately when it is
    /// deleted.
    Filling,
    Spread,
    Affinity,
    AntiAffinity,
}

pub struct Workload {
    pub name: &'static str,
    /// The throughput threshold that the Kubernetes `scheduler_perf` suite sets for this workload, in pods per second.
    upstream_threshold: f64,
    zones: &'static [&'static str],
    pub before: usize,
    before_shape: Shape,
    pub measured: usize,
    shape: Shape,
    /// True if high-priority pods arrive during the measurement and preempt others.
    pub preempts: bool,
}

pub const ALL: [Workload; 5] = [
    Workload {
        name: "basic",
        upstream_threshold: 270.0,
        zones: &["zone1"],
        before: 1_000,
        before_shape: Shape::Default,
        measured: 10_000,
        shape: Shape::Default,
        preempts: false,
    },
    Workload {
        name: "topology-spread",
        upstream_threshold: 85.0,
        zones: &["moon-1", "moon-2", "moon-3"],
        before: 5_000,
        before_shape: Shape::Default,
        measured: 5_000,
        shape: Shape::Spread,
        preempts: false,
    },
    Workload {
        name: "affinity",
        upstream_threshold: 35.0,
        zones: &["zone1"],
        before: 5_000,
        before_shape: Shape::Affinity,
        measured: 5_000,
        shape: Shape::Affinity,
        preempts: false,
    },
    Workload {
        name: "anti-affinity",
        upstream_threshold: 60.0,
        zones: &["zone1"],
        before: 1_000,
        before_shape: Shape::AntiAffinity,
        measured: 2_000,
        shape: Shape::AntiAffinity,
        preempts: false,
    },
    Workload {
        name: "preemption",
        upstream_threshold: 160.0,
        zones: &["zone1"],
        before: 20_000,
        before_shape: Shape::Filling,
        measured: 5_000,
        shape: Shape::Default,
        preempts: true,
    },
];

fn pod(namespace: &str, number: usize, shape: Shape) -> Value {
    let (color, cpu) = match shape {
        Shape::Default => ("none", "100m"),
        Shape::Filling => ("none", "900m"),
        Shape::Spread | Shape::Affinity => ("blue", "100m"),
        Shape::AntiAffinity => ("green", "100m"),
    };
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": format!("pod-{number:05}"), "namespace": namespace, "labels": {"color": color}},
        "spec": {
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 0,
            // The nodes send no heartbeats and are tainted as unreachable, so the pods must tolerate these taints.
            "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "pause", "image": "registry.k8s.io/pause:3.10", "ports": [{"containerPort": 80}],
                "resources": {"requests": {"cpu": cpu, "memory": "500Mi"}},
            }],
        },
    });

    let same = json!({"matchLabels": {"color": color}});
    let near = |key: &str| {
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [
            {"labelSelector": same, "topologyKey": key, "namespaces": [MEASURED, BEFORE]}]})
    };
    let spec = &mut pod["spec"];
    match shape {
        Shape::Default | Shape::Filling => {}
        Shape::Spread => {
            spec["topologySpreadConstraints"] = json!([{
                "maxSkew": MAX_SKEW, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": same,
            }]);
        }
        Shape::Affinity => spec["affinity"] = json!({"podAffinity": near(ZONE)}),
        Shape::AntiAffinity => spec["affinity"] = json!({"podAntiAffinity": near(HOSTNAME)}),
    }
    pod
}

impl Workload {
    /// Returns the target throughput in pods per second.
    pub fn target_per_second(&self) -> f64 {
        self.upstream_threshold * TARGET_FACTOR
    }

    /// Returns a node that is already marked unreachable, so that no controller needs to update it.
    pub fn node(&self, number: u32) -> Value {
        let name = format!("node-{number:05}");
        let zone = self.zones[number as usize % self.zones.len()];
        let range = format!("100.{}.{}.0/24", 64 + number / 256, number % 256);
        let unknown = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"].map(
            |type_| json!({"type": type_, "status": "Unknown", "reason": "NodeStatusNeverUpdated"}),
        );
        let amounts = json!({"cpu": "4", "memory": "32Gi", "pods": "110"});
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {HOSTNAME: name, ZONE: zone}},
            "spec": {
                "podCIDR": range, "podCIDRs": [range],
                "taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}],
            },
            "status": {"capacity": amounts, "allocatable": amounts, "conditions": unknown},
        })
    }

    pub fn pods_before(&self) -> Vec<Value> {
        let numbers = 0..self.before;
        numbers
            .map(|number| pod(BEFORE, number, self.before_shape))
            .collect()
    }

    pub fn measured_pods(&self) -> Vec<Value> {
        let numbers = 0..self.measured;
        let pods = numbers.map(|number| {
            let mut pod = pod(MEASURED, number, self.shape);
            pod["spec"]["schedulerName"] = SCHEDULER.into();
            pod
        });
        pods.collect()
    }

    /// Returns a high-priority pod that fits only by preemption.
    pub fn preemptor_pod(number: usize) -> Value {
        let mut pod = pod(HIGH_PRIORITY, number, Shape::Default);
        pod["spec"]["priorityClassName"] = PRIORITY_CLASS_NAME.into();
        pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "3".into();
        pod
    }

    /// Checks that the pod placement satisfies the workload's constraints.
    pub fn check(&self, measured: &[Value], before: &[Value]) -> anyhow::Result<()> {
        let mut on_node: BTreeMap<usize, usize> = BTreeMap::new();
        let mut in_zone = vec![0; self.zones.len()];
        for pod in before.iter().chain(measured) {
            let node = pod["spec"]["nodeName"].as_str();
            let number = node.and_then(|node| node.strip_prefix("node-")?.parse().ok());
            let number: usize =
                number.with_context(|| format!("pod {} is not bound", meta::name(pod)))?;
            *on_node.entry(number).or_default() += 1;
            if meta::namespace(pod) == MEASURED {
                in_zone[number % self.zones.len()] += 1;
            }
        }

        let max_pods = on_node.values().max().copied().unwrap_or(0);
        ensure!(
            max_pods
                <= if self.shape == Shape::AntiAffinity {
                    1
                } else {
                    110
                },
            "a node has too many pods: {max_pods}"
        );
        if self.shape == Shape::Spread {
            let max_pods = in_zone.iter().max().unwrap_or(&0);
            let min_pods = in_zone.iter().min().unwrap_or(&0);
            ensure!(
                max_pods - min_pods <= MAX_SKEW,
                "topology spread violated: zones have {min_pods} to {max_pods} pods"
            );
        }
        Ok(())
    }
}
