//! Tests for ResourceQuota and LimitRange admission.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, SERVICES, config_map, pod};

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const LIMITS: &str = "/api/v1/namespaces/default/limitranges";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Creates a quota and activates it by copying its limits to the status, as the quota controller would.
async fn quota(cluster: &Cluster, name: &str, hard: Value) -> Value {
    let quota = json!({"metadata": {"name": name}, "spec": {"hard": hard}});
    cluster.call("POST", QUOTAS, quota).await.ok();
    status(cluster, name, json!({"hard": hard, "used": {}})).await
}

async fn status(cluster: &Cluster, name: &str, status: Value) -> Value {
    let path = format!("{QUOTAS}/{name}/status");
    let patch = json!({"status": status});
    let quota = cluster.patch(&path, "merge-patch+json", patch).await.ok();
    quota["status"]["used"].clone()
}

async fn used(cluster: &Cluster, name: &str) -> Value {
    let quota = cluster.get(&format!("{QUOTAS}/{name}")).await.ok();
    quota["status"]["used"].clone()
}

fn pod_requesting(name: &str, cpu: &str) -> Value {
    let mut pod = pod(name);
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    pod
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_creates_cannot_exceed_quota() {
    let cluster = Cluster::start().await;
    quota(&cluster, "few", json!({"count/configmaps": "5"})).await;
    let names: Vec<String> = (0..20).map(|index| format!("c{index}")).collect();
    let writes = names
        .iter()
        .map(|name| cluster.call("POST", CONFIG_MAPS, config_map(name, "1")));
    let responses = futures_util::future::join_all(writes).await;
    let codes = |code: u16| responses.iter().filter(|it| it.code == code).count();
    assert_eq!((codes(201), codes(403)), (5, 15));
    assert_eq!(
        used(&cluster, "few").await,
        json!({"count/configmaps": "5"})
    );
    let rejected = responses.into_iter().find(|it| it.code == 403).unwrap();
    rejected.assert_error(
        403,
        "Forbidden",
        "exceeded quota: few, requested: count/configmaps=1, used: count/configmaps=5, limited: count/configmaps=5",
    );
}

#[tokio::test]
async fn quota_usage_is_recomputed_on_status_writes() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", PODS, pod_requesting("early", "500m"))
        .await
        .ok();

    let hard = json!({"cpu": "1", "pods": "3", "services.nodeports": "1"});
    let before = quota(&cluster, "all", hard.clone()).await;
    let one = json!({"cpu": "500m", "pods": "1", "services.nodeports": "0"});
    assert_eq!(before, one);
    cluster
        .call("POST", PODS, pod("silent"))
        .await
        .assert_error(
            403,
            "Forbidden",
            "failed quota: all: must specify cpu for: app",
        );
    cluster
        .call("POST", PODS, pod_requesting("large", "501m"))
        .await
        .assert_error(
            403,
            "Forbidden",
            "requested: cpu=501m, used: cpu=500m, limited: cpu=1",
        );
    cluster
        .call("POST", PODS, pod_requesting("right", "500m"))
        .await
        .ok();

    let two = json!({"cpu": "1", "pods": "2", "services.nodeports": "0"});
    assert_eq!(used(&cluster, "all").await, two);
    // Write a ResourceQuota status whose usage omits the second pod, as a controller with a stale cache might. The API
    // server must still report the usage of both pods.
    let stale = json!({"hard": hard, "used": one});
    assert_eq!(status(&cluster, "all", stale.clone()).await, two);

    let path = format!("{PODS}/early");
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(status(&cluster, "all", stale).await, one);
    // An update that adds node ports to a Service is charged to the quota.
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    cluster.call("POST", SERVICES, service).await.ok();

    let grow = |ports: Value| json!({"spec": {"type": "NodePort", "ports": ports}});
    let path = format!("{SERVICES}/s");
    let two_ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}]);
    let response = cluster
        .patch(&path, "merge-patch+json", grow(two_ports))
        .await;
    response.assert_error(403, "Forbidden", "requested: services.nodeports=2");

    let one_port = json!([{"port": 80}]);
    cluster
        .patch(&path, "merge-patch+json", grow(one_port))
        .await
        .ok();
    assert_eq!(used(&cluster, "all").await["services.nodeports"], "1");
}

