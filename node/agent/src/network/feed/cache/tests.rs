//! Tests of when snapshots are published.

use super::*;
use crate::network::feed::local::LocalPublisher;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use trireme_client::Change;
use trireme_model::kinds::{self, Kind};

struct Fixture {
    publisher: LocalPublisher,
    cache: Cache,
    snapshots: Snapshots,
}

fn object(name: &str) -> Value {
    json!({"metadata": {"namespace": "a", "name": name}, "spec": {}})
}

impl Fixture {
    fn new() -> Fixture {
        let (cache, snapshots) = Cache::new();
        Fixture {
            publisher: LocalPublisher::default(),
            cache,
            snapshots,
        }
    }

    fn create(&mut self, kind: &Kind, name: &str) {
        self.publisher.apply(kind, Change::Upsert(object(name)));
    }

    fn next_update(&mut self) -> (Bytes, Digest) {
        self.publisher
            .next_update(self.cache.view(), BTreeSet::from(["a".to_owned()]))
    }

    fn deliver(&mut self, request_id: Option<u64>) -> Result<(), ApplyError> {
        let (payload, digest) = self.next_update();
        self.cache.apply(payload, digest, request_id)
    }

    fn service_names(&self) -> Vec<String> {
        let snapshot = self.snapshots.services.borrow();
        snapshot
            .services
            .keys()
            .map(|(_, name)| name.clone())
            .collect()
    }

    /// Returns the answered request and the number of policies.
    fn answer(&self) -> Option<(u64, usize)> {
        let snapshot = self.snapshots.policies.borrow();
        let answer = snapshot.answer()?;
        Some((answer.request_id, answer.policies.policies.len()))
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_first_update_is_published() {
    let mut fixture = Fixture::new();
    assert!(!fixture.snapshots.services.borrow().is_synced());

    fixture.deliver(Some(1)).unwrap();
    assert!(fixture.snapshots.services.borrow().is_synced());
    assert!(fixture.snapshots.nodes.borrow().is_some());
    assert_eq!(fixture.answer(), Some((1, 0)));
}

#[tokio::test(start_paused = true)]
async fn the_first_service_change_is_published_at_once_and_later_ones_are_batched() {
    let mut fixture = Fixture::new();
    fixture.deliver(Some(1)).unwrap();
    tokio::time::sleep(MAX_SYNC_INTERVAL).await;

    let start = Instant::now();
    for name in ["first", "second", "third"] {
        fixture.create(kinds::SERVICE, name);
        fixture.deliver(Some(1)).unwrap();
    }
    assert_eq!(fixture.service_names(), ["first"]);

    fixture.cache.services_due().await;
    fixture.cache.publish_services();
    assert_eq!(start.elapsed(), MIN_SYNC_INTERVAL);
    assert_eq!(fixture.service_names(), ["first", "second", "third"]);
}

#[tokio::test(start_paused = true)]
async fn a_diverged_view_keeps_its_snapshots_until_it_is_reloaded() {
    let mut fixture = Fixture::new();
    fixture.create(kinds::SERVICE, "old");
    fixture.create(kinds::NETWORK_POLICY, "old");
    fixture.deliver(Some(1)).unwrap();
    fixture.create(kinds::SERVICE, "held-back");
    fixture.deliver(Some(1)).unwrap();

    fixture.create(kinds::SERVICE, "lost");
    fixture.next_update();
    fixture.create(kinds::SERVICE, "unverified");
    assert!(matches!(
        fixture.deliver(Some(2)),
        Err(ApplyError::Diverged)
    ));
    fixture.cache.publish_services();
    assert!(fixture.cache.view().digests().is_empty());
    assert_eq!(fixture.service_names(), ["old"]);
    assert_eq!(fixture.answer(), Some((1, 1)));

    // The next server has no objects, so its update changes nothing in the empty view.
    tokio::time::sleep(MAX_SYNC_INTERVAL).await;
    fixture.publisher = LocalPublisher::default();
    fixture.deliver(Some(2)).unwrap();
    assert!(fixture.service_names().is_empty());
    assert_eq!(fixture.answer(), Some((2, 0)));
}

#[tokio::test(start_paused = true)]
async fn incomplete_policies_are_held_back_but_services_are_not() {
    let mut fixture = Fixture::new();
    fixture.deliver(Some(1)).unwrap();
    tokio::time::sleep(MAX_SYNC_INTERVAL).await;

    fixture.create(kinds::SERVICE, "web");
    fixture.create(kinds::NETWORK_POLICY, "web");
    fixture.deliver(None).unwrap();
    assert_eq!(fixture.service_names(), ["web"]);
    assert_eq!(fixture.answer(), Some((1, 0)));

    fixture.deliver(Some(1)).unwrap();
    assert_eq!(fixture.answer(), Some((1, 1)));
}
