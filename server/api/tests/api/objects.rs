//! Tests for the object lifecycle: create, update, patch, apply and delete.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::cluster::{
    CONFIG_MAPS, Cluster, DEPLOYMENTS, PODS, admin, config_map, deployment, pod, version,
};

#[tokio::test]
async fn create_get_update_and_delete() {
    let cluster = Cluster::start().await;
    let created = cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await;
    assert_eq!(created.code, 201);
    let created = created.body;
    assert_eq!(created["metadata"]["namespace"], "default");
    assert!(!created["metadata"]["uid"].as_str().unwrap().is_empty());
    assert_eq!(cluster.get(&format!("{CONFIG_MAPS}/a")).await.ok(), created);

    let mut changed = created.clone();
    changed["data"]["key"] = "2".into();
    let changed = cluster
        .call("PUT", &format!("{CONFIG_MAPS}/a"), changed)
        .await
        .ok();
    assert!(version(&changed) > version(&created));
    assert_eq!(changed["metadata"]["uid"], created["metadata"]["uid"]);
    cluster
        .call("PUT", &format!("{CONFIG_MAPS}/a"), created)
        .await
        .assert_error(409, "Conflict", "modified");

    let deleted = cluster
        .call("DELETE", &format!("{CONFIG_MAPS}/a"), Value::Null)
        .await
        .ok();
    assert_eq!(
        (deleted["kind"].as_str(), deleted["status"].as_str()),
        (Some("Status"), Some("Success"))
    );
    assert_eq!(deleted["details"]["uid"], changed["metadata"]["uid"]);
    assert_eq!(cluster.get(&format!("{CONFIG_MAPS}/a")).await.code, 404);
}

#[tokio::test]
async fn create_ignores_a_resource_version_that_names_no_revision() {
    let cluster = Cluster::start().await;
    for version in ["0", "v1"] {
        let object = json!({"metadata": {"name": version, "resourceVersion": version}});
        let created = cluster.call("POST", CONFIG_MAPS, object).await.ok();
        let assigned = created["metadata"]["resourceVersion"].as_str().unwrap();
        assert!(assigned.parse::<u64>().unwrap() > 0);
    }
}

#[tokio::test]
async fn names_are_generated() {
    let cluster = Cluster::start().await;
    let object = json!({"metadata": {"generateName": "made-"}});
    let one = cluster.call("POST", CONFIG_MAPS, object.clone()).await.ok();
    let other = cluster.call("POST", CONFIG_MAPS, object).await.ok();
    assert!(
        one["metadata"]["name"]
            .as_str()
            .unwrap()
            .starts_with("made-")
    );
    assert_ne!(one["metadata"]["name"], other["metadata"]["name"]);
}

#[tokio::test]
async fn no_op_write_is_not_committed() {
    let cluster = Cluster::start().await;
    let created = cluster
        .call("POST", DEPLOYMENTS, deployment("a"))
        .await
        .ok();
    let path = format!("{DEPLOYMENTS}/a");
    let before = cluster.replica.revision();
    let same = cluster.call("PUT", &path, created.clone()).await.ok();
    assert_eq!(version(&same), version(&created));
    cluster
        .patch(&path, "merge-patch+json", json!({"spec": {"replicas": 2}}))
        .await
        .ok();
    cluster
        .patch(
            &path,
            "strategic-merge-patch+json",
            json!({"spec": {"replicas": 2}}),
        )
        .await
        .ok();
    assert_eq!(cluster.replica.revision(), before);
}

#[tokio::test]
async fn dry_run_returns_result_without_persisting() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", CONFIG_MAPS, config_map("there", "1"))
        .await
        .ok();

    let before = cluster.replica.revision();
    let created = cluster
        .call("POST", &format!("{PODS}?dryRun=All"), pod("a"))
        .await
        .ok();
    assert_eq!(created["spec"]["serviceAccountName"], "default");

    let existing = format!("{CONFIG_MAPS}/there?dryRun=All");
    let patched = cluster
        .patch(&existing, "merge-patch+json", json!({"data": {"key": "2"}}))
        .await
        .ok();
    assert_eq!(patched["data"]["key"], "2");
    cluster
        .call(
            "POST",
            &format!("{CONFIG_MAPS}?dryRun=All"),
            config_map("there", "1"),
        )
        .await
        .assert_error(409, "AlreadyExists", "");
    cluster.call("DELETE", &existing, Value::Null).await.ok();
    cluster
        .call(
            "DELETE",
            &format!("{CONFIG_MAPS}/there"),
            json!({"dryRun": ["All"]}),
        )
        .await
        .ok();
    assert_eq!(
        cluster.get(&format!("{CONFIG_MAPS}/there")).await.ok()["data"]["key"],
        "1"
    );
    assert_eq!(cluster.replica.revision(), before);
}

