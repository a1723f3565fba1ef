//! Tests for Jobs whose pods are on lost nodes, cannot be scheduled, or are stopped because the Job finishes.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Machines, World, at};

/// Returns a cluster with a Job whose pods run forever.
fn world_with_job(seed: u64, spec: Value) -> World {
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
    world
}

/// Creates a Job with one pod that runs forever. Returns the cluster and the pod's node.
fn job(seed: u64, spec: Value) -> (World, String) {
    let world = world_with_job(seed, spec);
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

/// Creates an Indexed Job with three running pods, and ends the pod with index 0 in `phase`. Returns the final status.
fn status_after_first_index_ends(mut spec: Value, phase: &str) -> Value {
    spec["completionMode"] = json!("Indexed");
    spec["completions"] = json!(3);
    spec["parallelism"] = json!(3);
    let mut world = world_with_job(3, spec);
    let pods = world.active_pods();
    let first = pods
        .iter()
        .find(|pod| meta::name(pod).starts_with("sum-0-"));
    let mut first = Value::clone(first.unwrap());
    first["status"]["phase"] = json!(phase);
    world.update_status(kinds::POD, first).unwrap();
    world.run_for(60, |_| {});
    world.get(kinds::JOB, "default", "sum").unwrap()["status"].clone()
}

#[test]
fn pods_stopped_by_the_success_policy_are_not_failures() {
    let spec =
        json!({"backoffLimitPerIndex": 0, "successPolicy": {"rules": [{"succeededIndexes": "0"}]}});
    let status = status_after_first_index_ends(spec, "Succeeded");
    assert_eq!(status["conditions"][1]["type"], "Complete");
    assert_eq!(status["failed"], Value::Null);
    assert_eq!(status["failedIndexes"], "");
}

#[test]
fn pods_stopped_by_a_failing_job_do_not_fail_their_indexes() {
    let spec = json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 0});
    let status = status_after_first_index_ends(spec, "Failed");
    assert_eq!(status["conditions"][1]["type"], "Failed");
    assert_eq!(status["failed"], 3);
    assert_eq!(status["failedIndexes"], "0");
}

#[test]
fn disruption_condition_has_the_generation_of_the_pod() {
    let (mut world, node) = job(4, json!({}));
    let name = meta::name(pod(&world)).to_owned();
    world.partition(&node);
    world.run_for(30, |_| {});

    let evicted = world.get(kinds::POD, "default", &name).unwrap();
    let conditions = evicted["status"]["conditions"].as_array().unwrap();
    let disruption = conditions
        .iter()
        .find(|condition| condition["type"] == "DisruptionTarget");
    assert_eq!(disruption.unwrap()["observedGeneration"], 1);
}

#[test]
fn unschedulable_condition_has_the_generation_of_the_pod() {
    let template = json!({"spec": {"restartPolicy": "Never", "nodeSelector": {"disk": "none"},
        "containers": [{"name": "main", "image": "sum:1"}]}});
    let world = world_with_job(5, json!({"template": template}));
    let condition = &world.all(kinds::POD)[0]["status"]["conditions"][0];
    assert_eq!(condition["reason"], "Unschedulable");
    assert_eq!(condition["observedGeneration"], 1);
}

#[test]
fn job_of_another_manager_gets_no_pods_or_status() {
    for (manager, is_managed) in [
        ("example.com/queue", false),
        ("kubernetes.io/job-controller", true),
    ] {
        let world = world_with_job(1, json!({"managedBy": manager}));
        let job = world.get(kinds::JOB, "default", "sum").unwrap();
        assert_eq!(world.all(kinds::POD).len(), usize::from(is_managed));
        assert_eq!(job["status"]["startTime"].is_string(), is_managed);
    }
}
