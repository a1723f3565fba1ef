//! Tests for API Priority and Fairness: dispatching, queueing and rejection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::poll;
use serde_json::{Value, json};
use trireme_api::Identity;

use crate::cluster::{CONFIG_MAPS, Cluster, PODS, TestResponse, config_map, pod};

const GROUP: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";

fn user(name: &str) -> Identity {
    Identity::new(name, [""; 0])
}

/// Grants cluster-admin to the users.
async fn allow(cluster: &Cluster, users: &[&str]) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    let subject = |name: &&str| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name});
    let binding = json!({"metadata": {"name": "everything"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": users.iter().map(subject).collect::<Vec<_>>()});
    cluster.call("POST", rbac, binding).await.ok();
}

async fn metrics(cluster: &Cluster) -> String {
    match cluster.get("/metrics").await.ok() {
        Value::String(text) => text,
        other => panic!("{other}"),
    }
}

/// Returns a flow control metric for a FlowSchema and priority level, or `None` if the schema is not active.
async fn metric_value(cluster: &Cluster, name: &str, level: &str, schema: &str) -> Option<u64> {
    let row = format!(
        "apiserver_flowcontrol_{name}{{priority_level=\"{level}\",flow_schema=\"{schema}\"}} "
    );
    let text = metrics(cluster).await;
    let value = text.lines().find_map(|line| line.strip_prefix(&row))?;
    Some(value.parse().unwrap())
}

/// Assigns a user to the `catch-all` level, which rejects requests instead of queueing them. Returns the UID of the new
/// FlowSchema.
pub async fn assign_to_catch_all(cluster: &Cluster, name: &str) -> String {
    let every = json!(["*"]);
    let schema = json!({"metadata": {"name": name}, "spec": {
        "priorityLevelConfiguration": {"name": "catch-all"}, "matchingPrecedence": 50,
        "rules": [{"subjects": [{"kind": "User", "user": {"name": name}}], "resourceRules": [{
            "verbs": every, "apiGroups": every, "resources": every, "namespaces": every, "clusterScope": true}]}]}});
    let path = format!("{GROUP}/flowschemas");
    let created = cluster.call("POST", &path, schema).await.ok();
    while metric_value(cluster, "dispatched_requests_total", "catch-all", name)
        .await
        .is_none()
    {
        tokio::task::yield_now().await;
    }
    created["metadata"]["uid"].as_str().unwrap().to_owned()
}

fn header<'a>(response: &'a TestResponse, name: &str) -> &'a str {
    response.headers[name].to_str().unwrap()
}

#[tokio::test]
async fn excess_requests_get_429_with_retry_after() {
    let cluster = Cluster::with(|config| config.limits.max_requests = 0).await;
    allow(&cluster, &["eve"]).await;
    let uid = assign_to_catch_all(&cluster, "eve").await;
    let rejected = cluster.as_user(&user("eve"), "POST", PODS, pod("a")).await;
    assert_eq!(header(&rejected, "retry-after"), "1");
    assert_eq!(header(&rejected, "x-kubernetes-pf-flowschema-uid"), uid);
    let level = format!("{GROUP}/prioritylevelconfigurations/catch-all");
    let level = cluster.get(&level).await.ok();
    assert_eq!(
        header(&rejected, "x-kubernetes-pf-prioritylevel-uid"),
        level["metadata"]["uid"]
    );
    rejected.assert_error(
        429,
        "TooManyRequests",
        "Too many requests, please try again later.",
    );
    let sample = "apiserver_flowcontrol_rejected_requests_total{priority_level=\"catch-all\",flow_schema=\"eve\",reason=\"concurrency-limit\"} 1";
    assert!(metrics(&cluster).await.contains(sample));
    // Requests from system components and administrators are exempt from API Priority and Fairness, so this request
    // succeeds.
    cluster.call("POST", PODS, pod("a")).await.ok();
}

