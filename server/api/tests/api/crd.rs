//! Tests for CRDs and custom resources.

use serde_json::{Value, json};
use trireme_state::RangeRequest;

use crate::cluster::{Cluster, admin};
use crate::unsupported_fields::warnings;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const TABS: &str = "/apis/example.com/v1/namespaces/default/tabs";

pub fn definition() -> Value {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "required": ["cron"], "properties": {
            "cron": {"type": "string", "minLength": 1, "maxLength": 40},
            "size": {"type": "integer", "default": 1},
            "hosts": {"type": "array", "maxItems": 8, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {"type": "object", "required": ["name"], "properties": {
                    "name": {"type": "string", "maxLength": 20}, "port": {"type": "integer"}}}}},
            "x-kubernetes-validations": [{"rule": "self.size >= oldSelf.size", "message": "a tab only grows"}]},
        "status": {"type": "object", "properties": {"size": {"type": "integer"}, "selector": {"type": "string"}}}}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "tabs", "kind": "Tab", "shortNames": ["tb"], "categories": ["all"]},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size",
                "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.selector"}},
            "selectableFields": [{"jsonPath": ".spec.cron"}],
            "additionalPrinterColumns": [{"name": "Cron", "type": "string", "jsonPath": ".spec.cron"}]}]}})
}

fn tab(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": name}, "spec": spec})
}

