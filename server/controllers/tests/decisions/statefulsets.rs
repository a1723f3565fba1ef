//! Tests for StatefulSets whose PVCs or pods are deleted or orphaned, or whose ordinals do not start at zero.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::volumes::LOCAL_PATH;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Machines, World, is_ready};

fn world(seed: u64) -> World {
    let mut world = World::new(seed);
    world.validates = true;
    world.add_namespace("default");
    world.add_namespace("kube-node-lease");
    world.admission_plugins = true;
    for node in ["a", "b"] {
        world.add_node(node, "4", "8Gi");
    }
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local"},
        "provisioner": LOCAL_PATH, "volumeBindingMode": "WaitForFirstConsumer"});
    world.create(kinds::STORAGE_CLASS, class).unwrap();
    world
}

fn set(replicas: i32) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db", "namespace": "default"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": "db"}},
            "template": {"metadata": {"labels": {"app": "db"}},
                "spec": {"containers": [{"name": "main", "image": "db:1"}]}}}})
}

fn with_claims(mut set: Value) -> Value {
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {
        "storageClassName": "local", "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}}]);
    set
}

fn delete(world: &mut World, kind: &kinds::Kind, name: &str) {
    let key = ObjectKey::new("default", name);
    world.delete(kind, key, None, "Background").unwrap();
}

fn uid(world: &World, kind: &kinds::Kind, name: &str) -> String {
    let object = world.get(kind, "default", name).unwrap();
    meta::uid(object).to_owned()
}

fn ready(world: &World, name: &str) -> bool {
    world.get(kinds::POD, "default", name).is_some_and(is_ready)
}

/// Tests that a replacement pod is not created while its PVC is terminating. A pod created at that time would wait for
/// the PVC forever.
#[test]
fn replacement_pod_waits_for_terminating_pvc() {
    let claims = kinds::PERSISTENT_VOLUME_CLAIM;
    for seed in 0..20 {
        let mut world = world(seed);
        world
            .create(kinds::STATEFUL_SET, with_claims(set(1)))
            .unwrap();
        world.settle();
        assert!(ready(&world, "db-0"), "seed {seed}");
        let before = uid(&world, claims, "data-db-0");
        delete(&mut world, claims, "data-db-0");
        for _ in 0..seed {
            world.step();
        }
        delete(&mut world, kinds::POD, "db-0");
        world.settle();
        assert!(ready(&world, "db-0"), "seed {seed}");
        assert_ne!(uid(&world, claims, "data-db-0"), before, "seed {seed}");
        world.assert_fixpoint();
    }
}

#[test]
fn pvc_deleted_while_pod_is_pending_is_recreated() {
    let mut world = world(1);
    let cordon = |world: &mut World, value: Value| {
        for node in ["a", "b"] {
            world.edit(kinds::NODE, node, |it| {
                it["spec"]["unschedulable"] = value.clone();
            });
        }
        world.settle();
    };
    cordon(&mut world, json!(true));
    world
        .create(kinds::STATEFUL_SET, with_claims(set(1)))
        .unwrap();
    world.settle();
    assert!(!ready(&world, "db-0"));
    delete(&mut world, kinds::PERSISTENT_VOLUME_CLAIM, "data-db-0");
    world.settle();
    cordon(&mut world, json!(false));
    assert!(ready(&world, "db-0"));
    world.assert_fixpoint();
}

/// As in Kubernetes, the partition is the number of pods that keep the old template, regardless of the start ordinal.
#[test]
fn partition_is_relative_to_start_ordinal() {
    let mut world = world(2);
    let mut set = set(3);
    set["spec"]["ordinals"] = json!({"start": 5});
    world.create(kinds::STATEFUL_SET, set).unwrap();
    world.settle();
    world.edit(kinds::STATEFUL_SET, "db", |it| {
        it["spec"]["updateStrategy"]["rollingUpdate"] = json!({"partition": 1});
        it["spec"]["template"]["spec"]["containers"][0]["image"] = json!("db:2");
    });
    world.settle();
    let images = ["db-5", "db-6", "db-7"].map(|name| {
        let pod = world.get(kinds::POD, "default", name).unwrap();
        pod["spec"]["containers"][0]["image"].clone()
    });
    assert_eq!(images, ["db:1", "db:2", "db:2"]);
    world.assert_fixpoint();
}

/// Deleting a StatefulSet with `--cascade=orphan` and creating it again is the usual way to change its immutable fields.
#[test]
fn recreated_set_keeps_orphaned_pods_and_revisions() {
    let mut world = world(3);
    world.create(kinds::STATEFUL_SET, set(2)).unwrap();
    world.settle();
    let before = uid(&world, kinds::POD, "db-1");

    let key = ObjectKey::new("default", "db");
    world
        .delete(kinds::STATEFUL_SET, key, None, "Orphan")
        .unwrap();
    world.settle();
    world.create(kinds::STATEFUL_SET, set(2)).unwrap();
    world.settle();

    assert_eq!(uid(&world, kinds::POD, "db-1"), before);
    let revisions = world.all(kinds::CONTROLLER_REVISION);
    assert_eq!(revisions.len(), 1);
    let owner = &revisions[0]["metadata"]["ownerReferences"][0];
    assert_eq!(owner["uid"], uid(&world, kinds::STATEFUL_SET, "db"));
    world.assert_fixpoint();
}

#[test]
fn retention_policy_makes_the_set_the_controller_of_its_pvcs() {
    let mut world = world(4);
    let mut set = with_claims(set(1));
    set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
    world.create(kinds::STATEFUL_SET, set).unwrap();
    world.settle();

    let claim = world.get(kinds::PERSISTENT_VOLUME_CLAIM, "default", "data-db-0");
    let owner = &claim.unwrap()["metadata"]["ownerReferences"][0];
    assert_eq!(owner["controller"], true);
    assert_eq!(owner["blockOwnerDeletion"], true);
}

#[test]
fn terminating_pod_is_available_while_it_is_ready() {
    let mut world = world(5);
    world.machines = Some(Machines::default());
    world.create(kinds::STATEFUL_SET, set(1)).unwrap();
    world.run_for(1, |_| {});

    // The node cannot stop the pod.
    world.partition("a");
    world.partition("b");
    delete(&mut world, kinds::POD, "db-0");
    world.settle();

    let status = &world.get(kinds::STATEFUL_SET, "default", "db").unwrap()["status"];
    assert_eq!(status["readyReplicas"], 1);
    assert_eq!(status["availableReplicas"], 1);
}

#[test]
fn revision_with_another_encoding_starts_no_rollout() {
    let mut world = world(6);
    world.create(kinds::STATEFUL_SET, set(1)).unwrap();
    world.settle();
    let before = uid(&world, kinds::POD, "db-0");

    // The data of a revision is immutable, so bypass validation to store it as Kubernetes encodes it.
    world.validates = false;
    let mut revision = world.all(kinds::CONTROLLER_REVISION)[0].clone();
    revision["data"]["spec"]["template"]["metadata"]["creationTimestamp"] = Value::Null;
    world.update(kinds::CONTROLLER_REVISION, revision).unwrap();
    world.validates = true;
    world.edit(kinds::STATEFUL_SET, "db", |set| {
        set["spec"]["replicas"] = json!(2);
    });
    world.settle();

    assert_eq!(world.all(kinds::CONTROLLER_REVISION).len(), 1);
    assert_eq!(uid(&world, kinds::POD, "db-0"), before);
}
