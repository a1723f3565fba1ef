//! Tests for pods with PVCs: volume-aware scheduling, provisioning, attachment and the messages of pending pods.

use serde_json::{Value, json};
use trireme_controllers::{Action, Change, ObjectKey, scheduler};
use trireme_model::kinds;
use trireme_model::volumes::{LOCAL_PATH, SELECTED_NODE};
use trireme_reference_model::cluster::{World, at};

fn class(name: &str, provisioner: &str, mode: &str) -> Value {
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": provisioner, "volumeBindingMode": mode, "reclaimPolicy": "Delete"})
}

fn claim(name: &str, class: &str, modes: &[&str]) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"accessModes": modes, "storageClassName": class,
            "resources": {"requests": {"storage": "1Gi"}}}})
}

fn disk(name: &str, class: &str, node: &str, size: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size},
            "local": {"path": format!("/{name}")}, "storageClassName": class,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}}}})
}

fn pod(name: &str, claims: &[&str], cpu: &str) -> Value {
    // Mount each PVC twice, which must behave like mounting it once.
    let volumes: Vec<Value> = ["a", "b"]
        .iter()
        .flat_map(|time| {
            claims
                .iter()
                .map(move |claim| (format!("{time}-{claim}"), claim))
        })
        .map(|(name, claim)| json!({"name": name, "persistentVolumeClaim": {"claimName": claim}}))
        .collect();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"},
        "spec": {"volumes": volumes, "containers": [{"name": "main", "image": "i:1",
            "resources": {"requests": {"cpu": cpu}}}]}})
}

fn world(seed: u64, nodes: &[&str]) -> World {
    let mut world = World::new(seed);
    world.add_namespace("default");
    for node in nodes {
        world.add_node(node, "4", "8Gi");
    }
    for class in [
        class("local-path", LOCAL_PATH, "WaitForFirstConsumer"),
        class(
            "disks",
            "kubernetes.io/no-provisioner",
            "WaitForFirstConsumer",
        ),
        class("at-once", "example.com/disks", "Immediate"),
    ] {
        world.create(kinds::STORAGE_CLASS, class).unwrap();
    }
    world
}

/// A pod that is not scheduled.
#[derive(Debug, PartialEq)]
struct Pending {
    /// The message of the pod's `PodScheduled` condition.
    message: String,
}

/// Returns the pod's node, or its condition message if it is not scheduled.
fn node_or_message(world: &World, name: &str) -> Result<String, Pending> {
    let pod = world.get(kinds::POD, "default", name).unwrap();
    if let Some(node) = at(pod, "/spec/nodeName").as_str() {
        return Ok(node.to_owned());
    }
    let message = at(pod, "/status/conditions/0/message");
    Err(Pending {
        message: message.as_str().unwrap_or_default().to_owned(),
    })
}

fn unschedulable(nodes: usize, reason: &str) -> Result<String, Pending> {
    let message = format!(
        "0/{nodes} nodes are available: {reason}. preemption: 0/{nodes} nodes are available: \
         {nodes} Preemption is not helpful for scheduling."
    );
    Err(Pending { message })
}

/// Despite recreated pods, leader failures and watch lag, each PVC gets exactly one PV and its pods run on that PV's
/// node.
#[test]
fn recreated_pods_return_to_their_volumes() {
    for seed in 0..40 {
        let mut world = world(seed, &["a", "b", "c"]);
        let modes = ["ReadWriteOnce"];
        for claims in [["one", "two"], ["three", "four"]] {
            for name in claims {
                let claim = claim(name, "local-path", &modes);
                world.create(kinds::PERSISTENT_VOLUME_CLAIM, claim).unwrap();
            }
            world
                .create(kinds::POD, pod(claims[0], &claims, "1"))
                .unwrap();
        }

        for _ in 0..seed % 7 {
            world.step();
        }
        world.crash();
        world.settle();

        let first = [
            node_or_message(&world, "one").unwrap(),
            node_or_message(&world, "three").unwrap(),
        ];
        assert_eq!(world.all(kinds::PERSISTENT_VOLUME).len(), 4, "seed {seed}");
        for volume in world.all(kinds::PERSISTENT_VOLUME) {
            assert_eq!(at(volume, "/status/phase"), "Bound", "seed {seed}");
        }

        for name in ["one", "three"] {
            let key = ObjectKey::new("default", name);
            world
                .delete(kinds::POD, key, Some(0), "Background")
                .unwrap();
        }

        world.settle();
        world
            .create(kinds::POD, pod("three", &["four", "three"], "1"))
            .unwrap();
        world
            .create(kinds::POD, pod("one", &["two", "one"], "1"))
            .unwrap();
        world.settle();

        let again = [
            node_or_message(&world, "one").unwrap(),
            node_or_message(&world, "three").unwrap(),
        ];
        assert_eq!(first, again, "seed {seed}");
        world.assert_fixpoint();
    }
}

