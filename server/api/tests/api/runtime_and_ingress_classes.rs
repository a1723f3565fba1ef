//! Runtime classes and what pods get from them; Ingresses in both versions, and their default class.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, pod};

const RUNTIMES: &str = "/apis/node.k8s.io/v1/runtimeclasses";
const NETWORKING: &str = "/apis/networking.k8s.io";

#[tokio::test]
async fn a_runtime_class_says_what_a_pod_costs_and_where_it_runs() {
    let cluster = Cluster::start().await;
    let mut wanted = pod("a");
    wanted["spec"]["runtimeClassName"] = "sandboxed".into();
    let answer = cluster.call("POST", PODS, wanted.clone()).await;
    let why = "pod rejected: RuntimeClass \"sandboxed\" not found";
    answer.refused(403, "Forbidden", why);
    let class = json!({"metadata": {"name": "sandboxed"}, "handler": "runc",
        "overhead": {"podFixed": {"cpu": "50m"}}, "scheduling": {"nodeSelector": {"sandbox": "yes"}}});
    cluster.call("POST", RUNTIMES, class).await.ok();
    let made = cluster.call("POST", PODS, wanted).await.ok();
    assert_eq!(made["spec"]["overhead"], json!({"cpu": "50m"}));
    assert_eq!(made["spec"]["nodeSelector"], json!({"sandbox": "yes"}));
    let mut other = pod("b");
    other["spec"]["overhead"] = json!({"cpu": "1"});
    let answer = cluster.call("POST", PODS, other).await;
    answer.refused(403, "Forbidden", "without corresponding RuntimeClass");
}

#[tokio::test]
async fn an_ingress_of_old_is_todays_and_gets_the_default_class() {
    let cluster = Cluster::start().await;
    let classes = format!("{NETWORKING}/v1/ingressclasses");
    for (name, default) in [("mine", "true"), ("other", "false")] {
        let class = json!({"spec": {"controller": "example.com/ingress"}, "metadata": {"name": name,
            "annotations": {"ingressclass.kubernetes.io/is-default-class": default}}});
        cluster.call("POST", &classes, class).await.ok();
    }
    let place = |version: &str| format!("{NETWORKING}/{version}/namespaces/default/ingresses");
    let old = json!({"metadata": {"name": "blog"}, "spec": {"rules": [{"host": "blog.example.com", "http":
        {"paths": [{"path": "/", "backend": {"serviceName": "blog-service", "servicePort": 3000}}]}}]}});
    let made = cluster.call("POST", &place("v1beta1"), old).await.ok();
    let backend =
        |ingress: &Value| ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"].clone();
    assert_eq!(
        backend(&made),
        json!({"serviceName": "blog-service", "servicePort": 3000})
    );
    let read = cluster.get(&format!("{}/blog", place("v1"))).await.ok();
    assert_eq!(
        backend(&read),
        json!({"service": {"name": "blog-service", "port": {"number": 3000}}})
    );
    assert_eq!(read["spec"]["ingressClassName"], "mine");
    let empty = json!({"metadata": {"name": "empty"}, "spec": {}});
    let answer = cluster.call("POST", &place("v1"), empty).await;
    answer.refused(422, "Invalid", "either `defaultBackend` or `rules`");
}
