//! Tests for undocumented kube-apiserver behaviour that clients rely on. The expected values match kube-apiserver.

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use trireme_rules::protobuf;

use crate::cluster::{
    CONFIG_MAPS, Cluster, DEPLOYMENTS, PODS, TEST_TIMEOUT, admin, config_map, deployment, pod,
    version,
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
    let crd = json!({"metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "tabs", "kind": "Tab"}, "versions": [version("v1", first), version("v2", second)]}});
    let cluster = Cluster::start().await;
    cluster.create_crd(crd).await;
    cluster
}

fn tab(field: &str, value: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": "a"}, field: value})
}

#[tokio::test]
async fn go_client_round_trip_is_a_no_op() {
    let cluster = Cluster::start().await;
    let mut with_zero_values = pod("a");
    with_zero_values["spec"]["hostNetwork"] = false.into();
    with_zero_values["spec"]["enableServiceLinks"] = false.into();
    with_zero_values["spec"]["containers"][0]["args"] = json!([]);
    let created = cluster
        .call("POST", PODS, with_zero_values.clone())
        .await
        .ok();
    assert_eq!(created["spec"].get("hostNetwork"), None);
    assert_eq!(created["spec"]["enableServiceLinks"], false);

    // The server keeps zero-valued fields, such as `hostNetwork: false`, in objects that system components write. It
    // also keeps them in objects that earlier releases stored.
    with_zero_values["metadata"]["name"] = "b".into();
    let server = trireme_api::Identity::new("system:apiserver", [trireme_api::MASTERS]);
    let created = cluster
        .as_user(&server, "POST", PODS, with_zero_values)
        .await
        .ok();
    assert_eq!(created["spec"]["hostNetwork"], false);
    let path = format!("{PODS}/b");
    let bytes = protobuf::encode(&created).unwrap();
    let back = cluster
        .send(Some(admin()), "PUT", &path, &[], bytes)
        .await
        .ok();
    assert_eq!(version(&back), version(&created));
}

#[tokio::test]
async fn a_protobuf_body_without_a_type_has_the_type_of_its_endpoint() {
    let cluster = Cluster::start().await;
    let typed = protobuf::encode(&pod("a")).unwrap();
    // The envelope's first field is the type, and the byte after its tag is its length.
    let untyped = [&typed[..4], &typed[6 + usize::from(typed[5])..]].concat();
    let created = cluster
        .send(Some(admin()), "POST", PODS, &[], untyped)
        .await
        .ok();
    assert_eq!(created["kind"], "Pod");

    let path = format!("{PODS}/a");
    let empty_options = typed[..4].to_vec();
    cluster
        .send(Some(admin()), "DELETE", &path, &[], empty_options)
        .await
        .ok();
}

#[tokio::test]
async fn a_watch_can_be_read_in_protobuf() {
    let cluster = Cluster::start().await;
    let created = cluster.call("POST", PODS, pod("a")).await.ok();
    let request = Request::get(format!("{PODS}?watch=true")).header("accept", protobuf::MEDIA_TYPE);
    let mut body = cluster
        .raw(Some(admin()), request.body(Bytes::new()).unwrap())
        .await
        .into_body();
    let frame = tokio::time::timeout(TEST_TIMEOUT, body.frame())
        .await
        .unwrap();
    let bytes = frame.unwrap().unwrap().into_data().unwrap();
    assert_eq!(bytes[..4], (bytes.len() as u32 - 4).to_be_bytes());
    assert!(bytes[4..].starts_with(b"\x0a\x05ADDED\x12"));
    assert!(bytes.ends_with(&protobuf::encode(&created).unwrap()));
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
        for (how, expected) in [
            ("strategic-merge-patch+json", patched),
            ("apply-patch+yaml", applied),
        ] {
            let created = cluster.patch(&path, how, with(names)).await.ok();
            let all = created["spec"]["template"]["spec"]["containers"][0]["env"]
                .as_array()
                .unwrap();
            let found: String = all.iter().filter_map(|it| it["name"].as_str()).collect();
            assert_eq!(found, expected, "{how} of {names}");
        }
    }
}

#[tokio::test]
async fn server_side_apply_works_on_subresources() {
    let cluster = Cluster::start().await;
    let path = format!("{DEPLOYMENTS}/a");
    cluster
        .apply(&path, "git", false, deployment("a"))
        .await
        .ok();
    let part = format!("{path}/scale");
    let scale = json!({"spec": {"replicas": 5}});
    let rejected = cluster.apply(&part, "auto", false, scale.clone()).await;
    rejected.assert_error(409, "Conflict", "conflict with \"git\": .spec.replicas");
    let scaled = cluster.apply(&part, "auto", true, scale).await.ok();
    assert_eq!(scaled["spec"]["replicas"], 5);
    let rejected = cluster.apply(&path, "git", false, deployment("a")).await;
    rejected.assert_error(
        409,
        "Conflict",
        "\"auto\" with subresource \"scale\": .spec.replicas",
    );
    let annotated = json!({"metadata": {"annotations": {"a": "b"}}});
    let annotated = cluster
        .apply(&format!("{path}/status"), "auto", false, annotated)
        .await
        .ok();
    assert_eq!(annotated["metadata"]["annotations"]["a"], "b");
}

#[tokio::test]
async fn preconditions_apply_to_missing_objects_and_fields() {
    let cluster = Cluster::start().await;
    let path = format!("{CONFIG_MAPS}/a");
    let mut missing = config_map("a", "1");
    missing["metadata"]["uid"] = "u".into();
    cluster
        .apply(&path, "late", false, missing)
        .await
        .assert_error(409, "Conflict", "uid mismatch");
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
        .assert_error(422, "Invalid", "");
}

#[tokio::test]
async fn custom_resource_numbers_are_normalized_and_range_checked() {
    let cluster = with_tabs().await;
    let path = format!("{TABS}/a");
    for (field, value, expected_value) in [
        ("count", json!(2.0), json!(2)),
        ("share", json!(0.3), json!(0.3)),
        (
            "values",
            json!({"a": null, "b": [1e3]}),
            json!({"a": null, "b": [1000]}),
        ),
    ] {
        let created = cluster
            .apply(&path, "me", false, tab(field, value))
            .await
            .ok();
        assert_eq!(created[field], expected_value);
    }
    for (field, value, message) in [
        ("count", json!(1_u64 << 31), "with format int32"),
        ("long", json!(1_u64 << 63), "must be of type integer"),
        ("share", json!(1e39), "with format float"),
        ("share", json!(0.35), "multiple of 0.1"),
    ] {
        cluster
            .apply(&path, "me", false, tab(field, value))
            .await
            .assert_error(422, "Invalid", message);
    }
}

#[tokio::test]
async fn response_omits_fields_that_were_not_stored() {
    let cluster = with_tabs().await;
    let newer = TABS.replace("v1", "v2");
    for (count, query) in [(1, "&dryRun=All"), (2, ""), (3, "&dryRun=All"), (4, "")] {
        let path = format!("{newer}/a?fieldManager=me{query}");
        let created = cluster
            .patch(
                &path,
                "apply-patch+yaml",
                json!({"count": count, "newer": "x"}),
            )
            .await
            .ok();
        assert_eq!(
            (&created["count"], created.get("newer")),
            (&json!(count), None)
        );
    }
}

#[tokio::test]
async fn strict_apply_has_its_own_error_messages() {
    let cluster = with_tabs().await;
    let path = format!("{TABS}/a?fieldManager=me&fieldValidation=Strict");
    let headers = [("content-type", "application/apply-patch+yaml")];
    for (text, message) in [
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
            .assert_error(400, "BadRequest", message);
    }
}

#[tokio::test]
async fn apply_rejects_unknown_custom_resource_fields() {
    let cluster = with_tabs().await;
    let headers = [("content-type", "application/apply-patch+yaml")];
    for mode in ["Ignore", "Warn"] {
        let path = format!("{TABS}/a?fieldManager=me&fieldValidation={mode}");
        let response = cluster.send(Some(admin()), "PATCH", &path, &headers, "other: 1");
        let message = ".other: field not declared in schema";
        response.await.assert_error(400, "BadRequest", message);
    }
}

#[tokio::test]
async fn reviews_are_validated_like_objects() {
    let cluster = Cluster::start().await;
    let tokens = "/apis/authentication.k8s.io/v1/tokenreviews";
    let response = cluster.call("POST", tokens, json!({"spec": {}})).await;
    response.assert_error(400, "BadRequest", "token is required");
    let strict = format!("{tokens}?fieldValidation=Strict");
    let odd = json!({"spec": {"token": "a", "other": 1}});
    cluster.call("POST", tokens, odd.clone()).await.ok();
    let response = cluster.call("POST", &strict, odd).await;
    response.assert_error(400, "BadRequest", "spec.other");
    let access = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review = json!({"spec": {"resourceAttributes": {"labelSelector": {}}}});
    let response = cluster.call("POST", access, review).await;
    response.assert_error(422, "Invalid", "requirements or rawSelector is required");
}

#[tokio::test]
async fn kind_specific_quirks_match_kubernetes() {
    let cluster = Cluster::start().await;
    cluster.call("POST", PODS, pod("a")).await.ok();
    let ephemeral_patch =
        json!({"spec": {"ephemeralContainers": [{"name": "look", "image": "hello:1"}]}});
    let patched = cluster
        .patch(
            &format!("{PODS}/a/ephemeralcontainers"),
            "merge-patch+json",
            ephemeral_patch,
        )
        .await
        .ok();
    assert_eq!(patched["metadata"]["generation"], 2);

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
async fn openapi_has_fields_needed_by_client_generators() {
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
    let mut created = cluster.call("POST", PODS, pod("a")).await.ok();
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
    created["metadata"]["resourceVersion"] = version(&bound).to_string().into();
    assert_eq!(bound["metadata"], created["metadata"]);
}

#[tokio::test]
async fn json_field_order_matches_kubernetes() {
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
    let created = cluster.call("POST", CONFIG_MAPS, odd).await.ok();
    let found = text().await;
    assert!(found.starts_with(br#"{"kind":"ConfigMap","#));
    assert_eq!(serde_json::from_slice::<Value>(&found).unwrap(), created);
}

#[tokio::test]
async fn strategic_patch_of_scale_ignores_the_kind() {
    let cluster = Cluster::start().await;
    cluster
        .call("POST", DEPLOYMENTS, deployment("a"))
        .await
        .ok();
    let path = format!("{DEPLOYMENTS}/a/scale");
    let body = json!({"kind": "Deployment", "metadata": {"name": "a"}, "spec": {"replicas": 5}});
    let scaled = cluster
        .patch(&path, "strategic-merge-patch+json", body)
        .await
        .ok();
    assert_eq!(scaled["kind"], "Scale");
    assert_eq!(scaled["spec"]["replicas"], 5);
}
