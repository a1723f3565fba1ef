//! DaemonSet workloads: rolling updates within their bounds, and nodes that are added, removed and tainted.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::daemonset::{Bounds, one_pod_per_node, within_rollout_bounds};
use trireme_model::kinds;
use trireme_reference_model::cluster::World;

use super::action::UserAction;
use super::drive::{Pause, Workload, invariant, invariant_while_exists};
use super::manifests::{pod_controller, pod_spec};
use super::observe;
use super::violation::Violation;

const SET: &str = "agent";

fn change(number: u64) -> UserAction {
    let spec = json!({"template": {"spec": pod_spec(&format!("agent:{number}"))}});
    UserAction::patch_spec(kinds::DAEMON_SET, SET, spec)
}

/// Checks that every node has exactly one ready pod with image version `number`, and that there are no other pods.
fn check_all_nodes_updated(world: &World, number: u64) -> Result<String, Violation> {
    let nodes = observe::pods_per_node(world, SET);
    let is_covered = nodes.values().all(|node| node.pods == 1 && node.ready == 1);
    let pods = observe::pods(world, SET);
    let image = format!("agent:{number}");
    let new = observe::count_with_image(&pods, &image);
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
    let strategy = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
    let spec = json!({"updateStrategy": strategy});
    let set = pod_controller(kinds::DAEMON_SET, SET, pod_spec("agent:1"), spec);
    Workload {
        name,
        controllers: &["daemonset-controller", "generic-garbage-collector"],
        nodes: 3,
        objects: vec![set],
        convergence_s: 30,
        invariant: invariant(move |world| {
            one_pod_per_node(&observe::pods_per_node(world, SET), surge)
        }),
        cleanup: vec![UserAction::Delete(kinds::DAEMON_SET, SET)],
        cleaned_kinds: vec![kinds::DAEMON_SET, kinds::CONTROLLER_REVISION, kinds::POD],
        ..Workload::default()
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
        let pause = Pause::random_steps(random, 200);
        workload.actions.push((change(newest), pause));
    }
    workload.invariant = invariant_while_exists(kinds::DAEMON_SET, SET, move |world, _| {
        within_rollout_bounds(&observe::pods_per_node(world, SET), bounds)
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
    let mut pause = || Pause::random_steps(random, 100);
    workload.actions = vec![
        (UserAction::PowerOff("n2"), Pause::seconds(30)),
        (UserAction::RemoveNode("n2"), Pause::seconds(100)),
        (UserAction::set_taints("n1", taint), Pause::seconds(10)),
        (change(2), pause()),
        (UserAction::Reconnect("n4"), pause()),
        (UserAction::set_taints("n1", Value::Null), pause()),
        (UserAction::Reconnect("n2"), pause()),
    ];
    workload.final_state = Box::new(|world| check_all_nodes_updated(world, 2));
    workload
}
