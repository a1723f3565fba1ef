//! Tests for node loss and recovery, evictions, pod CIDR allocation and pod garbage collection.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::kinds;

use trireme_reference_model::cluster::{World, at};

fn cluster(seed: u64, nodes: &[&str]) -> World {
    let mut world = World::new(seed);
    world.add_namespace("default");
    for node in nodes {
        world.add_node(node, "16", "16Gi");
    }
    world.heartbeat();
    world.add_deployment("web", 4, json!(null));
    world.settle();
    assert_eq!(world.ready_pods(), 4);
    world
}

fn taints(world: &World, node: &str) -> Vec<String> {
    let node = world.get(kinds::NODE, "", node).unwrap();
    let taints = at(node, "/spec/taints")
        .as_array()
        .cloned()
        .unwrap_or_default();
    let text = |taint: &Value, field: &str| taint[field].as_str().unwrap().to_owned();
    taints
        .iter()
        .map(|it| format!("{}:{}", text(it, "key"), text(it, "effect")))
        .collect()
}

fn ready_status(world: &World, node: &str) -> Value {
    at(
        world.get(kinds::NODE, "", node).unwrap(),
        "/status/conditions/0/status",
    )
}

fn pods_on(world: &World, node: &str) -> usize {
    world
        .active_pods()
        .iter()
        .filter(|pod| pod["spec"]["nodeName"] == node)
        .count()
}

#[test]
fn unreachable_node_is_tainted_and_its_pods_replaced() {
    let mut world = cluster(1, &["n1", "n2", "n3"]);
    assert!(pods_on(&world, "n2") > 0);
    world.alive.remove("n2");
    world.advance(SignedDuration::from_secs(9));
    assert_eq!(ready_status(&world, "n2"), "True");
    assert!(taints(&world, "n2").is_empty());
    world.advance(SignedDuration::from_secs(2));
    assert_eq!(ready_status(&world, "n2"), "Unknown");
    assert_eq!(
        taints(&world, "n2"),
        [
            "node.kubernetes.io/unreachable:NoSchedule",
            "node.kubernetes.io/unreachable:NoExecute"
        ]
    );
    assert!(world.has_event("NodeNotReady", "Node n2 status is now: NodeNotReady"));
    assert!(
        world
            .events
            .iter()
            .any(|(reason, _)| reason == "TaintManagerEviction")
    );
    assert_eq!(pods_on(&world, "n2"), 0);
    assert_eq!(world.ready_pods(), 4);
    world.assert_fixpoint();

    // When the node recovers, its taints are removed and its evicted pods finish terminating.
    world.alive.insert("n2".to_owned());
    world.advance(SignedDuration::from_secs(2));
    assert_eq!(ready_status(&world, "n2"), "True");
    assert!(taints(&world, "n2").is_empty());
    assert_eq!(world.all(kinds::POD).len(), 4);
    world.assert_fixpoint();
}

#[test]
fn full_disruption_evicts_nothing() {
    let mut world = cluster(2, &["n1", "n2", "n3"]);
    world.alive.clear();
    world.advance(SignedDuration::from_secs(60));
    assert_eq!(world.all(kinds::POD).len(), 4);
    assert_eq!(world.active_pods().len(), 4);
    assert_eq!(
        world.ready_pods(),
        4,
        "pods must stay ready during a full disruption"
    );
    for node in ["n1", "n2", "n3"] {
        assert_eq!(ready_status(&world, node), "Unknown");
        assert_eq!(
            taints(&world, node),
            ["node.kubernetes.io/unreachable:NoSchedule"]
        );
    }
    // All nodes were unreachable, so no pods were evicted. Now one node recovers, which shows that the control plane is
    // not partitioned from the nodes. The pods on the other two nodes are therefore evicted.
    world.alive.insert("n1".to_owned());
    world.advance(SignedDuration::from_secs(15));
    assert_eq!(pods_on(&world, "n2") + pods_on(&world, "n3"), 0);
    assert_eq!(world.ready_pods(), 4);
}

#[test]
fn most_of_a_small_zone_lost_at_once_evicts_nothing() {
    let mut world = cluster(3, &["n1", "n2", "n3", "n4", "n5"]);
    for node in ["n1", "n2", "n3"] {
        world.alive.remove(node);
    }
    world.advance(SignedDuration::from_secs(30));
    assert_eq!(
        taints(&world, "n1"),
        ["node.kubernetes.io/unreachable:NoSchedule"]
    );
    assert_eq!(world.all(kinds::POD).len(), 4);
}

