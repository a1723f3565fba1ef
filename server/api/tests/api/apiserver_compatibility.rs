//! Details that clients rely on and no document tells: what is expected here is what kube-apiserver does.

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use trireme_model::protobuf;

use crate::cluster::{
    CONFIG_MAPS, Cluster, DEPLOYMENTS, PATIENCE, PODS, admin, config_map, deployment, pod, version,
};

const TABS: &str = "/apis/example.com/v1/tabs";

async fn with_tabs() -> Cluster {
    let version = |name: &str, fields: Value| {
        json!({"name": name, "served": true, "storage": name == "v1",
        "schema": {"openAPIV3Schema": {"type": "object", "properties": fields}}})
    };
    let first = json!({"count": {"type": "integer", "format": "int32"}, "long": {"type": "integer"},
        "share": {"type": "number", "format": "float", "multipleOf": 0.1},
        "values": {"x-kubernetes-preserve-unknown-fields": true}});
    let second = json!({"count": {"type": "integer"}, "newer": {"type": "string"}});
    let definition = json!({"metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "tabs", "kind": "Tab"}, "versions": [version("v1", first), version("v2", second)]}});
    let cluster = Cluster::start().await;
    cluster.define(definition).await;
    cluster
}

fn tab(field: &str, value: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": "a"}, field: value})
}

#[tokio::test]
async fn what_a_client_in_go_writes_back_is_no_change() {
    let cluster = Cluster::start().await;
    let mut wordy = pod("a");
    wordy["spec"]["hostNetwork"] = false.into();
    wordy["spec"]["enableServiceLinks"] = false.into();
    wordy["spec"]["containers"][0]["args"] = json!([]);
    let made = cluster.call("POST", PODS, wordy.clone()).await.ok();
    assert_eq!(made["spec"].get("hostNetwork"), None);
    assert_eq!(made["spec"]["enableServiceLinks"], false);

    // What the cluster writes itself keeps its zeros, as what earlier releases have stored.
    wordy["metadata"]["name"] = "b".into();
    let server = trireme_api::Identity::new("system:apiserver", [trireme_api::MASTERS]);
    let made = cluster.as_user(&server, "POST", PODS, wordy).await.ok();
    assert_eq!(made["spec"]["hostNetwork"], false);
    let (path, bytes) = (format!("{PODS}/b"), protobuf::encode(&made).unwrap());
    let back = cluster
        .send(Some(admin()), "PUT", &path, &[], bytes)
        .await
        .ok();
    assert_eq!(version(&back), version(&made));
}

#[tokio::test]
async fn a_watch_can_be_read_in_protobuf() {
    let cluster = Cluster::start().await;
    let made = cluster.call("POST", PODS, pod("a")).await.ok();
    let request = Request::get(format!("{PODS}?watch=true")).header("accept", protobuf::MEDIA_TYPE);
    let mut body = cluster
        .raw(Some(admin()), request.body(Bytes::new()).unwrap())
        .await
        .into_body();
    let frame = tokio::time::timeout(PATIENCE, body.frame()).await.unwrap();
    let bytes = frame.unwrap().unwrap().into_data().unwrap();
    assert_eq!(bytes[..4], (bytes.len() as u32 - 4).to_be_bytes());
    assert!(bytes[4..].starts_with(b"\x0a\x05ADDED\x12"));
    assert!(bytes.ends_with(&protobuf::encode(&made).unwrap()));
}

#[tokio::test]
async fn merged_lists_are_in_kubernetes_order() {
    let cluster = Cluster::start().await;
    let with = |names: &str| {
        let mut object = deployment("a");
        let variables = names.chars().map(|name| json!({"name": name}));
        object["spec"]["template"]["spec"]["containers"][0]["env"] = variables.collect();
        object
    };
    cluster.call("POST", DEPLOYMENTS, with("abcdd")).await.ok();
    let path = format!("{DEPLOYMENTS}/a?dryRun=All&fieldManager=other");
    for (names, patched, applied) in [
        ("x", "xabcdd", "abcddx"),
        ("xb", "xabcdd", "axbcdd"),
        ("bx", "abxcdd", "abcddx"),
        ("ca", "bcadd", "bcdda"),
    ] {
        for (how, wanted) in [
            ("strategic-merge-patch+json", patched),
            ("apply-patch+yaml", applied),
        ] {
            let made = cluster.patch(&path, how, with(names)).await.ok();
            let all = made["spec"]["template"]["spec"]["containers"][0]["env"]
                .as_array()
                .unwrap();
            let found: String = all.iter().filter_map(|it| it["name"].as_str()).collect();
            assert_eq!(found, wanted, "{how} of {names}");
        }
    }
}

#[tokio::test]
async fn parts_are_applied_as_objects_are() {
    let cluster = Cluster::start().await;
    let path = format!("{DEPLOYMENTS}/a");
    cluster
        .apply(&path, "git", false, deployment("a"))
        .await
        .ok();
    let (part, scale) = (format!("{path}/scale"), json!({"spec": {"replicas": 5}}));
    let refused = cluster.apply(&part, "auto", false, scale.clone()).await;
    refused.refused(409, "Conflict", "conflict with \"git\": .spec.replicas");
    let scaled = cluster.apply(&part, "auto", true, scale).await.ok();
    assert_eq!(scaled["spec"]["replicas"], 5);
    let refused = cluster.apply(&path, "git", false, deployment("a")).await;
    refused.refused(
        409,
        "Conflict",
        "\"auto\" with subresource \"scale\": .spec.replicas",
    );
    let noted = json!({"metadata": {"annotations": {"a": "b"}}});
    let noted = cluster
        .apply(&format!("{path}/status"), "auto", false, noted)
        .await
        .ok();
    assert_eq!(noted["metadata"]["annotations"]["a"], "b");
}

#[tokio::test]
async fn preconditions_hold_of_what_is_missing() {
    let cluster = Cluster::start().await;
    let (path, mut gone) = (format!("{CONFIG_MAPS}/a"), config_map("a", "1"));
    gone["metadata"]["uid"] = "u".into();
    cluster
        .apply(&path, "late", false, gone)
        .await
        .refused(409, "Conflict", "uid mismatch");
    cluster
        .call("POST", CONFIG_MAPS, config_map("a", "1"))
        .await
        .ok();
    let first = json!([{"op": "test", "path": "/metadata/finalizers", "value": null},
        {"op": "add", "path": "/metadata/finalizers", "value": ["example.com/a"]}]);
    cluster
        .patch(&path, "json-patch+json", first.clone())
        .await
        .ok();
    cluster
        .patch(&path, "json-patch+json", first)
        .await
        .refused(422, "Invalid", "");
}

#[tokio::test]
async fn values_of_custom_resources_are_kept_as_clients_can_read_them() {
    let cluster = with_tabs().await;
    let path = format!("{TABS}/a");
    for (field, value, kept) in [
        ("count", json!(2.0), json!(2)),
        ("share", json!(0.3), json!(0.3)),
        (
            "values",
            json!({"a": null, "b": [1e3]}),
            json!({"a": null, "b": [1000]}),
        ),
    ] {
        let made = cluster
            .apply(&path, "me", false, tab(field, value))
            .await
            .ok();
        assert_eq!(made[field], kept);
    }
    for (field, value, why) in [
        ("count", json!(1_u64 << 31), "with format int32"),
        ("long", json!(1_u64 << 63), "must be of type integer"),
        ("share", json!(1e39), "with format float"),
        ("share", json!(0.35), "multiple of 0.1"),
    ] {
        cluster
            .apply(&path, "me", false, tab(field, value))
            .await
            .refused(422, "Invalid", why);
    }
}

#[tokio::test]
async fn an_answer_shows_no_more_than_was_kept() {
    let cluster = with_tabs().await;
    let newer = TABS.replace("v1", "v2");
    for (count, query) in [(1, "&dryRun=All"), (2, ""), (3, "&dryRun=All"), (4, "")] {
        let path = format!("{newer}/a?fieldManager=me{query}");
        let made = cluster
            .patch(
                &path,
                "apply-patch+yaml",
                json!({"count": count, "newer": "x"}),
            )
            .await
            .ok();
        assert_eq!((&made["count"], made.get("newer")), (&json!(count), None));
    }
}

#[tokio::test]
async fn a_strict_apply_is_refused_in_words_of_its_own() {
    let cluster = with_tabs().await;
    let path = format!("{TABS}/a?fieldManager=me&fieldValidation=Strict");
    let headers = [("content-type", "application/apply-patch+yaml")];
    for (text, why) in [
        ("other: 1", ".other: field not declared in schema"),
        (
            "metadata: {other: 1}",
            ".metadata.other: field not declared in schema",
        ),
        (
            "\nvalues:\n  a: 1\n  a: 2\n  b: 3",
            "line 4: key \"a\" already set in map",
        ),
    ] {
        cluster
            .send(Some(admin()), "PATCH", &path, &headers, text)
            .await
            .refused(400, "BadRequest", why);
    }
}

#[tokio::test]
async fn unknown_fields_are_applied_to_no_custom_resource() {
    let cluster = with_tabs().await;
    let headers = [("content-type", "application/apply-patch+yaml")];
    for mode in ["Ignore", "Warn"] {
        let path = format!("{TABS}/a?fieldManager=me&fieldValidation={mode}");
        let answer = cluster.send(Some(admin()), "PATCH", &path, &headers, "other: 1");
        let why = ".other: field not declared in schema";
        answer.await.refused(400, "BadRequest", why);
    }
}

#[tokio::test]
async fn reviews_are_judged_as_objects_are() {
    let cluster = Cluster::start().await;
    let tokens = "/apis/authentication.k8s.io/v1/tokenreviews";
    let answer = cluster.call("POST", tokens, json!({"spec": {}})).await;
    answer.refused(400, "BadRequest", "token is required");
    let strict = format!("{tokens}?fieldValidation=Strict");
    let odd = json!({"spec": {"token": "a", "other": 1}});
    cluster.call("POST", tokens, odd.clone()).await.ok();
    let answer = cluster.call("POST", &strict, odd).await;
    answer.refused(400, "BadRequest", "spec.other");
    let access = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let asked = json!({"spec": {"resourceAttributes": {"labelSelector": {}}}});
    let answer = cluster.call("POST", access, asked).await;
    answer.refused(422, "Invalid", "requirements or rawSelector is required");
}

#[tokio::test]
async fn kinds_have_their_own_small_ways() {
    let cluster = Cluster::start().await;
    cluster.call("POST", PODS, pod("a")).await.ok();
    let visitor = json!({"spec": {"ephemeralContainers": [{"name": "look", "image": "hello:1"}]}});
    let visited = cluster
        .patch(
            &format!("{PODS}/a/ephemeralcontainers"),
            "merge-patch+json",
            visitor,
        )
        .await
        .ok();
    assert_eq!(visited["metadata"]["generation"], 2);

    let mut job =
        json!({"metadata": {"name": "a"}, "spec": {"template": {"spec": pod("a")["spec"]}}});
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    let job = cluster
        .call("POST", "/apis/batch/v1/namespaces/default/jobs", job)
        .await
        .ok();
    assert_eq!(job["metadata"]["labels"]["job-name"], "a");

    let class = "/apis/storage.k8s.io/v1/storageclasses/a";
    cluster
        .apply(class, "me", false, json!({"provisioner": "a.b/c"}))
        .await
        .ok();
    assert_eq!(
        cluster.call("DELETE", class, Value::Null).await.ok()["provisioner"],
        "a.b/c"
    );
}

#[tokio::test]
async fn openapi_has_what_clients_are_generated_from() {
    let cluster = Cluster::start().await;
    let core = cluster.get("/openapi/v3/api/v1").await.ok();
    let pods = &core["paths"]["/api/v1/namespaces/{namespace}/pods"];
    assert_eq!(
        pods["delete"]["operationId"],
        "deleteCoreV1CollectionNamespacedPod"
    );
    let of = |name: &str| &core["components"]["schemas"][format!("io.k8s.api.core.v1.{name}")];
    assert_eq!(of("SecretKeySelector")["required"], json!(["key"]));
    assert_eq!(
        of("ServicePort")["properties"]["protocol"]["default"],
        "TCP"
    );
}

#[tokio::test]
async fn a_binding_leaves_the_metadata_alone() {
    let cluster = Cluster::start().await;
    let mut made = cluster.call("POST", PODS, pod("a")).await.ok();
    cluster
        .call(
            "POST",
            &format!("{PODS}/a/binding"),
            json!({"target": {"name": "n1"}}),
        )
        .await
        .ok();
    let bound = cluster.get(&format!("{PODS}/a")).await.ok();
    assert_eq!(bound["spec"]["nodeName"], "n1");
    made["metadata"]["resourceVersion"] = version(&bound).to_string().into();
    assert_eq!(bound["metadata"], made["metadata"]);
}

#[tokio::test]
async fn texts_that_clients_compare_are_the_same() {
    let cluster = Cluster::start().await;
    let text = async || {
        let request = Request::get(format!("{CONFIG_MAPS}/a"))
            .body(Bytes::new())
            .unwrap();
        let body = cluster.raw(Some(admin()), request).await.into_body();
        body.collect().await.unwrap().to_bytes()
    };
    let missing = concat!(
        r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"configmaps \"a\" not found","#,
        r#""reason":"NotFound","details":{"name":"a","kind":"configmaps"},"code":404}"#,
        "\n"
    );
    assert_eq!(text().await, missing);
    let mut odd = config_map("a", "\"},\"kind\":\"x\\");
    odd["data"]["kind"] = "inner".into();
    let made = cluster.call("POST", CONFIG_MAPS, odd).await.ok();
    let found = text().await;
    assert!(found.starts_with(br#"{"kind":"ConfigMap","#));
    assert_eq!(serde_json::from_slice::<Value>(&found).unwrap(), made);
}
