//! Tests of single calls: failover, retries and error reporting.

use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use trireme_client::{ApplyOptions, DeleteOptions, Error, ListOptions, PatchType, v1};
use trireme_model::kinds;

use crate::support::FakeCluster;

const CONFIG_MAP: &kinds::Kind = kinds::CONFIG_MAP;

fn config_map(name: &str) -> serde_json::Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}})
}

#[tokio::test]
async fn batch_binding_reports_rejections_per_pod() {
    let cluster = FakeCluster::start(1);
    let client = cluster.client();
    client.bind("default", "b", "u", "node-1").await.unwrap();
    let bindings = ["a", "b", "c"].map(|name| v1::Binding {
        namespace: "default".to_owned(),
        name: name.to_owned(),
        uid: "u".to_owned(),
        node: "node-2".to_owned(),
    });
    let rejections = client.bind_all(bindings.to_vec()).await.unwrap();
    assert_eq!(rejections.len(), 3);
    assert!(rejections[0].is_none() && rejections[2].is_none());
    let rejection = rejections[1].as_ref().unwrap();
    assert_eq!(
        (rejection.code, rejection.reason.as_str()),
        (409, "Conflict")
    );
    assert!(rejection.message.contains("already assigned"));
}

#[tokio::test]
async fn every_operation_round_trips() {
    let cluster = FakeCluster::start(1);
    let client = cluster.client();
    let created = client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap();
    assert_eq!(created["data"]["v"], "tester");
    assert_eq!(
        client.get(CONFIG_MAP, "default", "a").await.unwrap(),
        created
    );

    let mut next = created.clone();
    next["data"]["v"] = "two".into();
    let updated = client.update(CONFIG_MAP, &next).await.unwrap();
    assert_eq!(updated["data"]["v"], "two");
    let stale = client.update(CONFIG_MAP, &next).await.unwrap_err();
    assert!(stale.is_conflict() && !stale.is_already_exists());

    let patch = json!({"x": 1});
    let patched = client
        .patch(
            CONFIG_MAP,
            "default",
            "a",
            "status",
            PatchType::StrategicMerge,
            &patch,
        )
        .await
        .unwrap();
    assert_eq!(patched["data"]["v"], "StrategicMerge status {\"x\":1}");
    let options = ApplyOptions {
        force: true,
        ..ApplyOptions::default()
    };
    let applied = client
        .apply(CONFIG_MAP, &config_map("a"), &options)
        .await
        .unwrap();
    assert_eq!(applied["data"]["v"], "tester true");
    let other = client.with_field_manager("other");
    let applied = other
        .apply(CONFIG_MAP, &config_map("a"), &ApplyOptions::default())
        .await
        .unwrap();
    assert_eq!(applied["data"]["v"], "other false");

    client.bind("default", "p", "u", "node-1").await.unwrap();
    assert_eq!(
        client.get(CONFIG_MAP, "default", "bound-p").await.unwrap()["metadata"]["uid"],
        "node-1"
    );

    let deletion = client
        .delete(CONFIG_MAP, "default", "a", &DeleteOptions::default())
        .await
        .unwrap();
    assert!(deletion.deleted);
    let not_found = client.get(CONFIG_MAP, "default", "a").await.unwrap_err();
    assert!(not_found.is_not_found());
    assert_eq!(not_found.to_string(), "configmaps \"a\" not found");
    assert_eq!(client.cluster_status().await.unwrap().answered_by, 7);
}

#[tokio::test]
async fn errors_carry_kubernetes_statuses() {
    let cluster = FakeCluster::start(1);
    let client = cluster.client();
    client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap();
    let error = client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap_err();
    assert!(error.is_already_exists());
    let status = error.status().unwrap();
    assert_eq!(
        (status.code, status.reason.as_str()),
        (409, "AlreadyExists")
    );
    // A gRPC error that carries no Kubernetes `Status` is reported with the operation and the server's address.
    let error = client.remove_server(3).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "remove server: s0:6443 returned Unimplemented: not here"
    );
}

#[tokio::test]
async fn calls_fail_over_when_a_server_is_down() {
    let cluster = FakeCluster::start(3);
    let client = cluster.client();
    cluster.servers[0].kill();
    client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap();
    assert_eq!(cluster.requests(1), 1);
    // Calls stay on the second server until it is killed too. This tests failover from an established connection,
    // whereas the first server was already down when the client first connected.
    client.get(CONFIG_MAP, "default", "a").await.unwrap();
    assert_eq!(client.preferred_server(), "s1:6443");
    cluster.servers[1].kill();
    client.get(CONFIG_MAP, "default", "a").await.unwrap();
    assert_eq!(client.preferred_server(), "s2:6443");
    cluster.servers[2].kill();
    cluster.servers[0].revive();
    client.get(CONFIG_MAP, "default", "a").await.unwrap();
}

