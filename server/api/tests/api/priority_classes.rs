//! Tests for PriorityClasses and the Priority admission plugin.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, pod};

const CLASSES: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";

#[tokio::test]
async fn priority_class_sets_pod_priority() {
    let cluster = Cluster::start().await;
    let system = cluster
        .get(&format!("{CLASSES}/system-node-critical"))
        .await;
    assert_eq!(system.ok()["value"], 2_000_001_000);

    let path = format!("{CLASSES}/system-cluster-critical");
    let response = cluster.call("DELETE", &path, Value::Null).await;
    response.assert_error(403, "Forbidden", "this is a system priority class");
    let mut unknown = pod("a");
    unknown["spec"]["priorityClassName"] = "gold".into();

    let response = cluster.call("POST", PODS, unknown.clone()).await;
    response.assert_error(
        403,
        "Forbidden",
        "no PriorityClass with name gold was found",
    );

    let class = |name: &str, value: i32, default: bool| json!({"metadata": {"name": name}, "value": value, "globalDefault": default, "preemptionPolicy": "Never"});
    cluster
        .call("POST", CLASSES, class("gold", 7, false))
        .await
        .ok();

    let created = cluster.call("POST", PODS, unknown).await.ok();
    assert_eq!(
        (
            &created["spec"]["priority"],
            &created["spec"]["preemptionPolicy"]
        ),
        (&json!(7), &json!("Never"))
    );
    cluster
        .call("POST", CLASSES, class("usual", 3, true))
        .await
        .ok();

    let response = cluster.call("POST", CLASSES, class("other", 4, true)).await;
    response.assert_error(
        403,
        "Forbidden",
        "PriorityClass usual is already marked as default",
    );

    let created = cluster.call("POST", PODS, pod("b")).await.ok();
    assert_eq!(created["spec"]["priorityClassName"], "usual");
    let path = format!("{CLASSES}/gold");
    let response = cluster
        .patch(&path, "merge-patch+json", json!({"value": 8}))
        .await;
    response.assert_error(422, "Invalid", "may not be changed in an update");
}
