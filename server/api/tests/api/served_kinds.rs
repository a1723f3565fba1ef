//! Tests that the set of served kinds is replaced atomically while requests are running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use trireme_model::kinds::custom::ParsedCrd;
use trireme_model::kinds::{Kinds, KindsError};

use crate::cluster::{Cluster, config_map};

const GROUP: &str = "/apis/example.com/v1";
const CRON_TABS: &str = "/apis/example.com/v1/namespaces/default/crontabs";

fn crd_json(plural: &str, kind: &str) -> Value {
    json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "additionalPrinterColumns": [{"name": "Spec", "type": "string", "jsonPath": ".spec.cron"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "spec": {"type": "object", "properties": {
                    "cron": {"type": "string", "minLength": 1}, "replicas": {"type": "integer", "default": 1}}},
                "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}}]}})
}

fn parsed_crd(plural: &str, kind: &str) -> ParsedCrd {
    ParsedCrd::read(&crd_json(plural, kind)).unwrap()
}

fn cron_tab(name: &str, cron: &str) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "CronTab", "metadata": {"name": name}, "spec": {"cron": cron}})
}

#[test]
fn duplicate_kind_name_is_rejected() {
    let twice = Kinds::with(&[
        parsed_crd("crontabs", "CronTab"),
        parsed_crd("crons", "CronTab"),
    ]);
    let Err(KindsError::NameConflict { name, other, .. }) = twice else {
        panic!("two CRDs with the same kind must conflict");
    };
    assert_eq!(
        (name.as_str(), other.as_str()),
        ("CronTab.example.com", "crontabs.example.com")
    );
}

/// Returns the discovery document and the OpenAPI document of the API group `example.com`. Each document must describe
/// one consistent set of served kinds, even while that set is being replaced.
async fn documents(cluster: &Cluster) -> [Value; 2] {
    let resources = cluster.get(GROUP).await.ok();
    let schemas = cluster.get("/openapi/v3/apis/example.com/v1").await.ok();
    [resources, schemas]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn served_kinds_are_replaced_atomically_under_load() {
    const OBJECTS: usize = 60;
    let cluster = Arc::new(Cluster::start().await);
    let tab = || parsed_crd("crontabs", "CronTab");
    // This test overrides the served kinds directly, but still has to store the CRD, because a custom resource cannot
    // be created without one.
    cluster.create_crd(crd_json("crontabs", "CronTab")).await;
    let one = Arc::new(Kinds::with(&[tab()]).unwrap());
    let two = Arc::new(Kinds::with(&[tab(), parsed_crd("widgets", "Widget")]).unwrap());
    cluster.api.serve_kinds(two.clone());
    let after = documents(&cluster).await;
    cluster.api.serve_kinds(one.clone());
    let before = documents(&cluster).await;
    assert_ne!(before, after);
    // `kubectl explain` expects this description on every object's metadata.
    let described = &before[1]["components"]["schemas"]["com.example.v1.CronTab"];
    let metadata = described["properties"]["metadata"]["description"].to_string();
    assert!(
        metadata.contains("Standard object's metadata"),
        "{described}"
    );

    let done = Arc::new(AtomicBool::new(false));
    let replacing = {
        let cluster = cluster.clone();
        let done = done.clone();
        tokio::spawn(async move {
            let mut replaced = 0;
            while !done.load(Ordering::Acquire) {
                let next = if replaced % 2 == 0 { &two } else { &one };
                cluster.api.serve_kinds(next.clone());
                replaced += 1;
                tokio::task::yield_now().await;
            }
            replaced
        })
    };
    let polling = {
        let cluster = cluster.clone();
        let done = done.clone();
        tokio::spawn(async move {
            let mut seen = [0, 0];
            while !done.load(Ordering::Acquire) {
                let [resources, schemas] = documents(&cluster).await;
                for (index, found) in [resources, schemas].into_iter().enumerate() {
                    assert!(
                        found == before[index] || found == after[index],
                        "the document mixes two sets of kinds: {found}"
                    );
                    seen[index] += 1;
                }
                // The requests in this loop complete without yielding, so yield explicitly to let the other tasks on
                // this thread run.
                tokio::task::yield_now().await;
            }
            seen
        })
    };
    let mut watch = cluster.watch(&format!("{CRON_TABS}?watch=true")).await;
    for number in 0..OBJECTS {
        let name = format!("t{number}");
        cluster
            .call("POST", CRON_TABS, cron_tab(&name, "1"))
            .await
            .ok();
        let path = format!("{CRON_TABS}/{name}");
        let change =
            json!({"apiVersion": "example.com/v1", "kind": "CronTab", "spec": {"cron": "2"}});
        let changed = cluster.apply(&path, "me", true, change).await.ok();
        assert_eq!(changed["spec"]["cron"], "2");
        let list = cluster.get(CRON_TABS).await.ok();
        assert_eq!(list["items"].as_array().unwrap().len(), number + 1);
        cluster
            .call(
                "POST",
                "/api/v1/namespaces/default/configmaps",
                config_map(&name, "1"),
            )
            .await
            .ok();
        assert_eq!(watch.next_summary().await, format!("ADDED {name}"));
        assert_eq!(watch.next_summary().await, format!("MODIFIED {name}"));
    }
    done.store(true, Ordering::Release);
    let replaced = replacing.await.unwrap();
    let seen = polling.await.unwrap();
    assert!(
        replaced > OBJECTS,
        "the kinds were replaced only {replaced} times"
    );
    assert!(seen.iter().all(|count| *count > 0));
}
