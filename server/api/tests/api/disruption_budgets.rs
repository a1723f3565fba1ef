//! Tests for the eviction API and PodDisruptionBudgets.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, TestResponse, pod};

const BUDGETS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";

/// Creates running pods with the given `Ready` status.
async fn running(cluster: &Cluster, names: &[&str], ready: &str) {
    for name in names {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = "n1".into();
        cluster.call("POST", PODS, pod).await.ok();
        let status = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}});
        let path = format!("{PODS}/{name}/status");
        cluster.patch(&path, "merge-patch+json", status).await.ok();
    }
}

/// Creates a PodDisruptionBudget for the pods labelled `app=web`, and sets its status as the disruption controller
/// would.
async fn budget(cluster: &Cluster, name: &str, allowed: u32, healthy: u32) {
    let budget = json!({"metadata": {"name": name}, "spec": {"minAvailable": 2, "selector": {"matchLabels": {"app": "web"}}}});
    cluster.call("POST", BUDGETS, budget).await.ok();
    let status = json!({"status": {"observedGeneration": 1, "disruptionsAllowed": allowed,
        "currentHealthy": healthy, "desiredHealthy": 2, "expectedPods": 3}});
    let path = format!("{BUDGETS}/{name}/status");
    cluster.patch(&path, "merge-patch+json", status).await.ok();
}

async fn evict(cluster: &Cluster, name: &str) -> TestResponse {
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    let path = format!("{PODS}/{name}/eviction");
    cluster.call("POST", &path, eviction).await
}

fn cause(response: &TestResponse) -> &Value {
    &response.body["details"]["causes"][0]
}

#[tokio::test]
async fn concurrent_evictions_cannot_exceed_the_budget() {
    let cluster = Cluster::start().await;
    running(&cluster, &["a", "b", "c"], "True").await;
    budget(&cluster, "web", 1, 3).await;
    let responses = tokio::join!(
        evict(&cluster, "a"),
        evict(&cluster, "b"),
        evict(&cluster, "c")
    );
    let mut codes = [responses.0.code, responses.1.code, responses.2.code];
    codes.sort_unstable();
    assert_eq!(codes, [201, 429, 429]);
    let budget = cluster.get(&format!("{BUDGETS}/web")).await.ok();
    assert_eq!(budget["status"]["disruptionsAllowed"], 0);
    let disrupted_pods = budget["status"]["disruptedPods"].as_object().unwrap();
    let evicted = disrupted_pods.keys().next().unwrap();
    assert_eq!(disrupted_pods.len(), 1);
    // The evicted pod terminates gracefully and has the `DisruptionTarget` condition.
    let evicted = cluster.get(&format!("{PODS}/{evicted}")).await.ok();
    assert!(evicted["metadata"]["deletionTimestamp"].is_string());
    let conditions = evicted["status"]["conditions"].as_array().unwrap();
    assert!(conditions.iter().any(|it| it["type"] == "DisruptionTarget"));
}

#[tokio::test]
async fn rejected_eviction_reports_its_cause() {
    let cluster = Cluster::start().await;
    running(&cluster, &["a"], "True").await;
    budget(&cluster, "web", 0, 2).await;
    let rejected = evict(&cluster, "a").await;
    assert_eq!(cause(&rejected)["reason"], "DisruptionBudget");
    assert_eq!(
        cause(&rejected)["message"],
        "The disruption budget web needs 2 healthy pods and has 2 currently"
    );
    rejected.assert_error(
        429,
        "TooManyRequests",
        "Cannot evict pod as it would violate",
    );

    // After its spec changes, a PodDisruptionBudget allows no evictions until the disruption controller has processed
    // the change.
    let change = json!({"spec": {"minAvailable": 1}});
    let path = format!("{BUDGETS}/web");
    cluster.patch(&path, "merge-patch+json", change).await.ok();

    let rejected = evict(&cluster, "a").await;
    assert_eq!(
        (rejected.code, &rejected.headers["retry-after"]),
        (429, &"10".parse().unwrap())
    );

    // A pod that is covered by two PDBs cannot be evicted.
    budget(&cluster, "second", 5, 5).await;
    evict(&cluster, "a").await.assert_error(
        500,
        "InternalError",
        "more than one PodDisruptionBudget",
    );
}

#[tokio::test]
async fn unready_pods_follow_unhealthy_pod_eviction_policy() {
    let cluster = Cluster::start().await;
    running(&cluster, &["a", "b"], "False").await;
    cluster.call("POST", PODS, pod("pending")).await.ok();
    budget(&cluster, "web", 0, 1).await;
    assert_eq!(evict(&cluster, "pending").await.code, 201);
    assert_eq!(evict(&cluster, "a").await.code, 429);
    let change = json!({"spec": {"unhealthyPodEvictionPolicy": "AlwaysAllow"}});
    let path = format!("{BUDGETS}/web");
    cluster.patch(&path, "merge-patch+json", change).await.ok();
    assert_eq!(evict(&cluster, "a").await.code, 201);
    // An unready pod can be evicted when enough other pods are healthy.
    let change = json!({"spec": {"unhealthyPodEvictionPolicy": null}, "status": null});
    cluster.patch(&path, "merge-patch+json", change).await.ok();
    let status = json!({"status": {"currentHealthy": 2}});
    let path = format!("{path}/status");
    cluster.patch(&path, "merge-patch+json", status).await.ok();
    assert_eq!(evict(&cluster, "b").await.code, 201);
}