#[test]
fn node_evictions_are_rate_limited() {
    for (all, lost, interval_s) in [(7, 3, 10), (51, 30, 100)] {
        let names: Vec<String> = (0..all).map(|number| format!("n{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut world = cluster(9, &names);
        for node in &names[..lost] {
            world.alive.remove(*node);
        }
        for (seconds, expected) in [(12, 1), (interval_s - 4, 1), (4, 2)] {
            world.advance(SignedDuration::from_secs(seconds));
            let taints = names.iter().flat_map(|node| taints(&world, node));
            let evicted_nodes = taints.filter(|it| it.ends_with("NoExecute")).count();
            assert_eq!(evicted_nodes, expected, "cluster of {all} nodes");
        }
    }
}

#[test]
fn eviction_respects_toleration_seconds() {
    let mut world = cluster(4, &["n1", "n2"]);
    world.create(kinds::POD, json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "patient", "namespace": "default"},
        "spec": {
            "containers": [{"name": "main", "image": "web:1"}],
            "nodeSelector": {"kubernetes.io/hostname": "n1"},
            "tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists",
                "effect": "NoExecute", "tolerationSeconds": 30}],
        },
    })).unwrap();
    world.settle();
    world.alive.remove("n1");
    world.advance(SignedDuration::from_secs(35));
    let is_terminating = |world: &World| {
        let pod = world.get(kinds::POD, "default", "patient").unwrap();
        !at(pod, "/metadata/deletionTimestamp").is_null()
    };
    assert!(!is_terminating(&world));
    world.advance(SignedDuration::from_secs(8));
    assert!(is_terminating(&world));
}

#[test]
fn new_leader_restarts_node_grace_period() {
    let mut world = cluster(5, &["n1", "n2"]);
    world.alive.remove("n1");
    world.advance(SignedDuration::from_secs(8));
    world.restart();
    world.advance(SignedDuration::from_secs(8));
    assert_eq!(ready_status(&world, "n1"), "True");
    world.advance(SignedDuration::from_secs(4));
    assert_eq!(ready_status(&world, "n1"), "Unknown");
    assert_eq!(world.ready_pods(), 4);
}

#[test]
fn cordoned_nodes_are_tainted_as_unschedulable() {
    let mut world = cluster(6, &["n1", "n2"]);
    world.edit(kinds::NODE, "n1", |it| {
        it["spec"]["unschedulable"] = json!(true)
    });
    world.settle();
    assert_eq!(
        taints(&world, "n1"),
        ["node.kubernetes.io/unschedulable:NoSchedule"]
    );
    assert_eq!(world.active_pods().len(), 4);
    world.edit(kinds::NODE, "n1", |it| {
        it["spec"]["unschedulable"] = json!(false)
    });
    world.settle();
    assert!(taints(&world, "n1").is_empty());
    world.assert_fixpoint();
}

#[test]
fn every_node_gets_a_distinct_pod_cidr() {
    let world = cluster(7, &["n1", "n2", "n3"]);
    let mut ranges: Vec<String> = world
        .all(kinds::NODE)
        .iter()
        .map(|node| at(node, "/spec/podCIDR").as_str().unwrap().to_owned())
        .collect();
    ranges.sort();
    assert_eq!(ranges, ["10.42.0.0/24", "10.42.1.0/24", "10.42.2.0/24"]);
}

#[test]
fn pods_of_a_deleted_node_are_removed() {
    let mut world = cluster(8, &["n1", "n2"]);
    world.alive.remove("n2");
    world
        .delete(kinds::NODE, ObjectKey::cluster("n2"), None, "Background")
        .unwrap();
    world.settle();
    world.advance(SignedDuration::from_secs(41));
    let on_n2 = |pod: &&&Value| pod["spec"]["nodeName"] == "n2";
    assert_eq!(world.all(kinds::POD).iter().filter(on_n2).count(), 0);
    assert_eq!(world.ready_pods(), 4);
    world.assert_fixpoint();
}

#[test]
fn quickly_recreated_node_keeps_its_pods() {
    let mut world = cluster(9, &["n1", "n2"]);
    let pods: Vec<Value> = world.all(kinds::POD).into_iter().cloned().collect();
    let mut node = world.get(kinds::NODE, "", "n2").unwrap().clone();
    world
        .delete(kinds::NODE, ObjectKey::cluster("n2"), None, "Background")
        .unwrap();
    world.settle();
    world.advance(SignedDuration::from_secs(5));
    let metadata = node["metadata"].as_object_mut().unwrap();
    metadata.retain(|field, _| field == "name" || field == "labels");
    world.create(kinds::NODE, node).unwrap();
    world.settle();
    world.advance(SignedDuration::from_secs(60));
    let uids = |pods: &[Value]| -> Vec<Value> {
        pods.iter().map(|pod| at(pod, "/metadata/uid")).collect()
    };
    let after: Vec<Value> = world.all(kinds::POD).into_iter().cloned().collect();
    assert_eq!(uids(&after), uids(&pods));
}