#[tokio::test]
async fn quota_takes_effect_once_its_status_is_set() {
    let cluster = Cluster::start().await;
    let quota = json!({"metadata": {"name": "new"}, "spec": {"hard": {"configmaps": "5"}}});
    cluster.call("POST", QUOTAS, quota).await.ok();
    // As in Kubernetes, a ResourceQuota is enforced only after the quota controller has filled in its status.
    let first = config_map("a", "1");
    cluster.call("POST", CONFIG_MAPS, first).await.ok();
    let counted = status(&cluster, "new", json!({"hard": {"configmaps": "1"}})).await;
    assert_eq!(counted, json!({"configmaps": "1"}));
    let second = config_map("b", "1");
    let response = cluster.call("POST", CONFIG_MAPS, second).await;
    response.assert_error(403, "Forbidden", "exceeded quota: new");
}

#[tokio::test]
async fn limit_range_defaults_and_enforces_limits() {
    let cluster = Cluster::start().await;
    let range = json!({"metadata": {"name": "small"}, "spec": {"limits": [
        {"type": "Container", "max": {"cpu": "1"}, "defaultRequest": {"cpu": "100m"}}]}});
    cluster.call("POST", LIMITS, range).await.ok();
    let defaulted = cluster.call("POST", PODS, pod("a")).await.ok();
    assert_eq!(
        defaulted["spec"]["containers"][0]["resources"],
        json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "1"}})
    );
    assert_eq!(defaulted["status"]["qosClass"], "Burstable");
    let mut large = pod_requesting("b", "1");
    large["spec"]["containers"][0]["resources"]["limits"] = json!({"cpu": "2"});
    cluster.call("POST", PODS, large).await.assert_error(
        403,
        "Forbidden",
        r#"pods "b" is forbidden: maximum cpu usage per Container is 1, but limit is 2"#,
    );
}

#[tokio::test]
async fn resize_is_charged_and_changes_only_resources() {
    let cluster = Cluster::start().await;
    let range = json!({"metadata": {"name": "small"}, "spec": {"limits": [
        {"type": "Container", "max": {"cpu": "2"}}]}});
    cluster.call("POST", LIMITS, range).await.ok();
    let mut pod = pod_requesting("a", "500m");
    pod["spec"]["containers"][0]["resources"]["limits"] = json!({"cpu": "1"});
    cluster.call("POST", PODS, pod).await.ok();
    quota(&cluster, "all", json!({"cpu": "1"})).await;

    let resize_patch = |requests: &str, limits: &str| {
        json!({"spec": {"containers": [{"name": "app", "image": "other:2", "resources":
            {"requests": {"cpu": requests}, "limits": {"cpu": limits}}}]}})
    };
    let patch = "strategic-merge-patch+json";
    let plain = format!("{PODS}/a");
    let resize = format!("{PODS}/a/resize");
    let response = cluster
        .patch(&plain, patch, resize_patch("600m", "1"))
        .await;
    response.assert_error(422, "Invalid", "pod updates may not change fields");
    let response = cluster
        .patch(&resize, patch, resize_patch("1100m", "2"))
        .await;
    response.assert_error(
        403,
        "Forbidden",
        "exceeded quota: all, requested: cpu=600m, used: cpu=500m, limited: cpu=1",
    );
    let response = cluster
        .patch(&resize, patch, resize_patch("600m", "3"))
        .await;
    response.assert_error(
        403,
        "Forbidden",
        "maximum cpu usage per Container is 2, but limit is 3",
    );

    let before = cluster.get(&resize).await.ok();
    let after = cluster
        .patch(&resize, patch, resize_patch("800m", "2"))
        .await
        .ok();
    let container = &after["spec"]["containers"][0];
    assert_eq!(container["resources"]["requests"], json!({"cpu": "800m"}));
    assert_eq!(container["image"], "hello:1");
    let generation = |pod: &Value| pod["metadata"]["generation"].as_i64();
    assert_eq!(generation(&after), generation(&before).map(|it| it + 1));
    assert_eq!(used(&cluster, "all").await, json!({"cpu": "800m"}));
    let stale_update = cluster.call("PUT", &resize, before).await;
    stale_update.assert_error(409, "Conflict", "the object has been modified");
}