#[tokio::test]
async fn all_patch_types_and_status_isolation() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", DEPLOYMENTS, deployment("a"))
        .await
        .ok();

    let path = format!("{DEPLOYMENTS}/a");
    let json_patch = json!([{"op": "replace", "path": "/spec/replicas", "value": 3}]);
    let object = cluster
        .patch(&path, "json-patch+json", json_patch)
        .await
        .ok();
    assert_eq!(
        (
            &object["spec"]["replicas"],
            &object["metadata"]["generation"]
        ),
        (&json!(3), &json!(2))
    );

    let merge = json!({"metadata": {"labels": {"x": "y"}}, "status": {"replicas": 9}});
    let object = cluster.patch(&path, "merge-patch+json", merge).await.ok();
    assert_eq!(object["metadata"]["labels"]["x"], "y");
    assert_eq!(object["metadata"]["generation"], 2);
    assert!(object["status"].get("replicas").is_none(), "{object}");

    let strategic =
        json!({"spec": {"template": {"spec": {"containers": [{"name": "side", "image": "s:1"}]}}}});
    let object = cluster
        .patch(&path, "strategic-merge-patch+json", strategic)
        .await
        .ok();
    assert_eq!(
        object["spec"]["template"]["spec"]["containers"]
            .as_array()
            .unwrap()
            .len(),
        2
    );

    let status = json!({"status": {"replicas": 2}, "spec": {"replicas": 7}});
    let object = cluster
        .patch(&format!("{path}/status"), "merge-patch+json", status)
        .await
        .ok();
    assert_eq!(
        (&object["status"]["replicas"], &object["spec"]["replicas"]),
        (&json!(2), &json!(3))
    );
}

#[tokio::test]
async fn scale_is_read_and_written() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", DEPLOYMENTS, deployment("a"))
        .await
        .ok();

    let path = format!("{DEPLOYMENTS}/a/scale");
    let mut scale = cluster.get(&path).await.ok();
    assert_eq!(
        (scale["kind"].as_str(), &scale["spec"]["replicas"]),
        (Some("Scale"), &json!(2))
    );
    scale["spec"]["replicas"] = 5.into();

    let scaled = cluster.call("PUT", &path, scale.clone()).await.ok();
    assert_eq!(scaled["spec"]["replicas"], 5);
    cluster
        .call("PUT", &path, scale)
        .await
        .assert_error(409, "Conflict", "modified");

    let patched = cluster
        .patch(&path, "merge-patch+json", json!({"spec": {"replicas": 1}}))
        .await
        .ok();
    assert_eq!(patched["spec"]["replicas"], 1);
    assert_eq!(
        cluster.get(&format!("{DEPLOYMENTS}/a")).await.ok()["spec"]["replicas"],
        1
    );
    cluster
        .patch(&path, "merge-patch+json", json!({"spec": {"replicas": -1}}))
        .await
        .assert_error(422, "Invalid", "spec.replicas");
}

#[tokio::test]
async fn apply_creates_updates_and_detects_conflicts() {
    let cluster = Cluster::start().await;
    let path = format!("{CONFIG_MAPS}/a");
    let created = cluster
        .apply(&path, "one", false, config_map("a", "1"))
        .await;
    assert_eq!(created.code, 201, "{}", created.body);

    let before = cluster.replica.revision();
    cluster
        .apply(&path, "one", false, config_map("a", "1"))
        .await
        .ok();
    assert_eq!(
        cluster.replica.revision(),
        before,
        "a repeated apply must not write"
    );
    cluster
        .apply(&path, "two", false, config_map("a", "2"))
        .await
        .assert_error(409, "Conflict", "conflict with \"one\"");

    let forced = cluster
        .apply(&path, "two", true, config_map("a", "2"))
        .await
        .ok();
    assert_eq!(forced["data"]["key"], "2");

    let mut without = config_map("a", "2");
    without.as_object_mut().unwrap().remove("data");
    let remaining = cluster.apply(&path, "two", false, without).await.ok();
    assert!(remaining.get("data").is_none(), "{remaining}");
}

