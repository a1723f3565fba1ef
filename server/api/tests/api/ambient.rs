//! Tests for ambient mode admission: the enrollment annotation and warnings.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, TestResponse, pod};

const LABEL: &str = "istio.io/dataplane-mode";
const MARK: &str = "mesh.trireme.io/created-ambient";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

/// Asserts that the response has exactly one warning per expected substring, in order, and returns its body.
#[track_caller]
fn assert_warnings(response: TestResponse, expected: &[&str]) -> Value {
    let all = response.headers.get_all("warning").iter();
    let all: Vec<&str> = all.map(|it| it.to_str().unwrap()).collect();
    let all_match = all
        .iter()
        .zip(expected)
        .all(|(it, expected)| it.contains(expected));
    assert!(all_match && all.len() == expected.len(), "{all:#?}");
    response.ok()
}

async fn label_default(cluster: &Cluster, labels: Value) -> TestResponse {
    let patch = json!({"metadata": {"labels": labels}});
    cluster
        .patch("/api/v1/namespaces/default", "merge-patch+json", patch)
        .await
}

fn pod_with_sidecar_features(name: &str) -> Value {
    let mut pod = pod(name);
    pod["metadata"]["labels"]["istio.io/use-waypoint"] = "waypoint".into();
    pod["metadata"]["annotations"] =
        json!({"sidecar.istio.io/userVolume": "[]", "sidecar.istio.io/inject": "false"});
    pod["spec"]["volumes"] = json!([{"name": "workload-socket", "emptyDir": {}}]);
    pod["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 15006}, {"containerPort": 15001, "protocol": "UDP"}]);
    pod
}

const SIDECAR_WARNINGS: [&str; 3] = [
    "userVolume]: has no effect without a sidecar",
    "Workload API",
    "port 15006 of container app",
];

fn deployment(name: &str, pod: &Value) -> Value {
    let mut template = json!({"metadata": pod["metadata"], "spec": pod["spec"]});
    template["metadata"]["name"].take();
    json!({"metadata": {"name": name}, "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}})
}

#[tokio::test]
async fn pods_enrolled_by_namespace_are_annotated() {
    let cluster = Cluster::start().await;
    let is_marked = async |pod: Value, expected: &[&str]| {
        let created = assert_warnings(cluster.call("POST", PODS, pod).await, expected);
        created["metadata"]["annotations"][MARK].is_string()
    };
    let labelled = |name: &str, label: &str, value: &str| {
        let mut pod = pod(name);
        pod["metadata"]["labels"][label] = value.into();
        pod
    };
    assert!(!is_marked(pod("before"), &[]).await);
    assert_warnings(
        label_default(&cluster, json!({LABEL: "ambient"})).await,
        &[],
    );
    assert!(is_marked(pod("enrolled"), &[]).await);
    assert!(
        is_marked(
            labelled("misspelt", LABEL, "off"),
            &["has no effect; valid values are"]
        )
        .await
    );
    assert!(!is_marked(labelled("out", LABEL, "none"), &[]).await);
    assert!(!is_marked(labelled("sidecar", "sidecar.istio.io/inject", "true"), &[]).await);
    let mut host = pod("host");
    host["spec"]["hostNetwork"] = true.into();
    assert!(!is_marked(host, &["it uses the host network"]).await);
}

#[tokio::test]
async fn sidecar_only_features_produce_warnings() {
    let cluster = Cluster::start().await;
    assert_warnings(
        cluster
            .call("POST", PODS, pod_with_sidecar_features("old"))
            .await,
        &[],
    );
    assert_warnings(
        label_default(&cluster, json!({LABEL: "ambient"})).await,
        &SIDECAR_WARNINGS,
    );
    assert_warnings(
        cluster
            .call("POST", PODS, pod_with_sidecar_features("new"))
            .await,
        &SIDECAR_WARNINGS,
    );
    assert_warnings(
        cluster
            .call(
                "POST",
                DEPLOYMENTS,
                deployment("a", &pod_with_sidecar_features("a")),
            )
            .await,
        &SIDECAR_WARNINGS,
    );
    // Scaling the Deployment does not change its pod template, so the warnings about sidecar-only features are not
    // repeated.
    let scale = json!({"spec": {"replicas": 2}});
    assert_warnings(
        cluster
            .patch(&format!("{DEPLOYMENTS}/a"), "merge-patch+json", scale)
            .await,
        &[],
    );

    let rules = "/apis/networking.istio.io/v1/namespaces/default/destinationrules";
    let tls = json!({"mode": "MUTUAL", "clientCertificate": "/c", "privateKey": "/k", "caCertificates": "system"});
    let rule = json!({"metadata": {"name": "r"}, "spec": {"host": "*.example.com", "trafficPolicy": {"tls": tls}}});
    let response = cluster.call("POST", rules, rule).await;
    let headers = format!("{:?}", response.headers);
    let files = "spec.trafficPolicy.tls.clientCertificate, spec.trafficPolicy.tls.privateKey: file paths require a sidecar";
    assert!(headers.contains(&format!("\\\"{files}")), "{headers}");

    // Once the namespace also enables sidecar injection, sidecar annotations in a pod template cause no warnings,
    // because the pods will get a sidecar.
    let both = label_default(&cluster, json!({"istio-injection": "enabled"})).await;
    assert_warnings(both, &["also enables sidecar injection"]);
    let mut with_sidecar = pod("b");
    with_sidecar["metadata"]["annotations"] = json!({"sidecar.istio.io/proxyCPU": "1"});
    assert_warnings(
        cluster
            .call("POST", DEPLOYMENTS, deployment("b", &with_sidecar))
            .await,
        &[],
    );
}
