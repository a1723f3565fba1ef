//! StatefulSet workloads: ordered updates, partitioned rollouts, lost nodes, and deleted PersistentVolumeClaims.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::statefulset::{at_most_one, in_order, unchanged_below_partition};
use trireme_check::storage::mounted_claims_exist;
use trireme_model::kinds;

use super::action::{CORES, UserAction};
use super::drive::{Pause, Workload, invariant};
use super::observe;
use super::violation::{Violation, expect_state};

const SET: &str = "db";

fn set(replicas: i64, extra_spec: Value) -> Value {
    let mut set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet",
        "metadata": {"name": SET, "namespace": "default"},
        "spec": {
            "serviceName": SET, "replicas": replicas, "selector": {"matchLabels": {"app": SET}},
            "template": {
                "metadata": {"labels": {"app": SET}},
                "spec": {"containers": [{"name": "main", "image": "db:1"}]},
            },
        },
    });
    for (field, value) in extra_spec.as_object().into_iter().flatten() {
        set["spec"][field] = value.clone();
    }
    set
}

fn image(number: u64) -> Value {
    let image = format!("db:{number}");
    json!({"template": {"spec": {"containers": [{"name": "main", "image": image}]}}})
}

fn change(spec: Value) -> UserAction {
    UserAction::Patch(kinds::STATEFUL_SET, SET, json!({"spec": spec}))
}

/// Formats the expected final state: ready pods with these ordinals and image versions.
fn pods(images: impl Iterator<Item = (i64, u64)>) -> String {
    let pods = images.map(|(index, image)| format!("{SET}-{index} db:{image} ready"));
    pods.collect::<Vec<_>>().join(", ")
}

fn workload(name: &'static str, set: Value) -> Workload {
    Workload {
        name,
        controllers: &["statefulset-controller", "generic-garbage-collector"],
        nodes: 3,
        cores: CORES,
        tasks: Vec::new(),
        objects: vec![set],
        actions: Vec::new(),
        convergence_s: 30,
        late_writes: false,
        invariant: invariant(|world| {
            at_most_one(&observe::running(world, "db-")).map_err(Violation::reported)
        }),
        final_state: Box::new(|_| Ok(String::new())),
        cleanup: vec![UserAction::Delete(kinds::STATEFUL_SET, SET)],
        cleaned_kinds: vec![
            kinds::STATEFUL_SET,
            kinds::CONTROLLER_REVISION,
            kinds::POD,
            kinds::PERSISTENT_VOLUME_CLAIM,
            kinds::PERSISTENT_VOLUME,
        ],
    }
}

/// Returns a test scenario in which a StatefulSet's template and replica count change faster than the controller
/// converges. Pods must still be created and deleted one at a time. The scenario scales down only after the controller
/// has converged, because the controller may delete a surplus pod while another pod is unavailable.
pub fn ordered_updates(random: &mut ChaCha8Rng) -> Workload {
    let mut replicas = random.random_range(2..=4);
    let mut workload = workload("ordered StatefulSet", set(replicas, json!({})));
    let mut newest = 1;
    for _ in 0..random.random_range(3..=5) {
        let mut pause = Pause::steps(random.random_range(0..=150));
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
        let mut found = at_most_one(&observe::running(world, "db-"));
        // Check the pod ordering only while the StatefulSet exists. Once it is deleted, all of its pods are deleted at
        // once.
        if world.get(kinds::STATEFUL_SET, "default", SET).is_some() {
            found = found.and_then(|()| in_order(0, &observe::members(world, SET)));
        }
        found.map_err(Violation::reported)
    });

    let expected = pods((0..replicas).map(|index| (index, newest)));
    workload.final_state =
        Box::new(move |world| expect_state(observe::state(world, SET), &expected));
    workload
}

/// Returns a test scenario for a StatefulSet rolling update with a `partition`. Only the pods at or above the partition
/// may be updated. The partition is counted from `spec.ordinals.start`, which the scenario also varies.
pub fn partitioned_rollout(random: &mut ChaCha8Rng) -> Workload {
    let replicas = 3;
    let start = 3 * random.random_range(0..=1);
    let first = set(replicas, json!({"ordinals": {"start": start}}));
    let mut workload = workload("partitioned StatefulSet", first);
    let partitions = [random.random_range(1..=2), random.random_range(0..=1)];
    for (number, partition) in partitions.into_iter().enumerate() {
        let mut spec = json!({"updateStrategy": {"rollingUpdate": {"partition": partition}}});
        if number == 0 {
            spec["template"] = image(2)["template"].take();
        }
        let steps = random.random_range(0..=150);
        workload.actions.push((change(spec), Pause::steps(steps)));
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
            .map_err(Violation::reported)
    });

    let unchanged_count = partitions[1];
    let images = (0..replicas)
        .map(move |index| (start + index, if index < unchanged_count { 1 } else { 2 }));
    let expected = pods(images);
    workload.final_state =
        Box::new(move |world| expect_state(observe::state(world, SET), &expected));
    workload
}

