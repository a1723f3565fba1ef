//! Tests for Jobs whose pods are on lost nodes.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Machines, World, at};

/// Creates a Job with one pod that runs forever. Returns the cluster and the pod's node.
fn job(seed: u64, spec: Value) -> (World, String) {
    let mut world = World::new(seed);
    world.validates = true;
    world.machines = Some(Machines::default());
    world.add_namespace("default");
    for node in ["a", "b", "c"] {
        world.add_node(node, "4", "8Gi");
    }
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "sum", "namespace": "default"},
        "spec": {"template": {"spec": {"restartPolicy": "Never",
            "containers": [{"name": "main", "image": "sum:1"}]}}}});
    for (field, value) in spec.as_object().unwrap() {
        job["spec"][field] = value.clone();
    }
    world.create(kinds::JOB, job).unwrap();
    world.run_for(1, |_| {});
    let node = pod(&world)["spec"]["nodeName"].as_str().unwrap().to_owned();
    (world, node)
}

fn pod(world: &World) -> &Value {
    let pods = world.active_pods();
    let [pod] = pods.as_slice() else {
        panic!("{pods:?}");
    };
    pod
}

fn failed(world: &World) -> Value {
    let job = world.get(kinds::JOB, "default", "sum").unwrap();
    at(job, "/status/failed")
}

/// The node of a pod may be deleted before it reports that the pod terminated. With `podReplacementPolicy: Failed`, the
/// Job waits for a terminal phase, so the pod garbage collector must mark the pod `Failed`.
#[test]
fn pod_on_deleted_node_is_marked_failed() {
    let (mut world, node) = job(1, json!({"podReplacementPolicy": "Failed"}));
    let before = meta::uid(pod(&world)).to_owned();
    world.power_off(&node);
    let deletion = world.delete(kinds::NODE, ObjectKey::cluster(&*node), None, "Background");
    deletion.unwrap();
    world.run_for(90, |_| {});
    assert_ne!(meta::uid(pod(&world)), before);
    assert_eq!(failed(&world), 1);
}

/// A pod evicted from an unreachable node gets `DisruptionTarget`, so the pod failure policy can ignore it.
#[test]
fn pod_failure_policy_can_ignore_node_loss() {
    let ignores = json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]}});
    let (mut world, node) = job(2, ignores);
    world.partition(&node);
    world.run_for(30, |_| {});
    // The Job has not created a replacement pod yet, because the evicted pod may still be running on the unreachable
    // node.
    assert!(world.active_pods().is_empty());
    world.reconnect(&node);
    world.run_for(60, |_| {});
    assert_eq!(pod(&world)["status"]["phase"], "Running");
    assert_eq!(failed(&world), Value::Null);
}