#[tokio::test]
async fn finalizers_block_deletion() {
    let cluster = Cluster::start().await;
    let mut object = config_map("a", "1");
    object["metadata"]["finalizers"] = json!(["example.com/hold"]);
    cluster.call("POST", CONFIG_MAPS, object).await.ok();
    let path = format!("{CONFIG_MAPS}/a");
    let marked = cluster.call("DELETE", &path, Value::Null).await.ok();
    assert!(
        marked["metadata"]["deletionTimestamp"].is_string(),
        "{marked}"
    );
    let before = cluster.replica.revision();
    cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(cluster.replica.revision(), before);
    cluster
        .patch(
            &path,
            "merge-patch+json",
            json!({"metadata": {"finalizers": null}}),
        )
        .await
        .ok();
    assert_eq!(cluster.get(&path).await.code, 404);
}

#[tokio::test]
async fn propagation_policy_sets_finalizers() {
    let cluster = Cluster::start().await;
    for (name, policy, finalizer) in [
        ("f", "Foreground", "foregroundDeletion"),
        ("o", "Orphan", "orphan"),
    ] {
        cluster
            .call("POST", DEPLOYMENTS, deployment(name))
            .await
            .ok();
        let path = format!("{DEPLOYMENTS}/{name}");
        let marked = cluster
            .call("DELETE", &path, json!({"propagationPolicy": policy}))
            .await
            .ok();
        assert_eq!(marked["metadata"]["finalizers"], json!([finalizer]));
    }

    cluster
        .call("POST", DEPLOYMENTS, deployment("b"))
        .await
        .ok();
    cluster
        .call(
            "DELETE",
            &format!("{DEPLOYMENTS}/b"),
            json!({"propagationPolicy": "Background"}),
        )
        .await
        .ok();
    assert_eq!(cluster.get(&format!("{DEPLOYMENTS}/b")).await.code, 404);
}

#[tokio::test]
async fn preconditions_guard_deletions() {
    let cluster = Cluster::start().await;
    let created = cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let path = format!("{CONFIG_MAPS}/a");
    let other = json!({"preconditions": {"uid": "other"}});
    cluster.call("DELETE", &path, other).await.assert_error(
        409,
        "Conflict",
        "Precondition failed: UID",
    );
    let old = json!({"preconditions": {"resourceVersion": "1"}});
    cluster.call("DELETE", &path, old).await.assert_error(
        409,
        "Conflict",
        "Precondition failed: ResourceVersion",
    );
    let right = json!({"preconditions": {"uid": created["metadata"]["uid"], "resourceVersion": created["metadata"]["resourceVersion"]}});
    cluster.call("DELETE", &path, right).await.ok();
}

fn binding(node: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Binding", "target": {"kind": "Node", "name": node}})
}

#[tokio::test]
async fn scheduled_pods_are_deleted_gracefully() {
    let cluster = Cluster::start().await;
    cluster.call("POST", PODS, pod("pending")).await.ok();
    cluster
        .call("DELETE", &format!("{PODS}/pending"), Value::Null)
        .await
        .ok();
    assert_eq!(cluster.get(&format!("{PODS}/pending")).await.code, 404);

    cluster.call("POST", PODS, pod("a")).await.ok();
    let path = format!("{PODS}/a");
    let bound = cluster
        .call("POST", &format!("{path}/binding"), binding("n1"))
        .await;
    assert_eq!(
        (bound.code, bound.body["status"].as_str()),
        (201, Some("Success"))
    );
    cluster
        .call("POST", &format!("{path}/binding"), binding("n2"))
        .await
        .assert_error(409, "Conflict", "already assigned");
    let marked = cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 30);
    let shorter = cluster
        .call("DELETE", &path, json!({"gracePeriodSeconds": 3}))
        .await
        .ok();
    assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 3);
    let deleted = cluster
        .call("DELETE", &path, json!({"gracePeriodSeconds": 0}))
        .await
        .ok();
    assert_eq!(deleted["metadata"]["name"], "a");
    assert_eq!(cluster.get(&path).await.code, 404);

    cluster.call("POST", PODS, pod("e")).await.ok();
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "e"}});
    assert_eq!(
        cluster
            .call("POST", &format!("{PODS}/e/eviction"), eviction)
            .await
            .code,
        201
    );
    assert_eq!(cluster.get(&format!("{PODS}/e")).await.code, 404);
}

