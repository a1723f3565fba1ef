//! DaemonSet workloads: rolling updates within their bounds, and nodes that are added, removed and tainted.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::daemonset::{Bounds, one_pod_per_node, within_rollout_bounds};
use trireme_model::kinds;
use trireme_reference_model::cluster::World;

use super::action::{CORES, UserAction};
use super::drive::{Pause, Workload, invariant};
use super::observe;
use super::violation::Violation;

const SET: &str = "agent";

fn image(number: u64) -> Value {
    let image = format!("agent:{number}");
    json!({"containers": [{"name": "main", "image": image}]})
}

fn change(number: u64) -> UserAction {
    let spec = json!({"template": {"spec": image(number)}});
    UserAction::Patch(kinds::DAEMON_SET, SET, json!({"spec": spec}))
}

/// Checks that every node has exactly one ready pod with image version `number`, and that there are no other pods.
fn check_all_nodes_updated(world: &World, number: u64) -> Result<String, Violation> {
    let nodes = observe::pods_per_node(world, SET);
    let is_covered = nodes.values().all(|node| node.pods == 1 && node.ready == 1);
    let pods = observe::pods(world, SET);
    let image = format!("agent:{number}");
    let is_new = |pod: &&&Value| pod["spec"]["containers"][0]["image"] == image.as_str();
    let new = pods.iter().filter(is_new).count();
    match is_covered && new == pods.len() && new == nodes.len() {
        true => Ok(format!("{new} nodes have {image}")),
        false => Err(Violation::IncompleteDaemonSetRollout {
            nodes,
            pods: observe::state(world, SET),
        }),
    }
}

fn workload(name: &'static str, bounds: Bounds) -> Workload {
    let Bounds { surge, unavailable } = bounds;
    let set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet",
        "metadata": {"name": SET, "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": {"app": SET}},
            "updateStrategy": {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}},
            "template": {"metadata": {"labels": {"app": SET}}, "spec": image(1)},
        },
    });
    Workload {
        name,
        controllers: &["daemonset-controller", "generic-garbage-collector"],
        nodes: 3,
        cores: CORES,
        tasks: Vec::new(),
        objects: vec![set],
        actions: Vec::new(),
        convergence_s: 30,
        late_writes: false,
        invariant: invariant(move |world| {
            let found = one_pod_per_node(&observe::pods_per_node(world, SET), surge);
            found.map_err(Violation::reported)
        }),
        final_state: Box::new(|_| Ok(String::new())),
        cleanup: vec![UserAction::Delete(kinds::DAEMON_SET, SET)],
        cleaned_kinds: vec![kinds::DAEMON_SET, kinds::CONTROLLER_REVISION, kinds::POD],
    }
}

fn bounds(random: &mut ChaCha8Rng) -> Bounds {
    match random.random_bool(0.4) {
        true => Bounds {
            surge: random.random_range(1..=2),
            unavailable: 0,
        },
        false => Bounds {
            surge: 0,
            unavailable: random.random_range(1..=2),
        },
    }
}

/// Returns a test scenario that changes a DaemonSet's pod template up to three times, without waiting for the previous
/// rollout to finish.
pub fn rolling_update(random: &mut ChaCha8Rng) -> Workload {
    let bounds = bounds(random);
    let mut workload = workload("DaemonSet rolling update", bounds);
    workload.nodes = random.random_range(2..=5);
    let mut newest = 1;
    for _ in 0..random.random_range(1..=3) {
        newest = newest % 3 + 1;
        let steps = random.random_range(0..=200);
        workload.actions.push((change(newest), Pause::steps(steps)));
    }
    workload.invariant = invariant(move |world| {
        // Skip the `maxSurge` and `maxUnavailable` check once the DaemonSet has been deleted, because all of its pods
        // are then deleted too.
        if world.get(kinds::DAEMON_SET, "default", SET).is_none() {
            return Ok(());
        }
        let found = within_rollout_bounds(&observe::pods_per_node(world, SET), bounds);
        found.map_err(Violation::reported)
    });
    workload.final_state = Box::new(move |world| check_all_nodes_updated(world, newest));
    workload
}

/// Returns a workload in which one node is powered off and removed, another is tainted temporarily, and a new one is
/// added.
pub fn on_changing_nodes(random: &mut ChaCha8Rng) -> Workload {
    let mut workload = workload("DaemonSet on changing nodes", bounds(random));
    workload.controllers = &[
        "daemonset-controller",
        "node-lifecycle-controller",
        "pod-garbage-collector",
    ];
    let taint = json!([{"key": "maintenance", "effect": "NoExecute"}]);
    let taints = |taints: Value| {
        let spec = json!({"taints": taints});
        UserAction::Patch(kinds::NODE, "n1", json!({"spec": spec}))
    };
    let steps = |random: &mut ChaCha8Rng| Pause::steps(random.random_range(0..=100));
    workload.actions = vec![
        (UserAction::PowerOff("n2"), Pause::seconds(30)),
        (UserAction::RemoveNode("n2"), Pause::seconds(100)),
        (taints(taint), Pause::seconds(10)),
        (change(2), steps(random)),
        (UserAction::Reconnect("n4"), steps(random)),
        (taints(Value::Null), steps(random)),
        (UserAction::Reconnect("n2"), steps(random)),
    ];
    workload.final_state = Box::new(|world| check_all_nodes_updated(world, 2));
    workload
}
