//! Scheduler throughput on a large cluster. Each test prints the measured scheduling rate and requires a minimum rate,
//! which is ten times the threshold in kube-scheduler's own benchmark of the same workload on 5,000 nodes. The tests
//! measure this thread's CPU time, so other load on the machine does not affect them.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, View, scheduler};
use trireme_model::kinds;

const NODES: usize = 5000;
const SETS: usize = 20;
/// Number of images on each node.
const IMAGES: usize = 20;

fn cluster(pods: usize, spec: &Value) -> View {
    let mut view = View::new("2030-01-01T00:00:00Z".parse::<Timestamp>().unwrap());
    for number in 0..NODES {
        let name = format!("node-{number:04}");
        // The pods use the image `web:1`. Every third node lacks that image, because the node's image list starts at
        // `web:2`.
        let images = (number % 3..IMAGES).map(|image| {
            let names = [
                format!("registry.example/app@sha256:{image:064}"),
                format!("web:{image}"),
            ];
            json!({"names": names, "sizeBytes": 300_000_000})
        });
        let node = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "uid": name, "labels": {
                "kubernetes.io/hostname": name,
                "topology.kubernetes.io/zone": format!("zone-{}", number % 3),
            }},
            "status": {
                "allocatable": {"cpu": "4", "memory": "32Gi", "pods": "110"},
                "images": images.collect::<Vec<Value>>(),
            },
        });
        view.update(kinds::NODE, Change::Upsert(node)).unwrap();
    }

    for number in 0..pods {
        let set = number % SETS;
        let name = format!("pod-{number:05}");
        let mut pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "name": name, "namespace": "default", "uid": name,
                "labels": {"app": format!("app-{set}"), "all": "yes"},
                "creationTimestamp": "2030-01-01T00:00:00Z",
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet",
                    "name": format!("set-{set}"), "uid": format!("set-{set}"), "controller": true}],
            },
            "spec": spec,
            "status": {"phase": "Pending"},
        });
        pod["spec"]["containers"] = json!([{"name": "main", "image": "web:1",
            "resources": {"requests": {"cpu": "100m", "memory": "500Mi"}}}]);
        view.update(kinds::POD, Change::Upsert(pod)).unwrap();
    }

    for set in 0..SETS {
        let object = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet",
            "metadata": {"name": format!("set-{set}"), "namespace": "default", "uid": format!("set-{set}")},
            "spec": {"selector": {"matchLabels": {"app": format!("app-{set}")}}},
        });
        view.update(kinds::REPLICA_SET, Change::Upsert(object))
            .unwrap();
    }
    view
}

/// Returns this thread's CPU time, from the first field of `schedstat` (in nanoseconds). The kernel updates the value
/// at each scheduler tick.
fn thread_cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    let nanos: u64 = text.split(' ').next().unwrap().parse().unwrap();
    assert!(
        nanos > 0,
        "the kernel does not report thread CPU time: CONFIG_SCHED_INFO is disabled"
    );
    Duration::from_nanos(nanos)
}

fn measure(workload: &str, pods: usize, spec: Value, bound_pods_per_second: f64) {
    let mut view = cluster(pods, &spec);
    let start = thread_cpu_time();
    let mut placed = 0;
    let mut plans = 0;
    while placed < pods {
        let plan = scheduler::plan(&view, plans);
        plans += 1;
        for intent in &plan.intents {
            let Action::Bind {
                namespace,
                name,
                uid,
                node,
            } = &intent.action
            else {
                panic!("every pod must be bound, but got {intent:?}");
            };
            view.assume(&ObjectKey::new(namespace.clone(), name.clone()), uid, node);
            placed += 1;
        }
    }
    let rate = pods as f64 / (thread_cpu_time() - start).as_secs_f64();
    println!("{workload}: {pods} pods on {NODES} nodes in {plans} plans, {rate:.0} pods/s");
    assert!(rate > bound_pods_per_second, "{workload}: {rate:.0} pods/s");
}

#[test]
#[ignore = "needs the release profile"]
fn pods_are_placed_on_five_thousand_nodes() {
    measure("basic", 10_000, json!({}), 2700.0);
    let selector = json!({"matchLabels": {"all": "yes"}});
    measure(
        "topology spread",
        5000,
        json!({"topologySpreadConstraints": [{"maxSkew": 5, "topologyKey": "topology.kubernetes.io/zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}]}),
        850.0,
    );
    measure(
        "anti-affinity",
        2000,
        json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}]}}}),
        600.0,
    );
    measure(
        "affinity",
        2000,
        json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "topology.kubernetes.io/zone", "labelSelector": selector}]}}}),
        350.0,
    );
}

/// Measures the fixed cost of one scheduling pass by scheduling a single pod per pass, as on a quiet cluster.
#[test]
#[ignore = "needs the release profile"]
fn a_single_pod_is_placed_in_milliseconds() {
    let view = cluster(1, &json!({}));
    let start = thread_cpu_time();
    for seed in 0..20 {
        assert_eq!(scheduler::plan(&view, seed).intents.len(), 1);
    }
    let each = (thread_cpu_time() - start) / 20;
    println!("one pod on {NODES} nodes: {each:?}");
    assert!(each.as_millis() < 50, "{each:?}");
}