#[tokio::test]
async fn default_flow_schemas_and_levels_exist() {
    let cluster = Cluster::start().await;
    let table = async |plural: &str| {
        let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
        let path = format!("{GROUP}/{plural}");
        let admin = Some(crate::cluster::admin());
        let table = cluster.send(admin, "GET", &path, &accept, "").await.ok();
        let columns = table["columnDefinitions"].as_array().unwrap();
        let columns: Vec<&str> = columns
            .iter()
            .map(|it| it["name"].as_str().unwrap())
            .collect();
        (columns.join(" "), table["rows"].as_array().unwrap().clone())
    };

    let cells = |rows: &[Value], name: &str| {
        let row = rows.iter().find(|row| row["cells"][0] == name).unwrap();
        row["cells"].as_array().unwrap().clone()
    };
    let (columns, rows) = table("flowschemas").await;
    assert_eq!(
        columns,
        "Name PriorityLevel MatchingPrecedence DistinguisherMethod Age MissingPL"
    );
    assert_eq!(rows.len(), 11);

    let accounts = cells(&rows, "service-accounts");
    let expected = json!(["service-accounts", "workload-low", 9000, "ByUser"]);
    assert_eq!(json!(accounts[..4]), expected);
    let (columns, rows) = table("prioritylevelconfigurations").await;
    assert_eq!(
        columns,
        "Name Type NominalConcurrencyShares Queues HandSize QueueLengthLimit Age"
    );
    assert_eq!(rows.len(), 8);

    let expected = json!(["workload-low", "Limited", 100, 128, 6, 50]);
    assert_eq!(json!(cells(&rows, "workload-low")[..6]), expected);
    // The spec of the mandatory `catch-all` FlowSchema cannot be changed.
    let path = format!("{GROUP}/flowschemas/catch-all");
    let patch = json!({"spec": {"matchingPrecedence": 7}});
    cluster
        .patch(&path, "merge-patch+json", patch)
        .await
        .assert_error(
            422,
            "Invalid",
            "spec of 'catch-all' must equal the fixed value",
        );
}

#[tokio::test]
async fn cancelled_request_releases_its_seat() {
    let cluster = Cluster::start().await;
    allow(&cluster, &["eve"]).await;
    let executing = async || {
        let level = "global-default";
        metric_value(&cluster, "current_executing_requests", level, level).await
    };
    // This request blocks, waiting for a resourceVersion that is never reached.
    let path = format!("{CONFIG_MAPS}?resourceVersion=999999999");
    let eve = user("eve");
    let mut request = Box::pin(cluster.as_user(&eve, "GET", &path, Value::Null));
    while executing().await != Some(1) {
        assert!(poll!(request.as_mut()).is_pending());
    }
    drop(request);
    assert_eq!(executing().await, Some(0));
}

/// Tests that a client that floods the server does not starve a quiet client. The quiet client's delay is measured in
/// requests that the flooding client completes in the meantime. Unlike a limit in seconds, this bound holds on any
/// machine.
#[tokio::test]
async fn flooding_client_does_not_starve_another() {
    const LOOPS: usize = 250;
    let cluster = Cluster::with(|config| config.limits.max_requests = 10).await;
    allow(&cluster, &["flood", "quiet"]).await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();

    let cluster = Arc::new(cluster);
    let completed = Arc::new(AtomicUsize::new(0));
    let done = Arc::new(AtomicBool::new(false));
    let mut loops = tokio::task::JoinSet::new();
    for _ in 0..LOOPS {
        let cluster = cluster.clone();
        let completed = completed.clone();
        let done = done.clone();
        loops.spawn(async move {
            let flood = user("flood");
            while !done.load(Ordering::Acquire) {
                let list = cluster.as_user(&flood, "GET", CONFIG_MAPS, Value::Null);
                list.await.ok();
                completed.fetch_add(1, Ordering::AcqRel);
            }
        });
    }

    let level = "global-default";
    let waiting = async || metric_value(&cluster, "current_inqueue_requests", level, level).await;
    while waiting().await.unwrap_or_default() < LOOPS as u64 / 2 {
        tokio::task::yield_now().await;
    }

    let quiet = user("quiet");
    for _ in 0..20 {
        let before = completed.load(Ordering::Acquire);
        let path = format!("{CONFIG_MAPS}/a");
        cluster
            .as_user(&quiet, "GET", &path, Value::Null)
            .await
            .ok();
        let meanwhile = completed.load(Ordering::Acquire) - before;
        // With a single FIFO queue instead of fair queuing, the quiet client's request would wait behind nearly all of
        // the flooding client's `LOOPS` concurrent requests.
        assert!(
            meanwhile < LOOPS / 2,
            "{meanwhile} requests completed first"
        );
    }

    done.store(true, Ordering::Release);
    while let Some(ended) = loops.join_next().await {
        ended.unwrap();
    }
}