#[test]
fn released_volume_is_deleted_after_node_removes_directory() {
    for seed in 0..20 {
        let mut world = world(seed, &["a", "b"]);
        let claim = claim("data", "local-path", &["ReadWriteOnce"]);
        world.create(kinds::PERSISTENT_VOLUME_CLAIM, claim).unwrap();
        world.create(kinds::POD, pod("db", &["data"], "1")).unwrap();
        world.settle();

        let node = node_or_message(&world, "db").unwrap();
        // Make the node that stores the local-path volume temporarily unreachable, and then delete the PVC.
        world.alive.remove(&node);
        let key = ObjectKey::new("default", "data");
        let deletion = world.delete(
            kinds::PERSISTENT_VOLUME_CLAIM,
            key.clone(),
            None,
            "Background",
        );
        deletion.unwrap();
        world.crash();
        world.settle();
        assert!(
            world
                .get(kinds::PERSISTENT_VOLUME_CLAIM, "default", "data")
                .is_some()
        );

        let db = ObjectKey::new("default", "db");
        world.delete(kinds::POD, db, Some(0), "Background").unwrap();
        world.settle();
        assert!(
            world
                .get(kinds::PERSISTENT_VOLUME_CLAIM, "default", "data")
                .is_none()
        );

        let volumes = world.all(kinds::PERSISTENT_VOLUME);
        let [volume] = volumes.as_slice() else {
            panic!("{volumes:?}")
        };
        assert_eq!(at(volume, "/metadata/finalizers"), json!([LOCAL_PATH]));
        world.alive.insert(node.clone());
        world.settle();
        assert_eq!(world.all(kinds::PERSISTENT_VOLUME), Vec::<&Value>::new());
        world.assert_fixpoint();
    }
}

#[test]
fn pod_condition_reports_pvc_problems() {
    let mut world = world(1, &["a", "b"]);
    world.create(kinds::POD, pod("p", &["data"], "1")).unwrap();
    world.settle();
    let missing = "persistentvolumeclaim \"data\" not found";
    assert_eq!(node_or_message(&world, "p"), unschedulable(2, missing));

    let unbound = claim("data", "at-once", &["ReadWriteOnce"]);
    world
        .create(kinds::PERSISTENT_VOLUME_CLAIM, unbound)
        .unwrap();
    world.settle();
    let immediate = "pod has unbound immediate PersistentVolumeClaims";
    assert_eq!(node_or_message(&world, "p"), unschedulable(2, immediate));

    // Neither of these two PVCs can get a volume. `shared` requests `ReadWriteMany`, which local-path volumes do not
    // support. `by-hand` uses the StorageClass `disks`, which has no provisioner.
    let shared = claim("shared", "local-path", &["ReadWriteMany"]);
    let manual = claim("by-hand", "disks", &["ReadWriteOnce"]);
    for (name, claim) in [("shared", shared), ("by-hand", manual)] {
        world.create(kinds::PERSISTENT_VOLUME_CLAIM, claim).unwrap();
        world.create(kinds::POD, pod(name, &[name], "1")).unwrap();
        world.settle();
        let no_volume = "2 node(s) didn't find available persistent volumes to bind";
        assert_eq!(node_or_message(&world, name), unschedulable(2, no_volume));
    }
    assert!(world.has_event(
        "ProvisioningFailed",
        "failed to provision volume with StorageClass \"local-path\": local-path volumes support only \
         ReadWriteOnce and ReadWriteOncePod"
    ));

    // Create a matching PV on each node. The pod's PVC must be bound to the smallest matching PV on whichever node the
    // pod is scheduled to.
    for (name, node, size) in [("large", "a", "9Gi"), ("small", "b", "1Gi")] {
        let disk = disk(name, "disks", node, size);
        world.create(kinds::PERSISTENT_VOLUME, disk).unwrap();
    }
    world.settle();
    let node = node_or_message(&world, "by-hand").unwrap();
    let claim = world.get(kinds::PERSISTENT_VOLUME_CLAIM, "default", "by-hand");
    let volume = at(claim.unwrap(), "/spec/volumeName");
    assert_eq!(volume, if node == "a" { "large" } else { "small" });
    world.assert_fixpoint();
}

