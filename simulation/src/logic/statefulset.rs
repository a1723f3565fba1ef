//! StatefulSet workloads: ordered updates, partitioned rollouts, lost nodes, and deleted PersistentVolumeClaims.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::statefulset::{at_most_one, in_order, unchanged_below_partition};
use trireme_model::kinds;

use super::action::UserAction;
use super::drive::{FinalStateCheck, Pause, Workload, invariant, with_pauses};
use super::manifests::{claim_spec, local_path_class, pod_controller, pod_spec};
use super::observe;
use super::violation::{Violation, expect_state};

const SET: &str = "db";

fn image(number: u64) -> Value {
    json!({"template": {"spec": pod_spec(&format!("db:{number}"))}})
}

fn change(spec: Value) -> UserAction {
    UserAction::patch_spec(kinds::STATEFUL_SET, SET, spec)
}

/// Formats the expected final state: ready pods with these ordinals and image versions.
fn pods(images: impl Iterator<Item = (i64, u64)>) -> String {
    let pods = images.map(|(index, image)| format!("{SET}-{index} db:{image} ready"));
    pods.collect::<Vec<_>>().join(", ")
}

fn expect_pods(images: impl Iterator<Item = (i64, u64)>) -> FinalStateCheck {
    let expected = pods(images);
    Box::new(move |world| expect_state(observe::state(world, SET), &expected))
}

/// Returns a workload that starts with a StatefulSet with this spec.
fn workload(name: &'static str, mut spec: Value) -> Workload {
    spec["serviceName"] = json!(SET);
    let set = pod_controller(kinds::STATEFUL_SET, SET, pod_spec("db:1"), spec);
    Workload {
        name,
        controllers: &["statefulset-controller", "generic-garbage-collector"],
        nodes: 3,
        objects: vec![set],
        convergence_s: 30,
        invariant: invariant(|world| at_most_one(&observe::running(world, "db-"))),
        cleanup: vec![UserAction::Delete(kinds::STATEFUL_SET, SET)],
        cleaned_kinds: vec![
            kinds::STATEFUL_SET,
            kinds::CONTROLLER_REVISION,
            kinds::POD,
            kinds::PERSISTENT_VOLUME_CLAIM,
            kinds::PERSISTENT_VOLUME,
        ],
        ..Workload::default()
    }
}

/// Returns a test scenario in which a StatefulSet's template and replica count change faster than the controller
/// converges. Pods must still be created and deleted one at a time. The scenario scales down only after the controller
/// has converged, because the controller may delete a surplus pod while another pod is unavailable.
pub fn ordered_updates(random: &mut ChaCha8Rng) -> Workload {
    let mut replicas = random.random_range(2..=4);
    let mut workload = workload("ordered StatefulSet", json!({"replicas": replicas}));
    let mut newest = 1;
    for _ in 0..random.random_range(3..=5) {
        let mut pause = Pause::random_steps(random, 150);
        let action = if random.random_bool(0.6) {
            // The new image version is sometimes a version that was used earlier.
            newest = (newest + random.random_range(0..=1)) % 4 + 1;
            change(image(newest))
        } else {
            let before = std::mem::replace(&mut replicas, random.random_range(1..=4));
            if replicas < before {
                pause = Pause::seconds(10);
                if let Some((_, pause_before)) = workload.actions.last_mut() {
                    *pause_before = pause;
                }
            }
            change(json!({"replicas": replicas}))
        };
        workload.actions.push((action, pause));
    }

    workload.invariant = invariant(|world| {
        at_most_one(&observe::running(world, "db-"))?;
        // Check the pod ordering only while the StatefulSet exists. Once it is deleted, all of its pods are deleted at
        // once.
        match world.get(kinds::STATEFUL_SET, "default", SET) {
            Some(_) => in_order(0, &observe::members(world, SET)),
            None => Ok(()),
        }
    });
    workload.final_state = expect_pods((0..replicas).map(|index| (index, newest)));
    workload
}

