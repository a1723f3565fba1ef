//! Tests of informers across server failures and compactions.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use trireme_client::{Change, Informer, InformerOptions};
use trireme_model::{kinds, meta};

use crate::support::FakeCluster;

/// A generous timeout whose only purpose is to stop a test that hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

async fn next(changes: &mut Receiver<Change>) -> Change {
    tokio::time::timeout(TEST_TIMEOUT, changes.recv())
        .await
        .expect("timed out waiting for a change")
        .expect("the informer should be running")
}

/// Receives an informer's changes until it reports progress to resource version `version`. Returns each upsert as
/// `+name@version` and each deletion as `-name`.
async fn until(changes: &mut Receiver<Change>, version: u64) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        match next(changes).await {
            Change::Upsert(object) => seen.push(format!(
                "+{}@{}",
                meta::name(&object),
                meta::resource_version(&object)
            )),
            Change::Delete(object) => seen.push(format!("-{}", meta::name(&object))),
            Change::Progress { resource_version } => {
                if resource_version.parse::<u64>().unwrap() >= version {
                    return seen;
                }
            }
        }
    }
}

#[tokio::test]
async fn lists_then_watches() {
    let cluster = FakeCluster::start(1);
    cluster.change(|store| {
        store.put("a", "u1", "");
        store.put("b", "u2", "");
    });
    let (informer, mut changes) = Informer::start(
        cluster.client(),
        kinds::CONFIG_MAP,
        InformerOptions::default(),
    );
    assert_eq!(until(&mut changes, 2).await, ["+a@1", "+b@2"]);
    informer.wait_synced().await;
    assert!(informer.synced());
    cluster.change(|store| store.put("a", "u1", "x"));
    cluster.change(|store| store.delete("b"));
    assert_eq!(until(&mut changes, 4).await, ["+a@3", "-b"]);
    assert_eq!(informer.resource_version(), "4");
    informer.stop().await;
    assert_eq!(changes.recv().await, None);
}

#[tokio::test]
async fn server_failure_neither_drops_nor_duplicates_changes() {
    let cluster = FakeCluster::start(3);
    let (_informer, mut changes) = Informer::start(
        cluster.client(),
        kinds::CONFIG_MAP,
        InformerOptions::default(),
    );
    let mut seen = until(&mut changes, 0).await;
    // Kill and restart each server in turn while objects change.
    for round in 0..6 {
        let server = round % 3;
        cluster.change(|store| store.put(&format!("o{round}"), "u", "1"));
        cluster.servers[server].kill();
        let version = cluster.change(|store| {
            store.put(&format!("o{round}"), "u", "2");
            store.revision
        });
        seen.extend(until(&mut changes, version).await);
        cluster.servers[server].revive();
    }
    let expected: Vec<String> = (1..=12)
        .map(|version| format!("+o{}@{version}", (version - 1) / 2))
        .collect();
    assert_eq!(seen, expected);
}

#[tokio::test]
async fn compaction_triggers_relist_and_delivers_diff() {
    let cluster = FakeCluster::start(1);
    cluster.change(|store| {
        store.put("kept", "u1", "");
        store.put("gone", "u2", "");
        store.put("recreated", "u3", "");
    });

    let (_informer, mut changes) = Informer::start(
        cluster.client(),
        kinds::CONFIG_MAP,
        InformerOptions::default(),
    );
    until(&mut changes, 3).await;
    cluster.servers[0].kill();

    let version = cluster.change(|store| {
        store.delete("gone");
        store.delete("recreated");
        store.put("recreated", "u4", "");
        store.put("able", "u5", "");
        store.compacted = store.revision;
        store.revision
    });
    cluster.servers[0].revive();

    let mut seen = BTreeMap::new();
    let mut order = Vec::new();
    loop {
        match next(&mut changes).await {
            Change::Progress { resource_version } => {
                if resource_version == version.to_string() {
                    break;
                }
            }
            Change::Upsert(object) => {
                let name = meta::name(&object).to_string();
                order.push(format!("+{name}"));
                seen.insert(name, meta::uid(&object).to_string());
            }
            Change::Delete(object) => {
                order.push(format!("-{}", meta::name(&object)));
                assert_eq!(object["kind"], "ConfigMap");
                assert_eq!(meta::namespace(&object), "default");
            }
        }
    }

    // Unchanged objects produce no change, and the recreated object is first reported as deleted. Upserts arrive in
    // resource version order, not in list order.
    assert_eq!(order, ["-gone", "-recreated", "+recreated", "+able"]);
    assert_eq!(seen["recreated"], "u4");
}

#[tokio::test]
async fn a_slow_consumer_loses_nothing() {
    let cluster = FakeCluster::start(1);
    let (informer, mut changes) = Informer::start(
        cluster.client(),
        kinds::CONFIG_MAP,
        InformerOptions::default(),
    );
    until(&mut changes, 0).await;
    informer.wait_synced().await;
    // While the consumer is not reading, write more changes than fit in the informer's channel, the HTTP/2 stream
    // window and the server's buffer together.
    cluster.change(|store| {
        for index in 0..4000 {
            store.put(&format!("c{index}"), "u", &"x".repeat(500));
        }
    });
    assert_eq!(until(&mut changes, 4000).await.len(), 4000);
}

#[tokio::test]
async fn informer_stops_when_receiver_is_dropped() {
    let cluster = FakeCluster::start(1);
    let (informer, changes) = Informer::start(
        cluster.client(),
        kinds::CONFIG_MAP,
        InformerOptions::default(),
    );
    drop(changes);
    tokio::time::timeout(TEST_TIMEOUT, informer.finished())
        .await
        .expect("the informer task should exit");
}

#[tokio::test]
async fn restored_single_server_is_listed_again_even_if_its_revision_is_higher() {
    let cluster = FakeCluster::start(1);
    cluster.change(|store| store.put("lost", "u1", ""));
    let client = cluster.client_with_deadline(Duration::from_millis(500));
    let (_informer, mut changes) = Informer::start(
        client.clone(),
        kinds::CONFIG_MAP,
        InformerOptions::default(),
    );
    assert_eq!(until(&mut changes, 1).await, ["+lost@1"]);

    cluster.servers[0].kill();
    let outage = client.get(kinds::CONFIG_MAP, "default", "lost").await;
    assert!(outage.is_err());
    cluster.change(|store| {
        *store = Default::default();
        store.put("a", "u2", "");
        store.put("b", "u3", "");
    });
    cluster.servers[0].revive();

    assert_eq!(until(&mut changes, 2).await, ["-lost", "+a@1", "+b@2"]);
}
