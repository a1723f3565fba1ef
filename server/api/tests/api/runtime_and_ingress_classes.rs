//! Tests for RuntimeClass admission, Ingress API versions and the default IngressClass.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, pod};

const RUNTIMES: &str = "/apis/node.k8s.io/v1/runtimeclasses";
const NETWORKING: &str = "/apis/networking.k8s.io";

#[tokio::test]
async fn runtime_class_sets_overhead_and_node_selector() {
    let cluster = Cluster::start().await;
    let mut sandboxed_pod = pod("a");
    sandboxed_pod["spec"]["runtimeClassName"] = "sandboxed".into();
    let response = cluster.call("POST", PODS, sandboxed_pod.clone()).await;
    let message = "pod rejected: RuntimeClass \"sandboxed\" not found";
    response.assert_error(403, "Forbidden", message);
    let class = json!({"metadata": {"name": "sandboxed"}, "handler": "runc",
        "overhead": {"podFixed": {"cpu": "50m"}}, "scheduling": {"nodeSelector": {"sandbox": "yes"}}});
    cluster.call("POST", RUNTIMES, class).await.ok();
    let created = cluster.call("POST", PODS, sandboxed_pod).await.ok();
    assert_eq!(created["spec"]["overhead"], json!({"cpu": "50m"}));
    assert_eq!(created["spec"]["nodeSelector"], json!({"sandbox": "yes"}));
    let mut other = pod("b");
    other["spec"]["overhead"] = json!({"cpu": "1"});
    let response = cluster.call("POST", PODS, other).await;
    response.assert_error(403, "Forbidden", "without corresponding RuntimeClass");
}

#[tokio::test]
async fn v1beta1_ingress_is_converted_and_gets_the_default_class() {
    let cluster = Cluster::start().await;
    let classes = format!("{NETWORKING}/v1/ingressclasses");
    for (name, default) in [("mine", "true"), ("other", "false")] {
        let class = json!({"spec": {"controller": "example.com/ingress"}, "metadata": {"name": name,
            "annotations": {"ingressclass.kubernetes.io/is-default-class": default}}});
        cluster.call("POST", &classes, class).await.ok();
    }

    let collection = |version: &str| format!("{NETWORKING}/{version}/namespaces/default/ingresses");
    let old = json!({"metadata": {"name": "blog"}, "spec": {"rules": [{"host": "blog.example.com", "http":
        {"paths": [{"path": "/", "backend": {"serviceName": "blog-service", "servicePort": 3000}}]}}]}});
    let created = cluster.call("POST", &collection("v1beta1"), old).await.ok();
    let backend =
        |ingress: &Value| ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"].clone();
    assert_eq!(
        backend(&created),
        json!({"serviceName": "blog-service", "servicePort": 3000})
    );

    let read = cluster
        .get(&format!("{}/blog", collection("v1")))
        .await
        .ok();
    assert_eq!(
        backend(&read),
        json!({"service": {"name": "blog-service", "port": {"number": 3000}}})
    );
    assert_eq!(read["spec"]["ingressClassName"], "mine");

    let empty = json!({"metadata": {"name": "empty"}, "spec": {}});
    let response = cluster.call("POST", &collection("v1"), empty).await;
    response.assert_error(422, "Invalid", "either `defaultBackend` or `rules`");
}
