//! Tests for the PodResizeValidator and NodeDeclaredFeatureValidator admission plugins.

use serde_json::json;

use crate::cluster::{Cluster, PODS, TestResponse, pod};

/// Starts a cluster with the node `n1`, and a pod that is bound to `node_name`.
async fn start(node_name: &str) -> Cluster {
    let cluster = Cluster::start().await;
    let resources = json!({"cpu": "2", "memory": "1Gi"});
    let status = json!({"capacity": resources, "allocatable": resources});
    let node = json!({"metadata": {"name": "n1"}, "status": status});
    cluster.call("POST", "/api/v1/nodes", node).await.ok();

    let mut bound = pod("a");
    bound["spec"]["nodeName"] = node_name.into();
    bound["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": "1", "memory": "64Mi"}});
    cluster.call("POST", PODS, bound).await.ok();
    cluster
}

async fn resize(cluster: &Cluster, cpu: &str, memory: &str) -> TestResponse {
    let resources = json!({"requests": {"cpu": cpu, "memory": memory}});
    let patch = json!({"spec": {"containers": [{"name": "app", "resources": resources}]}});
    let path = format!("{PODS}/a/resize");
    cluster
        .patch(&path, "strategic-merge-patch+json", patch)
        .await
}

#[tokio::test]
async fn resize_is_limited_to_the_allocatable_resources() {
    let cluster = start("n1").await;
    resize(&cluster, "2", "1Gi").await.ok();

    let response = resize(&cluster, "2001m", "2Gi").await;
    assert_eq!(
        response.body["details"]["causes"][0]["reason"],
        "NodeCapacity"
    );
    let message = "cpu, requested: 2001, allocatable: 2000; memory, requested: 2147483648, allocatable: 1073741824";
    response.assert_error(403, "Forbidden", message);
}

#[tokio::test]
async fn resize_on_a_missing_node_is_rejected() {
    let cluster = start("missing").await;
    let response = resize(&cluster, "2", "1Gi").await;
    response.assert_error(403, "Forbidden", "node \"missing\" not found");
}

#[tokio::test]
async fn pod_level_resize_needs_the_feature_if_the_node_declares_any() {
    const FEATURE: &str = "InPlacePodLevelResourcesVerticalScaling";
    let cluster = start("n1").await;
    let mut bound = pod("b");
    bound["spec"]["nodeName"] = "n1".into();
    bound["spec"]["resources"] = json!({"requests": {"cpu": "100m"}});
    cluster.call("POST", PODS, bound).await.ok();

    let path = format!("{PODS}/b/resize");
    let resize_with = async |features: &[&str], cpu: &str| {
        let status = json!({"status": {"declaredFeatures": features}});
        cluster
            .patch("/api/v1/nodes/n1/status", "merge-patch+json", status)
            .await
            .ok();
        let patch = json!({"spec": {"resources": {"requests": {"cpu": cpu}}}});
        cluster.patch(&path, "merge-patch+json", patch).await
    };
    let response = resize_with(&[], "200m").await;
    let warning = response.headers["warning"].to_str().unwrap();
    assert!(warning.contains("declares no features"), "{warning}");
    response.ok();

    let response = resize_with(&[FEATURE], "300m").await;
    assert!(!response.headers.contains_key("warning"));
    response.ok();

    let response = resize_with(&["ExtendWebSocketsToKubelet"], "400m").await;
    response.assert_error(403, "Forbidden", FEATURE);
}
