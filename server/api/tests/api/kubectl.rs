//! Tests for behaviour that mainly kubectl uses or displays.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, admin, pod};

#[tokio::test]
async fn verbose_readyz_lists_checks() {
    let cluster = Cluster::start().await;
    let checks = cluster.get("/readyz?verbose").await.ok();
    assert_eq!(
        checks,
        json!(
            "[+]ping ok\n[+]integrity ok\n[+]disk ok\n[+]space ok\n[+]quorum ok\n[+]replication ok\n[+]store ok\nreadyz check passed\n"
        )
    );
    for (path, has_disk) in [
        ("/readyz/quorum?verbose", false),
        ("/readyz?verbose&exclude=disk", false),
        ("/readyz/etcd?verbose", true),
    ] {
        let text = cluster.get(path).await.ok().to_string();
        assert!(
            text.contains("quorum") && text.contains("disk") == has_disk,
            "{path}: {text}"
        );
    }
    assert_eq!(cluster.get("/livez/ping").await.ok(), json!("ok"));
}

#[tokio::test]
async fn every_path_is_listed_once() {
    let paths = Cluster::start().await.get("/").await.ok();
    let paths = paths["paths"].as_array().unwrap().clone();
    let mut once = paths.clone();
    once.dedup();
    assert_eq!(once, paths);
    assert!(paths.contains(&json!("/apis/networking.istio.io/v1beta1")));
}

#[tokio::test]
async fn endpoints_are_deprecated() {
    let cluster = Cluster::start().await;
    let path = "/api/v1/namespaces/default/endpoints";
    let response = cluster.get(path).await;
    assert_eq!(
        response.headers["warning"],
        "299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\""
    );
    assert!(!cluster.get(PODS).await.headers.contains_key("warning"));
}

#[tokio::test]
async fn fields_added_by_admission_are_unowned() {
    let cluster = Cluster::start().await;
    let path = format!("{PODS}?fieldManager=me");
    let created = cluster
        .as_user(&admin(), "POST", &path, pod("a"))
        .await
        .ok();
    assert!(
        !created["spec"]["tolerations"]
            .as_array()
            .unwrap()
            .is_empty()
    );
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"];
    assert_ne!(owned["f:containers"], Value::Null);
    assert_eq!(owned["f:tolerations"], Value::Null);
}