#[tokio::test]
async fn write_fails_over_from_leaderless_server_and_executes_once() {
    let cluster = FakeCluster::start(2);
    cluster.servers[0]
        .faults
        .leaderless
        .store(true, Ordering::SeqCst);
    let client = cluster.client();
    client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap();
    assert_eq!((cluster.requests(0), cluster.requests(1)), (1, 1));
    assert_eq!(cluster.store.lock().unwrap().revision, 1);
}

#[tokio::test]
async fn call_waits_for_leader_election() {
    let cluster = FakeCluster::start(2);
    for server in cluster.servers.iter() {
        server.faults.leaderless.store(true, Ordering::SeqCst);
    }
    let client = cluster.client();
    let object = config_map("a");
    let creating = client.create(CONFIG_MAP, "default", &object);
    let electing = async {
        // Simulate a leader election: once the servers have rejected six requests, the second server starts to accept
        // requests.
        while cluster.requests(0) + cluster.requests(1) < 6 {
            tokio::task::yield_now().await;
        }
        cluster.servers[1]
            .faults
            .leaderless
            .store(false, Ordering::SeqCst);
    };
    let (created, ()) = tokio::join!(creating, electing);
    created.unwrap();
    assert_eq!(cluster.store.lock().unwrap().revision, 1);
}

#[tokio::test(start_paused = true)]
async fn server_error_is_returned_when_there_is_no_leader() {
    let cluster = FakeCluster::start(2);
    for server in cluster.servers.iter() {
        server.faults.leaderless.store(true, Ordering::SeqCst);
    }
    let client = cluster.client_with_deadline(Duration::from_millis(300));
    let error = client.get(CONFIG_MAP, "default", "a").await.unwrap_err();
    assert_eq!(error.to_string(), "no leader");
    assert!(error.is_transient());
}

#[tokio::test]
async fn write_with_lost_response_is_not_retried() {
    let cluster = FakeCluster::start(2);
    cluster.servers[0]
        .faults
        .die_after_write
        .store(true, Ordering::SeqCst);
    let client = cluster.client();
    let error = client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap_err();
    assert!(
        matches!(&error, Error::Lost { server, .. } if server == "s0:6443"),
        "{error:?}"
    );
    assert!(
        error
            .to_string()
            .starts_with("create configmaps default/a: no response from s0:6443")
    );
    assert!(!error.is_transient());
    // Although its response was lost, the create was executed exactly once: the object can be read from the other
    // server, and the store's revision is 1.
    client.get(CONFIG_MAP, "default", "a").await.unwrap();
    assert_eq!(cluster.store.lock().unwrap().revision, 1);
}

#[tokio::test]
async fn apply_with_lost_response_is_retried() {
    let cluster = FakeCluster::start(2);
    cluster.servers[0]
        .faults
        .die_after_write
        .store(true, Ordering::SeqCst);
    let client = cluster.client();
    client
        .apply(CONFIG_MAP, &config_map("a"), &ApplyOptions::default())
        .await
        .unwrap();
    assert_eq!((cluster.requests(0), cluster.requests(1)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn deadline_error_names_unreachable_servers() {
    let cluster = FakeCluster::start(2);
    for server in cluster.servers.iter() {
        server.kill();
    }
    let client = cluster.client_with_deadline(Duration::from_millis(200));
    let error = client
        .create(CONFIG_MAP, "default", &config_map("a"))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert!(error.is_transient());
    let text = error.to_string();
    assert!(
        text.contains("s0:6443, s1:6443") && text.contains("refused"),
        "{text}"
    );
}

#[tokio::test]
async fn lists_are_read_page_by_page() {
    let cluster = FakeCluster::start(1);
    cluster.change(|store| {
        for index in 0..1203 {
            store.put(&format!("c{index:04}"), "u", "");
        }
    });
    let list = cluster
        .client()
        .list(CONFIG_MAP, &ListOptions::default())
        .await
        .unwrap();
    assert_eq!(list.items.len(), 1203);
    assert_eq!(list.resource_version, "1203");
    assert_eq!(list.items[1202]["metadata"]["name"], "c1202");
    assert_eq!(cluster.requests(0), 3);
}

#[tokio::test]
async fn a_client_needs_addresses() {
    let cluster = FakeCluster::start(1);
    let tls = trireme_client::client_config(&cluster.authority.certificate.pem(), None).unwrap();
    let none = trireme_client::ClientConfig::new(Vec::new(), tls, "x");
    assert!(matches!(
        trireme_client::Client::new(none),
        Err(Error::Request(_))
    ));
}