#[test]
fn inaccessible_volume_keeps_pod_pending() {
    let mut world = world(3, &["a", "b"]);
    let data = claim("data", "local-path", &["ReadWriteOnce"]);
    world.create(kinds::PERSISTENT_VOLUME_CLAIM, data).unwrap();
    world.create(kinds::POD, pod("p", &["data"], "1")).unwrap();
    world.settle();
    let node = node_or_message(&world, "p").unwrap();
    let key = ObjectKey::new("default", "p");
    world
        .delete(kinds::POD, key, Some(0), "Background")
        .unwrap();
    world.edit(kinds::NODE, &node, |node| {
        node["spec"]["unschedulable"] = true.into();
    });
    world.create(kinds::POD, pod("p", &["data"], "1")).unwrap();
    world.settle();
    let reasons =
        "1 node(s) didn't match PersistentVolume's node affinity, 1 node(s) were unschedulable";
    assert_eq!(node_or_message(&world, "p"), unschedulable(2, reasons));
}

#[test]
fn read_write_once_pod_admits_one_pod() {
    let mut world = world(5, &["a"]);
    let own = claim("own", "local-path", &["ReadWriteOncePod"]);
    world.create(kinds::PERSISTENT_VOLUME_CLAIM, own).unwrap();
    for name in ["p", "q"] {
        world.create(kinds::POD, pod(name, &["own"], "1")).unwrap();
    }
    world.settle();
    let waiting: Vec<String> = ["p", "q"]
        .iter()
        .filter_map(|name| node_or_message(&world, name).err())
        .map(|pending| pending.message)
        .collect();
    assert_eq!(
        waiting,
        [
            "0/1 nodes are available: 1 node has pod using PersistentVolumeClaim with the same name and \
          ReadWriteOncePod access mode. preemption: 0/1 nodes are available: \
          1 No preemption victims found for incoming pod."
        ]
    );
}

#[test]
fn classless_pvc_gets_default_class_once_one_exists() {
    let mut world = world(7, &["a"]);
    let mut plain = claim("plain", "", &["ReadWriteOnce"]);
    plain["spec"]
        .as_object_mut()
        .unwrap()
        .remove("storageClassName");
    world.create(kinds::PERSISTENT_VOLUME_CLAIM, plain).unwrap();
    world.settle();
    assert!(world.has_event(
        "FailedBinding",
        "no persistent volumes available for this claim and no storage class is set"
    ));
    world.edit(kinds::STORAGE_CLASS, "local-path", |class| {
        let mark = "storageclass.kubernetes.io/is-default-class";
        class["metadata"]["annotations"] = json!({mark: "true"});
    });
    world.settle();
    let claim = world.get(kinds::PERSISTENT_VOLUME_CLAIM, "default", "plain");
    assert_eq!(at(claim.unwrap(), "/spec/storageClassName"), "local-path");
    assert!(world.has_event(
        "WaitForFirstConsumer",
        "waiting for first consumer to be created before binding"
    ));
}

/// Asserts that the test's only volume is attached to at most one node, and to the node of any running pod.
fn assert_safely_attached(world: &World) {
    let attachments = world.all(kinds::VOLUME_ATTACHMENT).into_iter();
    let attached: Vec<Value> = attachments
        .filter(|it| it["status"]["attached"] == true)
        .map(|it| at(it, "/spec/nodeName"))
        .collect();
    assert!(attached.len() <= 1, "attached to {attached:?}");
    for pod in world.all(kinds::POD) {
        if at(pod, "/status/podIP").is_string() {
            let node = at(pod, "/spec/nodeName");
            assert_eq!(
                attached,
                [node],
                "the volume must be attached to the running pod's node"
            );
        }
    }
}