#[tokio::test]
async fn terminating_namespace_rejects_creates_until_finalized() {
    let cluster = Cluster::start().await;
    cluster
        .call(
            "POST",
            "/api/v1/namespaces",
            json!({"metadata": {"name": "team"}}),
        )
        .await
        .ok();
    let pods = "/api/v1/namespaces/team/pods";
    cluster.call("POST", pods, pod("a")).await.ok();
    let marked = cluster
        .call("DELETE", "/api/v1/namespaces/team", Value::Null)
        .await
        .ok();
    assert_eq!(marked["status"]["phase"], "Terminating");
    cluster.call("POST", pods, pod("b")).await.assert_error(
        403,
        "Forbidden",
        "pods \"b\" is forbidden: unable to create new content in namespace team because it is being terminated",
    );
    let mut finalized = cluster.get("/api/v1/namespaces/team").await.ok();
    finalized["spec"]["finalizers"] = json!([]);
    cluster
        .call("PUT", "/api/v1/namespaces/team/finalize", finalized)
        .await
        .ok();
    assert_eq!(cluster.get("/api/v1/namespaces/team").await.code, 404);
}

#[tokio::test]
async fn concurrent_patches_all_apply() {
    let cluster = Arc::new(Cluster::start().await);
    cluster
        .call("POST", CONFIG_MAPS, json!({"metadata": {"name": "a"}}))
        .await
        .ok();
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..8 {
        let cluster = cluster.clone();
        tasks.spawn(async move {
            let patch = json!({"data": {format!("key-{writer}"): "x"}});
            cluster
                .patch(&format!("{CONFIG_MAPS}/a"), "merge-patch+json", patch)
                .await
                .ok();
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let object = cluster.get(&format!("{CONFIG_MAPS}/a")).await.ok();
    assert_eq!(object["data"].as_object().unwrap().len(), 8);
}

#[tokio::test]
async fn both_event_apis_share_storage() {
    let cluster = Cluster::start().await;
    let event = json!({
        "metadata": {"name": "e", "namespace": "default"},
        "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"},
        "reason": "Started", "message": "it runs", "type": "Normal",
    });
    cluster
        .call("POST", "/api/v1/namespaces/default/events", event)
        .await
        .ok();
    let path = "/apis/events.k8s.io/v1/namespaces/default/events";
    let served = cluster.get(&format!("{path}/e")).await.ok();
    assert_eq!(
        (&served["note"], &served["apiVersion"]),
        (&json!("it runs"), &json!("events.k8s.io/v1"))
    );
    let old = json!({"metadata": {"name": "f"}, "regarding": {"kind": "Pod", "name": "p", "namespace": "default"},
        "type": "Normal", "deprecatedCount": 1});
    let rejected = cluster.call("POST", path, old).await;
    rejected.assert_error(422, "Invalid", "count: Invalid value");
    let listed = cluster
        .get(&format!("{path}?fieldSelector=reason=Started"))
        .await
        .ok();
    assert_eq!(listed["items"][0]["regarding"]["name"], "p");
}

/// The dashboard's editor sends a YAML response back as a request body.
#[tokio::test]
async fn a_yaml_response_keeps_its_meaning_as_a_request_body() {
    let cluster = Cluster::start().await;
    let data = json!({"a": "é", "on": "no", "b": "1_000", "c": "0755", "d": "<<", "e": "yes\n", "y": "true"});
    let object = json!({"metadata": {"name": "a"}, "data": data}).to_string();
    let accept_yaml = [("accept", "application/yaml")];
    let created = cluster
        .send(Some(admin()), "POST", CONFIG_MAPS, &accept_yaml, object)
        .await;

    let yaml = created.body.as_str().unwrap().to_owned();
    let path = format!("{CONFIG_MAPS}/a");
    let send_yaml = [("content-type", "application/yaml")];
    let updated = cluster
        .send(Some(admin()), "PUT", &path, &send_yaml, yaml)
        .await;
    assert_eq!(updated.body["data"], data, "{}", updated.body);
}

#[tokio::test]
async fn yaml_and_table_responses_are_supported() {
    let cluster = Cluster::start().await;
    let yaml = "metadata:\n  name: a\ndata:\n  key: value\n";
    let headers = [
        ("content-type", "application/yaml"),
        ("accept", "application/yaml"),
    ];
    let created = cluster
        .send(Some(admin()), "POST", CONFIG_MAPS, &headers, yaml)
        .await;
    assert_eq!(created.code, 201);
    assert!(
        created.body.as_str().unwrap().contains("key: value"),
        "{}",
        created.body
    );

    let accept = [(
        "accept",
        "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
    )];
    let table = cluster
        .send(Some(admin()), "GET", CONFIG_MAPS, &accept, "")
        .await
        .ok();
    assert_eq!(table["kind"], "Table");
    assert_eq!(table["rows"][0]["cells"][0], "a");

    let accept = [(
        "accept",
        "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io",
    )];
    let list = cluster
        .send(Some(admin()), "GET", CONFIG_MAPS, &accept, "")
        .await
        .ok();
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert!(list["items"][0].get("data").is_none());
    cluster
        .send(
            Some(admin()),
            "GET",
            CONFIG_MAPS,
            &[("accept", "image/png")],
            "",
        )
        .await
        .assert_error(406, "NotAcceptable", "");
}

#[tokio::test]
async fn delete_collection_honours_selectors() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c"] {
        let mut object = config_map(name, "1");
        object["metadata"]["labels"] = json!({"keep": if name == "b" { "yes" } else { "no" }});
        cluster.call("POST", CONFIG_MAPS, object).await.ok();
    }
    let path = format!("{CONFIG_MAPS}?labelSelector=keep=no");
    let deleted = cluster.call("DELETE", &path, Value::Null).await.ok();
    assert_eq!(deleted["items"].as_array().unwrap().len(), 2);
    let remaining = cluster.get(CONFIG_MAPS).await.ok();
    assert_eq!(remaining["items"].as_array().unwrap().len(), 1);
    assert_eq!(remaining["items"][0]["metadata"]["name"], "b");
}

