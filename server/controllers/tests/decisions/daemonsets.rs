//! Tests for the deletion of DaemonSets and of their pods.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Machines, World};

/// Returns a cluster with one daemon pod, on a node that can no longer stop it.
fn world(rolling_update: Value) -> World {
    let mut world = World::new(1);
    world.add_namespace("default");
    world.add_namespace("kube-node-lease");
    world.add_node("a", "4", "8Gi");
    world.machines = Some(Machines::default());

    let set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "agent", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "agent"}}, "updateStrategy": {"rollingUpdate": rolling_update},
            "template": {"metadata": {"labels": {"app": "agent"}},
                "spec": {"containers": [{"name": "main", "image": "agent:1"}]}}}});
    world.create(kinds::DAEMON_SET, set).unwrap();
    world.run_for(1, |_| {});
    world.partition("a");
    world
}

#[test]
fn terminating_pod_is_replaced_at_once_only_with_surge() {
    for (surge, expected_pods) in [(0, 1), (1, 2)] {
        let mut world = world(json!({"maxSurge": surge, "maxUnavailable": 1 - surge}));
        let pod = world.all(kinds::POD)[0].clone();
        let key = ObjectKey::new("default", meta::name(&pod));
        world.delete(kinds::POD, key, None, "Background").unwrap();
        world.settle();
        assert_eq!(world.all(kinds::POD).len(), expected_pods);
    }
}

#[test]
fn status_does_not_change_during_deletion() {
    let mut world = world(json!({}));
    let key = ObjectKey::new("default", "agent");
    world
        .delete(kinds::DAEMON_SET, key, None, "Foreground")
        .unwrap();
    world.settle();
    world.add_node("b", "4", "8Gi");
    world.settle();

    let set = world.get(kinds::DAEMON_SET, "default", "agent").unwrap();
    assert_eq!(set["status"]["desiredNumberScheduled"], 1);
}
