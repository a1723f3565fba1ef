//! Tests of the contents of updates, and of the handling of lost ones.

use serde_json::{Value, json};
use trireme_network_feed::{ApplyError, Changed, Publisher, Update};

use crate::fixture::{
    Follower, Object, endpoint, namespace, payload, pod, policy, publish, publisher_of, slice,
};

/// Returns the slice of one Service with `count` ready endpoints.
fn slice_of(service: usize, count: usize) -> Object {
    let endpoints = (0..count).map(|number| endpoint(&format!("10.0.0.{number}"), true));
    let name = format!("service-{service}");
    slice("a", &name, &name, endpoints.collect())
}

fn selects_web() -> Value {
    json!({"podSelector": {"matchLabels": {"app": "web"}}})
}

#[test]
fn a_new_endpoint_does_not_resend_its_slice() {
    let mut publisher = publisher_of([slice_of(0, 99)]);
    let mut follower = Follower::start(&publisher, &[]);

    publish(&mut publisher, [slice_of(0, 100)]);
    assert!(follower.poll(&publisher) < 64);
    let slices = follower.view.services.slices.values().next().unwrap();
    assert_eq!(slices.values().next().unwrap().endpoints.len(), 100);
}

#[test]
fn a_snapshot_shares_the_maps_that_have_not_changed() {
    let mut publisher = publisher_of([slice_of(0, 1)]);
    let mut follower = Follower::start(&publisher, &[]);
    let snapshot = follower.view.services.clone();

    publish(&mut publisher, [slice_of(1, 1)]);
    follower.poll(&publisher);
    let current = &follower.view.services;
    assert!(std::ptr::eq(&*snapshot.services, &*current.services));
    assert_eq!(snapshot.slices.len(), 1);
    assert_eq!(current.slices.len(), 2);
}

#[test]
fn a_write_that_changes_no_record_publishes_nothing() {
    let mut publisher = publisher_of([slice_of(0, 3)]);
    let (kind, mut slice) = slice_of(0, 3);
    slice["metadata"]["annotations"] = json!({"note": "unrelated"});

    publisher
        .update(kind, crate::fixture::key(&slice), Some(slice))
        .unwrap();
    assert!(!publisher.publish());
}

#[test]
fn all_subscriptions_share_the_encoding_of_a_batch() {
    let mut publisher = Publisher::default();
    let followers = [
        Follower::start(&publisher, &[]),
        Follower::start(&publisher, &["a"]),
    ];

    publish(&mut publisher, [slice_of(0, 3), slice_of(1, 3)]);
    let [first, second] =
        followers.map(|mut follower| follower.subscription.poll(&publisher).unwrap());
    assert_eq!(first.parts.len(), 1);
    assert_eq!(first.parts[0].as_ptr(), second.parts[0].as_ptr());
}

#[test]
fn a_node_receives_only_the_peers_of_its_namespaces() {
    let mut publisher = publisher_of([
        namespace("a", json!({})),
        policy("a", "p", selects_web(), json!([])),
    ]);
    let mut inside = Follower::start(&publisher, &["a"]);
    let mut outside = Follower::start(&publisher, &["b"]);

    publish(
        &mut publisher,
        [pod("a", "web", json!({"app": "web"}), "10.0.0.1")],
    );
    assert!(inside.poll(&publisher) > 0);
    assert_eq!(outside.poll(&publisher), 0);
    assert_eq!(outside.view.policies, Default::default());
}

#[test]
fn a_failover_transfers_only_the_shards_that_differ() {
    let slices = || (0..1000).map(|service| slice_of(service, 2));
    let mut follower = Follower::start(&Publisher::default(), &[]);
    let whole = follower.reconnect(&publisher_of(slices()));

    let mut other = publisher_of(slices());
    assert_eq!(follower.reconnect(&other), 0);
    publish(&mut other, [slice_of(7, 3)]);
    assert!((1..whole / 50).contains(&follower.reconnect(&other)));
}

#[test]
fn a_subscription_that_falls_behind_the_log_must_start_again() {
    let mut publisher = Publisher::default();
    let mut follower = Follower::start(&publisher, &[]);
    for batch in 0..2000 {
        publish(&mut publisher, [slice_of(0, 1 + batch % 2)]);
    }

    assert!(follower.subscription.poll(&publisher).is_err());
    follower.reconnect(&publisher);
    assert_eq!(
        follower.view.services,
        Follower::start(&publisher, &[]).view.services
    );
}

/// Returns a follower, and two updates that it has not applied. They change different Services.
fn two_updates() -> (Follower, [Update; 2]) {
    let mut publisher = Publisher::default();
    let mut follower = Follower::start(&publisher, &[]);
    let updates = [0, 1].map(|service| {
        publish(&mut publisher, [slice_of(service, 1)]);
        follower.subscription.poll(&publisher).unwrap()
    });
    (follower, updates)
}

fn apply(follower: &mut Follower, update: &Update) -> Result<Changed, ApplyError> {
    follower.view.apply(payload(update), update.digest)
}

#[test]
fn an_update_that_overtakes_another_is_detected() {
    let (mut follower, [_, second]) = two_updates();
    assert!(matches!(
        apply(&mut follower, &second),
        Err(ApplyError::Diverged)
    ));
}

#[test]
fn a_repeated_update_is_detected() {
    let (mut follower, [first, _]) = two_updates();
    assert!(apply(&mut follower, &first).unwrap().services);
    assert!(matches!(
        apply(&mut follower, &first),
        Err(ApplyError::Diverged)
    ));
}

#[test]
fn a_truncated_update_is_detected() {
    let (_, [first, _]) = two_updates();
    let payload = payload(&first);
    for length in 0..payload.len() {
        let (mut follower, _) = two_updates();
        assert!(
            follower
                .view
                .apply(payload.slice(..length), first.digest)
                .is_err()
        );
    }
}