#[tokio::test]
async fn create_on_update_matches_kubernetes() {
    let cluster = Cluster::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let events = "/api/v1/namespaces/default/events";
    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let lease =
        json!({"metadata": {"name": "l", "resourceVersion": "3"}, "spec": {"holderIdentity": "a"}});
    let event = json!({"metadata": {"name": "e"}, "reason": "Tested",
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"}});
    let role = json!({"metadata": {"name": "r"}, "rules": []});
    for (path, object) in [(leases, &lease), (events, &event), (roles, &role)] {
        let name = object["metadata"]["name"].as_str().unwrap();
        let created = cluster
            .call("PUT", &format!("{path}/{name}"), object.clone())
            .await;
        assert_eq!(created.code, 201, "{path}: {}", created.body);
        assert!(created.body["metadata"]["uid"].is_string());
    }

    for (path, object) in [
        (CONFIG_MAPS, config_map("c", "1")),
        (PODS, pod("c")),
        (DEPLOYMENTS, deployment("c")),
    ] {
        cluster
            .call("PUT", &format!("{path}/c"), object)
            .await
            .assert_error(404, "NotFound", "\"c\" not found");
    }

    // A PUT with a UID refers to one specific existing object, so the PUT does not create the object if it is missing.
    let mut deleted = lease.clone();
    deleted["metadata"]["name"] = "gone".into();
    deleted["metadata"]["uid"] = "u".into();
    cluster
        .call("PUT", &format!("{leases}/gone"), deleted)
        .await
        .assert_error(409, "Conflict", "Precondition failed: UID");

    // Updating a Lease requires a resourceVersion.
    let unconditional = json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "b"}});
    cluster
        .call("PUT", &format!("{leases}/l"), unconditional)
        .await
        .assert_error(
            422,
            "Invalid",
            "metadata.resourceVersion: Invalid value: 0: must be specified for an update",
        );
}

#[tokio::test]
async fn ephemeral_containers_are_kept_with_their_defaults() {
    let cluster = Cluster::start().await;
    cluster.call("POST", PODS, pod("a")).await.ok();
    let path = format!("{PODS}/a/ephemeralcontainers");
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "busybox"}]}});
    let patched = cluster
        .patch(&path, "strategic-merge-patch+json", debug)
        .await
        .ok();
    let container = &patched["spec"]["ephemeralContainers"][0];
    assert_eq!(container["terminationMessagePath"], "/dev/termination-log");
    assert_eq!(container["imagePullPolicy"], "Always");
    let other = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "other"}]}});
    cluster
        .patch(&path, "strategic-merge-patch+json", other)
        .await
        .assert_error(
            422,
            "Invalid",
            "existing ephemeral containers \"debug\" may not be changed",
        );
}

#[tokio::test]
async fn an_empty_store_is_at_a_version_that_can_be_watched() {
    let directory = tempfile::tempdir().unwrap();
    let replica = crate::cluster::replica(directory.path()).await;
    assert_eq!(replica.revision(), 1);
}