/// Returns a workload in which one node is partitioned and reconnected, and another node is powered off and taken out
/// of service. The controller must not replace a pod that may still be running on a lost node.
pub fn on_lost_nodes(random: &mut ChaCha8Rng) -> Workload {
    let policies = ["OrderedReady", "Parallel"];
    let policy = policies[random.random_range(0..policies.len())];
    let first = set(3, json!({"podManagementPolicy": policy}));
    let mut workload = workload("StatefulSet on lost nodes", first);
    workload.controllers = &[
        "statefulset-controller",
        "node-lifecycle-controller",
        "taint-eviction-controller",
    ];
    workload.late_writes = true;

    let steps = |random: &mut ChaCha8Rng| Pause::steps(random.random_range(0..=100));
    let is_removed = random.random_bool(0.5);
    let taint = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
    // Choose how to decommission node `n2`: either delete its Node object, or taint it as out of service. Both are only
    // safe after the node has been powered off.
    let decommission = match is_removed {
        true => UserAction::RemoveNode("n2"),
        false => UserAction::Patch(kinds::NODE, "n2", json!({"spec": {"taints": taint}})),
    };
    workload.actions = vec![
        (UserAction::Partition("n1"), Pause::seconds(30)),
        (change(image(2)), steps(random)),
        (UserAction::Reconnect("n1"), Pause::seconds(10)),
        (UserAction::PowerOff("n2"), Pause::seconds(30)),
        (decommission, Pause::seconds(100)),
        (change(image(3)), steps(random)),
        (UserAction::Reconnect("n2"), Pause::seconds(10)),
        (
            UserAction::Patch(kinds::NODE, "n2", json!({"spec": {"taints": null}})),
            steps(random),
        ),
    ];

    let expected = pods((0..3).map(|index| (index, 3)));
    workload.final_state =
        Box::new(move |world| expect_state(observe::state(world, SET), &expected));
    workload
}

/// Returns a workload that deletes PersistentVolumeClaims while they are in use, and scales the StatefulSet with the
/// claim retention policy `Delete`. In the end, each pod must have its claim.
pub fn with_claims(random: &mut ChaCha8Rng) -> Workload {
    let templates = json!([{
        "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    }]);
    let policy = json!({"whenScaled": "Delete", "whenDeleted": "Delete"});
    let storage =
        json!({"volumeClaimTemplates": templates, "persistentVolumeClaimRetentionPolicy": policy});
    let mut workload = workload("StatefulSet with claims", set(2, storage));
    workload.controllers = &[
        "statefulset-controller",
        "persistentvolume-binder",
        "persistentvolume-protection",
    ];
    workload.late_writes = true;
    workload.objects.insert(
        0,
        json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
            "metadata": {
                "name": "local-path",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": trireme_model::volumes::LOCAL_PATH,
            "volumeBindingMode": "WaitForFirstConsumer",
        }),
    );

    let steps = |random: &mut ChaCha8Rng| Pause::steps(random.random_range(0..=120));
    workload.actions = vec![
        (
            UserAction::Delete(kinds::PERSISTENT_VOLUME_CLAIM, "data-db-0"),
            steps(random),
        ),
        (UserAction::Delete(kinds::POD, "db-0"), steps(random)),
        (change(json!({"replicas": 1})), steps(random)),
        (change(json!({"replicas": 2})), steps(random)),
    ];
    workload.invariant = invariant(|world| {
        let claims = observe::uids(world, kinds::PERSISTENT_VOLUME_CLAIM);
        let claims = claims.into_values().collect();
        let mounted = world.running().flat_map(|pod| {
            let claims = pod.claims.keys();
            claims.map(move |claim| (claim.as_str(), pod.pod.name.as_str()))
        });
        let found = mounted_claims_exist(mounted, &claims).map_err(Violation::reported);
        let once = at_most_one(&observe::running(world, "db-")).map_err(Violation::reported);
        found.and(once)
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
