//! Tests for ComponentStatus, legacy bindings, unserved APIs and protobuf-only clients.

use serde_json::json;
use trireme_rules::protobuf;

use crate::cluster::{CONFIG_MAPS, Cluster, PODS, admin, config_map, pod};

#[tokio::test]
async fn component_statuses_report_control_plane_health() {
    let cluster = Cluster::start().await;
    let headers = [(
        "accept",
        "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
    )];
    let path = "/api/v1/componentstatuses";
    let table = cluster.send(Some(admin()), "GET", path, &headers, "").await;
    assert!(table.headers.contains_key("warning"));
    let table = table.ok();
    let rows = table["rows"].as_array().unwrap();
    let cells = |name: &str| {
        let mut rows = rows.iter().map(|row| &row["cells"]);
        rows.find(|cells| cells[0] == name).unwrap()
    };
    assert_eq!(
        *cells("scheduler"),
        json!(["scheduler", "Healthy", "ok", ""])
    );
    assert_eq!(cells("controller-manager")[1], "Healthy");
    // The server is reported as unhealthy because it has a loopback address, which is never published as an endpoint of
    // the `kubernetes` Service.
    assert_eq!(cells("s1")[1], "Unhealthy");
}

#[tokio::test]
async fn legacy_bindings_resource_binds_a_pod() {
    const BINDINGS: &str = "/api/v1/namespaces/default/bindings";
    let cluster = Cluster::start().await;
    cluster.call("POST", PODS, pod("a")).await.ok();
    let binding = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name},
        "target": {"apiVersion": "v1", "kind": "Node", "name": "n1"}})
    };
    let rejected = cluster.call("POST", BINDINGS, binding("")).await;
    rejected.assert_error(422, "Invalid", "metadata.name");
    let rejected = cluster.call("POST", BINDINGS, binding("b")).await;
    rejected.assert_error(404, "NotFound", "pods \"b\"");
    cluster.call("POST", BINDINGS, binding("a")).await.ok();
    let bound = cluster.get(&format!("{PODS}/a")).await.ok();
    assert_eq!(bound["spec"]["nodeName"], "n1");
    let again = cluster.call("POST", BINDINGS, binding("a")).await;
    again.assert_error(409, "Conflict", "already assigned");
}

#[tokio::test]
async fn unserved_api_suggests_an_alternative() {
    let cluster = Cluster::start().await;
    let missing = "could not find the requested resource: ";
    for (path, hint) in [
        (
            "/apis/resource.k8s.io/v1beta2/devicetaintrules",
            "in their ResourceSlices",
        ),
        ("/apis/storagemigration.k8s.io/v1", "no migration is needed"),
        (
            "/apis/extensions/v1beta1/namespaces/a/ingresses",
            "ingresses are served as networking.k8s.io/v1",
        ),
    ] {
        let rejected = cluster.get(path).await;
        let message = rejected.body["message"].as_str().unwrap_or("").to_owned();
        assert!(message.contains(missing), "{message}");
        rejected.assert_error(404, "NotFound", hint);
    }
}

#[tokio::test]
async fn protobuf_only_client_gets_protobuf() {
    let cluster = Cluster::start().await;
    let object = config_map("a", "1");
    cluster.call("POST", CONFIG_MAPS, object).await.ok();
    let headers = [("accept", protobuf::MEDIA_TYPE)];
    let request = |path: &str| {
        let mut request = http::Request::builder().uri(path);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        request.body(bytes::Bytes::new()).unwrap()
    };
    for (path, kind) in [
        (format!("{CONFIG_MAPS}/a"), "ConfigMap"),
        (CONFIG_MAPS.to_owned(), "ConfigMapList"),
    ] {
        let response = cluster.raw(Some(admin()), request(&path)).await;
        assert_eq!(response.headers()["content-type"], protobuf::MEDIA_TYPE);
        let body = http_body_util::BodyExt::collect(response.into_body()).await;
        let read = protobuf::decode(&body.unwrap().to_bytes()).unwrap();
        assert_eq!(read["kind"], kind);
    }
    let watch = format!("{CONFIG_MAPS}?watch=true");
    let stream = cluster.raw(Some(admin()), request(&watch)).await;
    assert_eq!(
        stream.headers()["content-type"],
        format!("{};stream=watch", protobuf::MEDIA_TYPE)
    );
}