/// Tests that a CSI volume follows its pods from node to node and is never detached while in use. The CSI driver, the
/// nodes and the controllers act in random order, with leader failures in between.
#[test]
fn volume_follows_pods_and_is_never_detached_in_use() {
    for seed in 0..40 {
        let mut world = world(seed, &["a", "b", "c"]);
        let mut volume = disk("disk", "", "a", "1Gi");
        volume["spec"]["nodeAffinity"] = Value::Null;
        volume["spec"]["local"] = Value::Null;
        volume["spec"]["csi"] = json!({"driver": "disks.example.com", "volumeHandle": "h"});
        world.create(kinds::PERSISTENT_VOLUME, volume).unwrap();

        let mut data = claim("data", "", &["ReadWriteOnce"]);
        data["spec"]["volumeName"] = "disk".into();
        world.create(kinds::PERSISTENT_VOLUME_CLAIM, data).unwrap();
        for (round, node) in ["a", "b", "c", "a"].into_iter().enumerate() {
            // Create a pod on the next node while the previous pod still uses the volume on another node.
            let mut next = pod(&format!("p{round}"), &["data"], "1");
            next["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
            world.create(kinds::POD, next).unwrap();
            for _ in 0..(seed + round as u64) % 11 {
                world.step();
                assert_safely_attached(&world);
            }
            if round % 2 == 1 {
                world.crash();
            }
            if round > 0 {
                let last = ObjectKey::new("default", format!("p{}", round - 1));
                world.delete(kinds::POD, last, None, "Background").unwrap();
            }
            world.settle_with(assert_safely_attached);
            let running = world.get(kinds::POD, "default", &format!("p{round}"));
            let running = running.expect("the pod must exist");
            assert!(at(running, "/status/podIP").is_string(), "seed {seed}");
            assert_eq!(at(running, "/spec/nodeName"), node, "seed {seed}");
        }
        world.assert_fixpoint();
    }
}

#[test]
fn scheduling_respects_storage_capacity_and_volume_limits() {
    let mut world = world(3, &["a", "b"]);
    let csi_class = class("made", "disks.example.com", "WaitForFirstConsumer");
    world.create(kinds::STORAGE_CLASS, csi_class).unwrap();
    let driver = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver",
        "metadata": {"name": "disks.example.com"}, "spec": {"storageCapacity": true}});
    world.create(kinds::CSI_DRIVER, driver).unwrap();
    let fresh = claim("fresh", "made", &["ReadWriteOnce"]);
    world.create(kinds::PERSISTENT_VOLUME_CLAIM, fresh).unwrap();
    world
        .create(kinds::POD, pod("fresh", &["fresh"], "1"))
        .unwrap();
    world.settle();
    let short = "2 node(s) did not have enough free storage";
    assert_eq!(node_or_message(&world, "fresh"), unschedulable(2, short));
    for (name, node, size) in [("small", "a", "1Mi"), ("large", "b", "9Gi")] {
        let capacity = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity",
            "metadata": {"name": name, "namespace": "default"}, "storageClassName": "made",
            "capacity": size, "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}}});
        world.create(kinds::CSI_STORAGE_CAPACITY, capacity).unwrap();
    }
    world.settle();
    let waiting = world.get(kinds::PERSISTENT_VOLUME_CLAIM, "default", "fresh");
    let selected = waiting.map(|it| it["metadata"]["annotations"][SELECTED_NODE].clone());
    assert_eq!(selected, Some(json!("b")));

    // Inline ephemeral CSI volumes also count towards the driver's per-node volume limit in the CSINode.
    for node in ["a", "b"] {
        let drivers =
            json!([{"name": "tmp.example.com", "nodeID": node, "allocatable": {"count": 1}}]);
        let node = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
            "metadata": {"name": node}, "spec": {"drivers": drivers}});
        world.create(kinds::CSI_NODE, node).unwrap();
    }
    for name in ["one", "two", "three"] {
        let mut own = pod(name, &[], "1");
        own["spec"]["volumes"] = json!([{"name": "tmp", "csi": {"driver": "tmp.example.com"}}]);
        world.create(kinds::POD, own).unwrap();
        world.settle();
    }
    let nodes = ["one", "two"].map(|name| node_or_message(&world, name).unwrap());
    assert_ne!(nodes[0], nodes[1]);
    let message = node_or_message(&world, "three").unwrap_err().message;
    assert!(
        message.starts_with("0/2 nodes are available: 2 node(s) exceed max volume count."),
        "{message}"
    );
}

