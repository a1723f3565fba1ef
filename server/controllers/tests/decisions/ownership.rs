//! Tests for garbage collection, the namespace lifecycle and Event expiry.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::kinds;

use trireme_reference_model::cluster::{World, at};

fn cluster(seed: u64) -> World {
    let mut world = World::new(seed);
    world.add_namespace("default");
    world.add_node("n1", "16", "16Gi");
    world.add_deployment("web", 2, json!(null));
    world.settle();
    assert_eq!(world.ready_pods(), 2);
    world
}

fn web() -> ObjectKey {
    ObjectKey::new("default", "web")
}

#[test]
fn background_deletion_cascades() {
    let mut world = cluster(1);
    world
        .delete(kinds::DEPLOYMENT, web(), None, "Background")
        .unwrap();
    world.settle();
    assert!(world.all(kinds::REPLICA_SET).is_empty());
    assert!(world.all(kinds::POD).is_empty());
    world.assert_fixpoint();
}

#[test]
fn foreground_deletion_waits_for_the_last_dependent() {
    let mut world = cluster(2);
    world
        .delete(kinds::DEPLOYMENT, web(), None, "Foreground")
        .unwrap();
    world.settle_with(|world| {
        let pods = world.all(kinds::POD).len();
        let sets = world.all(kinds::REPLICA_SET).len();
        assert!(
            pods == 0 || sets == 1,
            "the ReplicaSet was deleted before its pods"
        );
        assert!(sets == 0 || world.all(kinds::DEPLOYMENT).len() == 1);
    });
    assert!(world.all(kinds::DEPLOYMENT).is_empty());
    assert!(world.all(kinds::POD).is_empty());
    world.assert_fixpoint();
}

#[test]
fn orphan_deletion_keeps_dependents() {
    let mut world = cluster(3);
    world
        .delete(kinds::DEPLOYMENT, web(), None, "Orphan")
        .unwrap();
    world.settle();
    assert!(world.all(kinds::DEPLOYMENT).is_empty());
    let sets = world.all(kinds::REPLICA_SET);
    assert_eq!(sets.len(), 1);
    assert_eq!(at(sets[0], "/metadata/ownerReferences"), Value::Null);
    assert_eq!(world.ready_pods(), 2);
    world.assert_fixpoint();
    // A new Deployment with the same selector and template adopts the ReplicaSet that the deleted Deployment orphaned,
    // and creates no new pod.
    let names = |world: &World| -> Vec<Value> {
        world
            .active_pods()
            .iter()
            .map(|pod| pod["metadata"]["name"].clone())
            .collect()
    };
    let before = names(&world);
    world.add_deployment("web", 2, json!(null));
    world.settle();
    assert_eq!(names(&world), before);
    assert_eq!(world.all(kinds::REPLICA_SET).len(), 1);
    world.assert_fixpoint();
}

#[test]
fn dependent_is_deleted_with_its_last_owner() {
    let mut world = cluster(4);
    let config = |name: &str, owners: Value| {
        json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": "default", "ownerReferences": owners}})
    };
    world
        .create(kinds::CONFIG_MAP, config("one", json!(null)))
        .unwrap();
    world
        .create(kinds::CONFIG_MAP, config("two", json!(null)))
        .unwrap();

    let reference = |world: &World, name: &str| {
        let uid = at(
            world.get(kinds::CONFIG_MAP, "default", name).unwrap(),
            "/metadata/uid",
        );
        json!({"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": uid})
    };
    let owners = json!([reference(&world, "one"), reference(&world, "two")]);
    world
        .create(kinds::CONFIG_MAP, config("child", owners))
        .unwrap();
    world.settle();
    world
        .delete(
            kinds::CONFIG_MAP,
            ObjectKey::new("default", "one"),
            None,
            "Background",
        )
        .unwrap();
    world.settle();

    let child = world.get(kinds::CONFIG_MAP, "default", "child").unwrap();
    assert_eq!(
        at(child, "/metadata/ownerReferences")
            .as_array()
            .unwrap()
            .len(),
        1
    );
    world
        .delete(
            kinds::CONFIG_MAP,
            ObjectKey::new("default", "two"),
            None,
            "Background",
        )
        .unwrap();
    world.settle();
    assert!(world.get(kinds::CONFIG_MAP, "default", "child").is_none());
    world.assert_fixpoint();
}