/// Returns a test scenario for a StatefulSet rolling update with a `partition`. Only the pods at or above the partition
/// may be updated. The partition is counted from `spec.ordinals.start`, which the scenario also varies.
pub fn partitioned_rollout(random: &mut ChaCha8Rng) -> Workload {
    let replicas = 3;
    let start = 3 * random.random_range(0..=1);
    let first = json!({"replicas": replicas, "ordinals": {"start": start}});
    let mut workload = workload("partitioned StatefulSet", first);
    let partitions = [random.random_range(1..=2), random.random_range(0..=1)];
    for (number, partition) in partitions.into_iter().enumerate() {
        let mut spec = json!({"updateStrategy": {"rollingUpdate": {"partition": partition}}});
        if number == 0 {
            spec["template"] = image(2)["template"].take();
        }
        let pause = Pause::random_steps(random, 150);
        workload.actions.push((change(spec), pause));
    }

    let mut before = None;
    workload.invariant = invariant(move |world| {
        let now = observe::members(world, SET);
        let before = before.get_or_insert_with(|| now.clone());
        let Some(set) = world.get(kinds::STATEFUL_SET, "default", SET) else {
            return Ok(());
        };
        let partition = observe::number(set, "/spec/updateStrategy/rollingUpdate/partition");
        // No pod may be replaced before the StatefulSet's spec is first changed.
        let is_new = observe::number(set, "/metadata/generation") > 1;
        let unchanged_count = if is_new { partition } else { replicas };
        unchanged_below_partition(start + unchanged_count, before, &now)
    });

    let unchanged_count = partitions[1];
    let images = (0..replicas)
        .map(move |index| (start + index, if index < unchanged_count { 1 } else { 2 }));
    workload.final_state = expect_pods(images);
    workload
}

/// Returns a workload in which one node is partitioned and reconnected, and another node is powered off and taken out
/// of service. The controller must not replace a pod that may still be running on a lost node.
pub fn on_lost_nodes(random: &mut ChaCha8Rng) -> Workload {
    let policies = ["OrderedReady", "Parallel"];
    let policy = policies[random.random_range(0..policies.len())];
    let first = json!({"replicas": 3, "podManagementPolicy": policy});
    let mut workload = workload("StatefulSet on lost nodes", first);
    workload.controllers = &[
        "statefulset-controller",
        "node-lifecycle-controller",
        "taint-eviction-controller",
    ];
    workload.late_writes = true;

    let is_removed = random.random_bool(0.5);
    let taint = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
    // Choose how to decommission node `n2`: either delete its Node object, or taint it as out of service. Both are only
    // safe after the node has been powered off.
    let decommission = match is_removed {
        true => UserAction::RemoveNode("n2"),
        false => UserAction::set_taints("n2", taint),
    };
    let mut pause = || Pause::random_steps(random, 100);
    workload.actions = vec![
        (UserAction::Partition("n1"), Pause::seconds(30)),
        (change(image(2)), pause()),
        (UserAction::Reconnect("n1"), Pause::seconds(10)),
        (UserAction::PowerOff("n2"), Pause::seconds(30)),
        (decommission, Pause::seconds(100)),
        (change(image(3)), pause()),
        (UserAction::Reconnect("n2"), Pause::seconds(10)),
        (UserAction::set_taints("n2", Value::Null), pause()),
    ];
    workload.final_state = expect_pods((0..3).map(|index| (index, 3)));
    workload
}

/// Returns a workload that deletes PersistentVolumeClaims while they are in use, and scales the StatefulSet with the
/// claim retention policy `Delete`. In the end, each pod must have its claim.
pub fn with_claims(random: &mut ChaCha8Rng) -> Workload {
    let spec = json!({
        "replicas": 2,
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim_spec()}],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Delete"},
    });
    let mut workload = workload("StatefulSet with claims", spec);
    workload.controllers = &[
        "statefulset-controller",
        "persistentvolume-binder",
        "persistentvolume-protection",
    ];
    workload.late_writes = true;
    workload.objects.insert(0, local_path_class());

    let actions = [
        UserAction::Delete(kinds::PERSISTENT_VOLUME_CLAIM, "data-db-0"),
        UserAction::Delete(kinds::POD, "db-0"),
        change(json!({"replicas": 1})),
        change(json!({"replicas": 2})),
    ];
    workload.actions = with_pauses(actions, random, 120);
    workload.invariant = invariant(|world| {
        observe::mounted_claims_exist(world).map_err(Violation::reported)?;
        at_most_one(&observe::running(world, "db-")).map_err(Violation::reported)
    });

    let expected = pods((0..2).map(|index| (index, 1)));
    workload.final_state = Box::new(move |world| {
        let claims = world.all(kinds::PERSISTENT_VOLUME_CLAIM);
        let bound = claims
            .iter()
            .filter(|claim| claim["status"]["phase"] == "Bound");
        let found = format!(
            "{} with {} claims, {} of them bound, and {} volumes",
            observe::state(world, SET),
            claims.len(),
            bound.count(),
            world.all(kinds::PERSISTENT_VOLUME).len()
        );
        let expected = format!("{expected} with 2 claims, 2 of them bound, and 2 volumes");
        expect_state(found, &expected)
    });
    workload
}