#[test]
fn pending_gang_does_not_count_towards_volume_limits() {
    let mut world = world(3, &["a"]);
    let drivers = json!([{"name": "tmp.example.com", "nodeID": "a", "allocatable": {"count": 1}}]);
    world
        .create(
            kinds::CSI_NODE,
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": "a"},
        "spec": {"drivers": drivers}}),
        )
        .unwrap();
    let group = json!({"apiVersion": "scheduling.k8s.io/v1alpha2", "kind": "PodGroup",
        "metadata": {"name": "g", "namespace": "default"}, "spec": {"schedulingPolicy": {"gang": {"minCount": 2}}}});
    world.create(kinds::POD_GROUP, group).unwrap();
    for name in ["first", "second", "single"] {
        let mut own = pod(name, &[], "100m");
        own["spec"]["volumes"] = json!([{"name": "tmp", "csi": {"driver": "tmp.example.com"}}]);
        if name != "single" {
            own["spec"]["schedulingGroup"] = json!({"podGroupName": "g"});
        }
        world.create(kinds::POD, own).unwrap();
        world.settle();
    }
    assert_eq!(node_or_message(&world, "single").unwrap(), "a");
}

#[test]
fn higher_priority_pod_preempts_the_user_of_its_read_write_once_pod_claim() {
    let mut world = world(5, &["a"]);
    world
        .create(
            kinds::PERSISTENT_VOLUME_CLAIM,
            claim("own", "local-path", &["ReadWriteOncePod"]),
        )
        .unwrap();
    world
        .create(kinds::POD, pod("low", &["own"], "10m"))
        .unwrap();
    world
        .create(kinds::POD, pod("bystander", &[], "10m"))
        .unwrap();
    world.settle();
    let mut high = pod("high", &["own"], "10m");
    high["spec"]["priority"] = 1000.into();
    world.create(kinds::POD, high).unwrap();
    world.settle();
    for name in ["high", "bystander"] {
        assert_eq!(node_or_message(&world, name), Ok("a".to_owned()));
    }
}

#[test]
fn nomination_follows_provisioning() {
    let mut world = world(1, &["a"]);
    let class = class("slow", "example.com/disks", "WaitForFirstConsumer");
    world.create(kinds::STORAGE_CLASS, class).unwrap();
    let claim = claim("data", "slow", &["ReadWriteOnce"]);
    world.create(kinds::PERSISTENT_VOLUME_CLAIM, claim).unwrap();
    world
        .create(kinds::POD, pod("waits", &["data"], "1"))
        .unwrap();
    world.create(kinds::POD, pod("binds", &[], "1")).unwrap();
    world.settle();

    let nominated = |name: &str| {
        let pod = world.get(kinds::POD, "default", name).unwrap();
        at(pod, "/status/nominatedNodeName")
    };
    assert_eq!(nominated("waits"), "a");
    assert_eq!(nominated("binds"), Value::Null);
    assert!(scheduler::plan(&world.view, 1).intents.is_empty());

    // A provisioner that fails on the selected node removes the annotation.
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let mut claim = world.get(kind, "default", "data").unwrap().clone();
    claim["metadata"]["annotations"] = json!({});
    world.view.update(kind, Change::Upsert(claim)).unwrap();
    let intents = scheduler::plan(&world.view, 1).intents;
    assert_eq!(intents.len(), 1);
    let Action::UpdateStatus { object, .. } = &intents[0].action else {
        panic!("expected a status update: {intents:?}");
    };
    assert_eq!(object["status"]["nominatedNodeName"], Value::Null);
}
