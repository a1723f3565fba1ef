//! Tests for CRD conversion webhooks.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::webhook_server::Server;

const OLD: &str = "/apis/example.com/v1/tabs";
const NEW: &str = "/apis/example.com/v2/tabs";

pub struct Webhook {
    pub config: Value,
    /// The number of objects in each ConversionReview that the mock webhook has received.
    pub calls: Arc<Mutex<Vec<usize>>>,
    _server: Server,
}

/// Converts a test custom resource to `desired_version`. The field `spec.size` in v1 is named `spec.replicas` in v2.
fn convert(mut object: Value, desired_version: &str) -> Value {
    let (from, to) = match desired_version.ends_with("v2") {
        true => ("size", "replicas"),
        false => ("replicas", "size"),
    };
    let value = object["spec"][from].take();
    object["spec"] = json!({ to: value });
    object["apiVersion"] = desired_version.into();
    object
}

fn respond(review: &Value, calls: &Mutex<Vec<usize>>) -> Value {
    let request = &review["request"];
    let objects = request["objects"].as_array().unwrap();
    calls.lock().unwrap().push(objects.len());
    let desired_version = request["desiredAPIVersion"].as_str().unwrap();
    let result = match objects.iter().any(|it| it["metadata"]["name"] == "odd") {
        true => json!({"status": "Failure", "message": "no odd ones"}),
        false => json!({"status": "Success"}),
    };
    let objects: Vec<Value> = objects
        .iter()
        .map(|object| convert(object.clone(), desired_version))
        .collect();
    json!({"apiVersion": review["apiVersion"], "kind": "ConversionReview",
        "response": {"uid": request["uid"], "result": result, "convertedObjects": objects}})
}

pub async fn webhook() -> Webhook {
    let calls: Arc<Mutex<Vec<usize>>> = Arc::default();
    let seen = calls.clone();
    let server = Server::start(move |review| Some(respond(&review, &seen))).await;
    Webhook {
        config: server.config.clone(),
        calls,
        _server: server,
    }
}

pub fn crd(config: &Value) -> Value {
    let version = |name: &str, field: &str, storage: bool| {
        let spec = json!({"type": "object", "properties": {field: {"type": "integer"}}});
        json!({"name": name, "served": true, "storage": storage,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "tabs", "kind": "Tab"},
        "versions": [version("v1", "size", true), version("v2", "replicas", false)],
        "conversion": {"strategy": "Webhook",
            "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": config}}}})
}

pub fn tab(name: &str, size: i64) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Tab", "metadata": {"name": name}, "spec": {"size": size}})
}

#[tokio::test]
async fn a_webhook_converts_all_objects_of_a_list_at_once() {
    let cluster = Cluster::start().await;
    let webhook = webhook().await;
    cluster.create_crd(crd(&webhook.config)).await;
    for (name, size) in [("a", 1), ("b", 2), ("c", 3)] {
        cluster.call("POST", OLD, tab(name, size)).await.ok();
    }
    assert!(webhook.calls.lock().unwrap().is_empty());
    let list = cluster.get(NEW).await.ok();
    assert_eq!(*webhook.calls.lock().unwrap(), [3]);
    let items = list["items"].as_array().unwrap();
    let shown: Vec<&Value> = items.iter().map(|it| &it["spec"]["replicas"]).collect();
    assert_eq!(shown, [1, 2, 3]);
    assert_eq!(items[0]["apiVersion"], "example.com/v2");
}

#[tokio::test]
async fn writes_and_watches_use_the_requested_version() {
    let cluster = Cluster::start().await;
    let webhook = webhook().await;
    cluster.create_crd(crd(&webhook.config)).await;
    let mut watch = cluster.watch(&format!("{NEW}?watch=true")).await;
    cluster.call("POST", OLD, tab("a", 1)).await.ok();
    let (event, seen) = watch.next().await.unwrap();
    assert_eq!(
        (event.as_str(), &seen["spec"]),
        ("ADDED", &json!({"replicas": 1}))
    );

    let path = format!("{NEW}/a");
    let patch = json!({"spec": {"replicas": 5}});
    let written = cluster.patch(&path, "merge-patch+json", patch).await.ok();
    assert_eq!(written["spec"], json!({"replicas": 5}));
    assert_eq!(watch.next().await.unwrap().1["spec"], written["spec"]);
    let old = cluster.get(&format!("{OLD}/a")).await.ok();
    assert_eq!(old["spec"], json!({"size": 5}));
}

#[tokio::test]
async fn webhook_failure_message_is_returned() {
    let cluster = Cluster::start().await;
    let webhook = webhook().await;
    cluster.create_crd(crd(&webhook.config)).await;
    cluster.call("POST", OLD, tab("odd", 1)).await.ok();
    let failed = cluster.get(&format!("{NEW}/odd")).await;
    let message = "conversion webhook for example.com/v1, Kind=Tab failed: no odd ones";
    failed.assert_error(500, "", message);
    // Reading the storage version does not call the webhook.
    cluster.get(&format!("{OLD}/odd")).await.ok();
    drop(webhook);
    let unreachable = cluster.get(&format!("{NEW}/odd")).await;
    unreachable.assert_error(500, "", "Kind=Tab failed: Post \"https://127.0.0.1:");
}

#[tokio::test]
async fn only_the_configured_ca_bundle_is_trusted() {
    let cluster = Cluster::start().await;
    let one = webhook().await;
    let other = webhook().await;
    let mut config = one.config.clone();
    config["caBundle"] = other.config["caBundle"].clone();
    cluster.create_crd(crd(&config)).await;
    cluster.call("POST", OLD, tab("a", 1)).await.ok();
    let failed = cluster.get(&format!("{NEW}/a")).await;
    failed.assert_error(500, "", "Kind=Tab failed: Post \"https://127.0.0.1:");
    assert!(one.calls.lock().unwrap().is_empty());
}
