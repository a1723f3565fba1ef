//! Tests when a node counts as unreachable: with Leases, with heartbeats outside the store, and after a stall.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use trireme_controllers::{Change, Configuration, ObjectKey, View, controllers};
use trireme_model::{heartbeat, kinds};

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns a view with the ready nodes `a` and `b`, which renewed their Leases at second 0.
fn view_with(lease: impl Fn(&str) -> Value) -> View {
    let mut view = View::new(at(0));
    for name in ["a", "b"] {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"metadata": {"name": name, "uid": name}, "status": status});
        let mut lease = lease(name);
        lease["metadata"]["uid"] = format!("lease-{name}").into();
        view.update(kinds::NODE, Change::Upsert(node)).unwrap();
        view.update(kinds::LEASE, Change::Upsert(lease)).unwrap();
    }
    view
}

fn agent_lease(node: &str) -> Value {
    heartbeat::lease(node, Duration::from_secs(60), at(0))
}

/// Returns the first second at which the controller acts on the node, if nothing else happens.
fn lost_at(view: &View, node: &str) -> i64 {
    let mut view = view.clone();
    let all = controllers(&Configuration::default());
    let controller = all
        .iter()
        .find(|it| it.name() == "node-lifecycle-controller")
        .unwrap();
    let is_lost = |second: &i64| {
        view.set_now(at(*second));
        !controller
            .reconcile(&view, &ObjectKey::cluster(node), 0)
            .is_empty()
    };
    (0..1000).find(is_lost).unwrap()
}

#[test]
fn a_kubelet_is_lost_only_when_its_lease_expires() {
    let view = view_with(
        |name| json!({"metadata": {"name": name, "namespace": "kube-node-lease"}, "spec": {"leaseDurationSeconds": 40}}),
    );
    assert_eq!(lost_at(&view, "a"), 40);
}

#[test]
fn an_agent_is_lost_one_grace_period_after_its_last_heartbeat() {
    let mut view = view_with(agent_lease);
    view.set_now(at(4));
    view.record_heartbeat("a", at(3));
    assert_eq!((lost_at(&view, "a"), lost_at(&view, "b")), (13, 10));
    view.set_node_grace_period(SignedDuration::from_secs(90));
    assert_eq!(lost_at(&view, "a"), 93);
}

#[test]
fn all_nodes_get_a_new_grace_period_after_an_outage_of_the_control_plane() {
    let mut view = view_with(agent_lease);
    view.set_now(at(9));
    view.record_heartbeat("a", at(9));
    assert_eq!(lost_at(&view, "b"), 19);
    view.set_now(at(60));
    view.restart_node_grace_periods();
    assert_eq!((lost_at(&view, "a"), lost_at(&view, "b")), (70, 70));
}