impl Cluster {
    /// Creates a CRD and marks it as established, as the CRD controller would.
    pub async fn create_crd(&self, definition: Value) -> Value {
        let mut created = self.call("POST", CRDS, definition).await.ok();
        let condition = |kind: &str| {
            json!({"type": kind, "status": "True", "reason": "Accepted", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"})
        };
        created["status"]["acceptedNames"] = created["spec"]["names"].clone();
        created["status"]["conditions"] =
            json!([condition("NamesAccepted"), condition("Established")]);
        let path = format!(
            "{CRDS}/{}/status",
            created["metadata"]["name"].as_str().unwrap()
        );
        self.call("PUT", &path, created).await.ok()
    }
}

#[tokio::test]
async fn kind_is_served_while_its_crd_exists() {
    let cluster = Cluster::start().await;
    cluster.get(TABS).await.assert_error(404, "NotFound", "");
    let mut invalid = definition();
    invalid["spec"]["versions"][0]["schema"] = json!({"openAPIV3Schema": {"type": "array"}});
    cluster.call("POST", CRDS, invalid).await.assert_error(
        422,
        "Invalid",
        "must be object at the root",
    );
    cluster.create_crd(definition()).await;

    let group = cluster.get("/apis/example.com/v1").await.ok();
    let names: Vec<&str> = group["resources"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|resource| resource["name"].as_str())
        .collect();
    assert_eq!(names, ["tabs", "tabs/scale", "tabs/status"]);
    assert_eq!(group["resources"][0]["shortNames"], json!(["tb"]));
    let index = cluster.get("/openapi/v3").await.ok();
    assert!(index["paths"].get("apis/example.com/v1").is_some());
    let whole = cluster.get("/openapi/v2").await.ok();
    assert!(whole["definitions"].get("com.example.v1.Tab").is_some());

    let mut created = tab("a", json!({"cron": "* * * * *"}));
    created["status"] = json!({"size": 7});
    let created = cluster.call("POST", TABS, created).await.ok();
    assert_eq!(created["spec"]["size"], 1);
    assert!(created.get("status").is_none());

    let path = format!("{CRDS}/tabs.example.com");
    let terminating = cluster.call("DELETE", &path, Value::Null).await.ok();
    let finalizers = &terminating["metadata"]["finalizers"];
    assert_eq!(
        finalizers,
        &json!(["customresourcecleanup.apiextensions.k8s.io"])
    );
    // The server added a cleanup finalizer to the terminating CRD. Clients may not use finalizer names of that format,
    // but the finalizer must not make later updates of the CRD fail validation.
    let labelled = json!({"metadata": {"labels": {"state": "leaving"}}});
    cluster
        .patch(&path, "merge-patch+json", labelled)
        .await
        .ok();
    let late = cluster
        .call("POST", TABS, tab("b", json!({"cron": "1"})))
        .await;
    let message = "create not allowed while custom resource definition is terminating";
    late.assert_error(403, "Forbidden", message);
    let tab = format!("{TABS}/a");
    cluster.call("DELETE", &tab, Value::Null).await.ok();
    let done = json!({"metadata": {"finalizers": null}});
    cluster.patch(&path, "merge-patch+json", done).await.ok();
    cluster.get(TABS).await.assert_error(404, "NotFound", "");
    let group = cluster.get("/apis/example.com/v1").await;
    group.assert_error(404, "NotFound", "");
}

#[tokio::test]
async fn many_watches_get_the_last_deletions_and_end_with_the_crd() {
    let cluster = Cluster::start().await;
    cluster.create_crd(definition()).await;
    let path = format!("{CRDS}/tabs.example.com");
    for name in ["a", "b"] {
        let object = tab(name, json!({"cron": "1"}));
        cluster.call("POST", TABS, object).await.ok();
    }
    let revision = cluster.replica.revision();
    let mut watches = Vec::new();
    for _ in 0..40 {
        let query = format!("{TABS}?watch=1&resourceVersion={revision}");
        watches.push(cluster.watch(&query).await);
    }

    cluster.call("DELETE", &path, Value::Null).await.ok();
    for name in ["a", "b"] {
        let object = format!("{TABS}/{name}");
        cluster.call("DELETE", &object, Value::Null).await.ok();
    }
    let done = json!({"metadata": {"finalizers": null}});
    cluster.patch(&path, "merge-patch+json", done).await.ok();
    for watch in &mut watches {
        for expected in ["DELETED a", "DELETED b", "end"] {
            assert_eq!(watch.next_summary().await, expected);
        }
    }
}

#[tokio::test]
async fn validation_errors_match_kubernetes() {
    let cluster = Cluster::start().await;
    cluster.create_crd(definition()).await;
    let post = async |spec: Value| cluster.call("POST", TABS, tab("a", spec)).await;
    post(json!({"cron": ""})).await.assert_error(
        422,
        "Invalid",
        "Tab.example.com \"a\" is invalid: spec.cron: Invalid value: \"\": spec.cron in body should be at least 1 chars long",
    );
    post(json!({"size": "x"})).await.assert_error(
        422,
        "Invalid",
        "spec.size in body must be of type integer: \"string\"",
    );
    let unknown = tab("a", json!({"cron": "1", "crom": 1}));
    let strict = format!("{TABS}?fieldValidation=Strict");
    let rejected = cluster.call("POST", &strict, unknown.clone()).await;
    rejected.assert_error(
        400,
        "BadRequest",
        "strict decoding error: unknown field \"spec.crom\"",
    );
    let created = cluster.call("POST", TABS, unknown).await;
    assert_eq!(warnings(&created), ["299 - \"unknown field 'spec.crom'\""]);
    let mut created = created.ok();
    assert_eq!(created["spec"], json!({"cron": "1", "size": 1}));

    let path = format!("{TABS}/a");
    created["spec"]["size"] = json!(3);
    created["metadata"]
        .as_object_mut()
        .unwrap()
        .remove("resourceVersion");
    cluster
        .call("PUT", &path, created.clone())
        .await
        .assert_error(
            422,
            "Invalid",
            "metadata.resourceVersion: Invalid value: 0: must be specified for an update",
        );
    let merge = async |spec: Value| {
        let patch = json!({ "spec": spec });
        cluster.patch(&path, "merge-patch+json", patch).await
    };
    merge(json!({"size": 3})).await.ok();
    let shrunk = merge(json!({"size": 2})).await;
    shrunk.assert_error(422, "Invalid", "a tab only grows");

    let strategic = cluster
        .patch(&path, "strategic-merge-patch+json", json!({}))
        .await;
    strategic.assert_error(
        415,
        "UnsupportedMediaType",
        "accepted media types include: application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml",
    );
    let binary = [("content-type", "application/vnd.kubernetes.protobuf")];
    let binary = cluster
        .send(Some(admin()), "POST", TABS, &binary, "k8s\0")
        .await;
    binary.assert_error(
        415,
        "UnsupportedMediaType",
        "accepted media types include: application/json, application/yaml",
    );
}

#[tokio::test]
async fn validation_ratcheting_allows_unchanged_fields() {
    let cluster = Cluster::start().await;
    let mut changed = cluster.create_crd(definition()).await;
    let created = tab("a", json!({"cron": "* * * * *"}));
    cluster.call("POST", TABS, created).await.ok();
    let schema = &mut changed["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["properties"]["cron"]["maxLength"] = json!(3);
    let path = format!("{CRDS}/tabs.example.com");
    cluster.call("PUT", &path, changed).await.ok();

    let path = format!("{TABS}/a");
    let patch = |spec: Value| json!({ "spec": spec });
    let grown = patch(json!({"size": 2}));
    cluster.patch(&path, "merge-patch+json", grown).await.ok();
    let other = patch(json!({"cron": "1 * * * *"}));
    let rejected = cluster.patch(&path, "merge-patch+json", other).await;
    rejected.assert_error(
        422,
        "Invalid",
        "spec.cron: Too long: may not be more than 3 bytes",
    );
}

#[tokio::test]
async fn status_scale_and_list_items_have_separate_owners() {
    let cluster = Cluster::start().await;
    cluster.create_crd(definition()).await;
    let created = tab(
        "a",
        json!({"cron": "1", "hosts": [{"name": "x", "port": 1}]}),
    );
    cluster.call("POST", TABS, created).await.ok();
    let path = format!("{TABS}/a");
    let applied = tab("a", json!({"hosts": [{"name": "y", "port": 2}]}));
    let applied = cluster.apply(&path, "me", false, applied).await.ok();
    assert_eq!(
        applied["spec"]["hosts"],
        json!([{"name": "x", "port": 1}, {"name": "y", "port": 2}])
    );

    let status = format!("{path}/status");
    let patched = json!({"spec": {"cron": "9"}, "status": {"size": 1, "selector": "app=a"}});
    let patched = cluster
        .patch(&status, "merge-patch+json", patched)
        .await
        .ok();
    assert_eq!(patched["spec"]["cron"], "1");
    assert_eq!(patched["metadata"]["generation"], 2);

    let scale = format!("{path}/scale");
    let found = cluster.get(&scale).await.ok();
    assert_eq!(found["spec"], json!({"replicas": 1}));
    assert_eq!(found["status"], json!({"replicas": 1, "selector": "app=a"}));
    let scale_patch = json!({"spec": {"replicas": 4}});
    cluster
        .patch(&scale, "merge-patch+json", scale_patch)
        .await
        .ok();
    assert_eq!(cluster.get(&path).await.ok()["spec"]["size"], 4);
}

#[tokio::test]
async fn selectable_fields_work_in_field_selectors() {
    let cluster = Cluster::start().await;
    cluster.create_crd(definition()).await;
    let mut watch = cluster
        .watch(&format!("{TABS}?watch=true&fieldSelector=spec.cron%3D2"))
        .await;
    for (name, cron) in [("a", "1"), ("b", "2")] {
        let created = tab(name, json!({ "cron": cron }));
        cluster.call("POST", TABS, created).await.ok();
    }
    assert_eq!(watch.next_summary().await, "ADDED b");
    let list = cluster
        .get(&format!("{TABS}?fieldSelector=spec.cron%3D1"))
        .await
        .ok();
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    assert_eq!(list["kind"], "TabList");
    cluster
        .get(&format!("{TABS}?fieldSelector=spec.size%3D1"))
        .await
        .assert_error(400, "BadRequest", "field label not supported: spec.size");
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = cluster.send(Some(admin()), "GET", TABS, &table, "").await;
    assert_eq!(table.ok()["rows"][0]["cells"], json!(["a", "1"]));
}

/// Reads an object directly from the store by its storage key, bypassing the API and version conversion.
fn stored_object(cluster: &Cluster, key: &'static str) -> Value {
    let reply = cluster.replica.range(&RangeRequest {
        start: key.into(),
        limit: 1,
        ..RangeRequest::default()
    });
    serde_json::from_slice(&reply.unwrap().kvs[0].value).unwrap()
}

#[tokio::test]
async fn write_migrates_object_to_storage_version() {
    let cluster = Cluster::start().await;
    let mut first = definition();
    let mut second = first["spec"]["versions"][0].clone();
    second["name"] = json!("v2");
    second["storage"] = json!(false);
    first["spec"]["versions"]
        .as_array_mut()
        .unwrap()
        .push(second);
    let mut changed = cluster.create_crd(first).await;
    let created = tab("a", json!({"cron": "1"}));
    cluster.call("POST", TABS, created).await.ok();
    let newer = "/apis/example.com/v2/namespaces/default/tabs/a";
    let seen = cluster.get(newer).await.ok();
    assert_eq!(seen["apiVersion"], "example.com/v2");

    for (index, stored) in [false, true].into_iter().enumerate() {
        changed["spec"]["versions"][index]["storage"] = json!(stored);
    }
    let path = format!("{CRDS}/tabs.example.com");
    let changed = cluster.call("PUT", &path, changed).await.ok();
    assert_eq!(changed["status"]["storedVersions"], json!(["v1", "v2"]));
    let key = "/registry/example.com/tabs/default/a";
    assert_eq!(stored_object(&cluster, key)["apiVersion"], "example.com/v1");
    // A no-op update migrates the object to the new storage version.
    cluster.call("PUT", newer, seen).await.ok();
    assert_eq!(stored_object(&cluster, key)["apiVersion"], "example.com/v2");
}

#[tokio::test]
async fn crd_for_built_in_kind_gets_a_warning() {
    let cluster = Cluster::start().await;
    for (group, expected) in [("metallb.io", true), ("example.com", false)] {
        let mut crd = definition();
        crd["metadata"]["name"] = format!("ipaddresspools.{group}").into();
        crd["spec"]["group"] = group.into();
        crd["spec"]["names"] = json!({"plural": "ipaddresspools", "kind": "IPAddressPool"});
        let response = cluster.call("POST", CRDS, crd).await;
        assert_eq!(
            warnings(&response).concat().contains("is built in"),
            expected
        );
        response.ok();
    }
}