#[test]
fn ownership_cycles_are_deleted() {
    for propagation in ["Foreground", "Background"] {
        let mut world = cluster(7);
        let names = ["a", "b", "c"];
        for name in names {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": name, "namespace": "default"}});
            world.create(kinds::CONFIG_MAP, object).unwrap();
        }
        for (name, owner) in [("b", "a"), ("c", "b"), ("a", "c")] {
            let owner_object = world.get(kinds::CONFIG_MAP, "default", owner).unwrap();
            let uid = at(owner_object, "/metadata/uid");
            world.edit(kinds::CONFIG_MAP, name, |it| {
                it["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "ConfigMap",
                    "name": owner, "uid": uid, "blockOwnerDeletion": true}]);
            });
        }
        world.settle();
        let first = ObjectKey::new("default", "a");
        world
            .delete(kinds::CONFIG_MAP, first, None, propagation)
            .unwrap();
        world.settle();
        for name in names {
            let remaining = world.get(kinds::CONFIG_MAP, "default", name);
            assert!(remaining.is_none(), "{propagation}: {remaining:?}");
        }
        world.assert_fixpoint();
    }
}

#[test]
fn an_owner_of_an_unknown_kind_is_left_alone() {
    let mut world = cluster(5);
    world
        .create(
            kinds::CONFIG_MAP,
            json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "child", "namespace": "default", "ownerReferences": [
            {"apiVersion": "example.org/v1", "kind": "Widget", "name": "w", "uid": "w"}]}}),
        )
        .unwrap();
    world.settle();
    assert!(world.get(kinds::CONFIG_MAP, "default", "child").is_some());
}

#[test]
fn namespace_gets_default_objects_and_is_emptied_on_deletion() {
    let mut world = cluster(6);
    assert!(
        world
            .get(kinds::SERVICE_ACCOUNT, "default", "default")
            .is_some()
    );

    let ca = world
        .get(kinds::CONFIG_MAP, "default", "kube-root-ca.crt")
        .unwrap();
    assert_eq!(ca["data"], json!({"ca.crt": "CA"}));
    world.edit(kinds::CONFIG_MAP, "kube-root-ca.crt", |it| {
        it["data"]["ca.crt"] = json!("forged")
    });
    world.settle();

    let ca = world
        .get(kinds::CONFIG_MAP, "default", "kube-root-ca.crt")
        .unwrap();
    assert_eq!(ca["data"], json!({"ca.crt": "CA"}));
    world
        .delete(
            kinds::NAMESPACE,
            ObjectKey::cluster("default"),
            None,
            "Background",
        )
        .unwrap();
    world.settle();
    assert!(world.get(kinds::NAMESPACE, "", "default").is_none());
    assert!(
        world
            .objects
            .keys()
            .all(|(_, key)| key.namespace != "default")
    );
    world.assert_fixpoint();
}

#[test]
fn stuck_namespace_reports_remaining_content() {
    let mut world = cluster(8);
    let with_finalizer = json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "held", "namespace": "default", "finalizers": ["example.com/hold"]}});
    world.create(kinds::CONFIG_MAP, with_finalizer).unwrap();
    let key = ObjectKey::cluster("default");
    world
        .delete(kinds::NAMESPACE, key, None, "Background")
        .unwrap();
    world.settle();
    world.advance(SignedDuration::from_secs(10));

    let namespace = world.get(kinds::NAMESPACE, "", "default").unwrap();
    let conditions = namespace["status"]["conditions"].as_array().unwrap();
    let reported: Vec<(&str, &str)> = conditions
        .iter()
        .filter(|condition| condition["status"] == "True")
        .map(|condition| {
            let text = |field: &str| condition[field].as_str().unwrap_or_default();
            (text("reason"), text("message"))
        })
        .collect();
    assert_eq!(
        reported,
        [
            (
                "SomeResourcesRemain",
                "Some resources are remaining: configmaps. has 1 resource instances"
            ),
            (
                "SomeFinalizersRemain",
                "Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances"
            ),
        ]
    );
    world.assert_fixpoint();
    world.edit(kinds::CONFIG_MAP, "held", |it| {
        it["metadata"]["finalizers"] = json!([])
    });
    world.settle();
    assert!(world.get(kinds::NAMESPACE, "", "default").is_none());
}

#[test]
fn events_expire_an_hour_after_last_occurrence() {
    let mut world = cluster(7);
    let event = |name: &str, seen: &str| {
        json!({"apiVersion": "v1", "kind": "Event",
            "metadata": {"name": name, "namespace": "default"},
            "involvedObject": {"kind": "Pod", "name": "p"}, "lastTimestamp": seen})
    };
    world
        .create(kinds::EVENT, event("a", "2030-01-01T00:00:00Z"))
        .unwrap();
    world
        .create(kinds::EVENT, event("b", "2030-01-01T00:30:00Z"))
        .unwrap();
    world.settle();
    world.advance(SignedDuration::from_mins(59));
    assert_eq!(world.all(kinds::EVENT).len(), 2);
    world.advance(SignedDuration::from_mins(2));
    assert_eq!(world.all(kinds::EVENT).len(), 1);
    world.advance(SignedDuration::from_mins(30));
    assert!(world.all(kinds::EVENT).is_empty());
}
