//! Tests for PVCs, PersistentVolumes and StorageClasses: defaulting, expansion and node access.

use serde_json::{Value, json};
use trireme_api::{Identity, NODES};
use trireme_model::volumes::{LOCAL_PATH, NODE_LABEL};

use crate::cluster::{Cluster, PODS, pod};

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const VOLUMES: &str = "/api/v1/persistentvolumes";

fn claim(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}})
}

fn volume(name: &str, node: &str, claim: &str) -> Value {
    json!({
        "metadata": {"name": name, "labels": {NODE_LABEL: node}, "finalizers": [LOCAL_PATH]},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "hostPath": {"path": "/data"}, "claimRef": {"namespace": "default", "name": claim}},
    })
}

#[tokio::test]
async fn default_storage_class_is_created_once() {
    let cluster = Cluster::start().await;
    let path = format!("{CLASSES}/local-path");
    let class = cluster.get(&path).await.ok();
    assert_eq!(class["provisioner"], LOCAL_PATH);
    assert_eq!(class["volumeBindingMode"], "WaitForFirstConsumer");
    let created = cluster.call("POST", CLAIMS, claim("data")).await.ok();
    assert_eq!(created["spec"]["storageClassName"], "local-path");
    assert_eq!(
        created["metadata"]["finalizers"],
        json!(["kubernetes.io/pvc-protection"])
    );
    assert_eq!(created["status"], json!({"phase": "Pending"}));

    cluster.call("DELETE", &path, Value::Null).await.ok();
    cluster.api.ensure_bootstrap().await.unwrap();
    cluster.get(&path).await.assert_error(404, "NotFound", "");
    let created = cluster.call("POST", CLAIMS, claim("classless")).await.ok();
    assert_eq!(created["spec"]["storageClassName"], Value::Null);
}

#[tokio::test]
async fn pvc_expansion_requires_bound_claim_and_expandable_class() {
    let cluster = Cluster::start().await;
    let fixed = json!({"metadata": {"name": "fixed"}, "provisioner": "example.com/x"});
    cluster.call("POST", CLASSES, fixed).await.ok();
    let merge = "merge-patch+json";
    let larger = || json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    for (name, class) in [("a", "local-path"), ("b", "fixed")] {
        let mut claim = claim(name);
        claim["spec"]["storageClassName"] = class.into();
        cluster.call("POST", CLAIMS, claim).await.ok();
        let path = format!("{CLAIMS}/{name}");
        cluster.patch(&path, merge, larger()).await.assert_error(
            422,
            "Invalid",
            "spec is immutable after creation",
        );
        let bound = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        cluster
            .patch(&format!("{path}/status"), merge, bound)
            .await
            .ok();
    }

    let grown = cluster
        .patch(&format!("{CLAIMS}/a"), merge, larger())
        .await
        .ok();
    assert_eq!(grown["spec"]["resources"]["requests"]["storage"], "2Gi");
    cluster
        .patch(&format!("{CLAIMS}/b"), merge, larger())
        .await
        .assert_error(
            403,
            "Forbidden",
            "the storageclass that provisions the pvc must support resize",
        );
}

#[tokio::test]
async fn node_reads_its_volumes_and_removes_only_its_finalizer() {
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n1", [NODES]);
    let get = async |path: String| cluster.as_user(&node, "GET", &path, Value::Null).await;
    for (volume, claim) in [
        (volume("own", "n1", "none"), claim("other")),
        (volume("mounted", "n2", "data"), claim("data")),
        (volume("theirs", "n2", "other"), claim("third")),
    ] {
        cluster.call("POST", VOLUMES, volume).await.ok();
        cluster.call("POST", CLAIMS, claim).await.ok();
    }
    let mut mine = pod("mine");
    mine["spec"]["nodeName"] = "n1".into();
    mine["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    cluster.call("POST", PODS, mine).await.ok();

    get(format!("{VOLUMES}/own")).await.ok();
    get(format!("{VOLUMES}/mounted")).await.ok();
    get(format!("{VOLUMES}/theirs"))
        .await
        .assert_error(403, "Forbidden", "");
    get(format!("{CLAIMS}/data")).await.ok();
    get(format!("{CLAIMS}/other"))
        .await
        .assert_error(403, "Forbidden", "");
    get(VOLUMES.to_owned())
        .await
        .assert_error(403, "Forbidden", "");
    let of = |node: &str| format!("{VOLUMES}?labelSelector={NODE_LABEL}%3D{node}");
    let listed = get(of("n1")).await.ok();
    assert_eq!(listed["items"].as_array().unwrap().len(), 1);
    get(of("n2")).await.assert_error(403, "Forbidden", "");

    let patch = async |name: &str, body: Value| {
        let headers = [("content-type", "application/merge-patch+json")];
        let path = format!("{VOLUMES}/{name}");
        let node = Some(node.clone());
        cluster
            .send(node, "PATCH", &path, &headers, body.to_string())
            .await
    };
    let without = || json!({"metadata": {"finalizers": ["kubernetes.io/pv-protection"]}});
    patch("mounted", without())
        .await
        .assert_error(403, "Forbidden", "");
    patch("own", json!({"spec": {"claimRef": null}}))
        .await
        .assert_error(403, "Forbidden", "may only remove its own finalizer");
    let patched = patch("own", without()).await.ok();
    assert_eq!(
        patched["metadata"]["finalizers"],
        json!(["kubernetes.io/pv-protection"])
    );
}

#[tokio::test]
async fn node_can_access_only_what_its_csi_volumes_need() {
    const GROUP: &str = "/apis/storage.k8s.io/v1";
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    let cluster = Cluster::start().await;
    let node = Identity::new("system:node:n1", [NODES]);
    let get = async |path: String| cluster.as_user(&node, "GET", &path, Value::Null).await;
    for name in ["opens", "other"] {
        let secret = json!({"metadata": {"name": name}});
        cluster.call("POST", SECRETS, secret).await.ok();
    }
    let disk = json!({"metadata": {"name": "disk"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "claimRef": {"namespace": "default", "name": "data"},
        "csi": {"driver": "disks.example.com", "volumeHandle": "h",
            "nodeStageSecretRef": {"namespace": "default", "name": "opens"}}}});
    cluster.call("POST", VOLUMES, disk).await.ok();
    cluster.call("POST", CLAIMS, claim("data")).await.ok();
    get(format!("{SECRETS}/opens"))
        .await
        .assert_error(403, "Forbidden", "");
    let mut mine = pod("mine");
    mine["spec"]["nodeName"] = "n1".into();
    mine["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    cluster.call("POST", PODS, mine).await.ok();
    get(format!("{SECRETS}/opens")).await.ok();
    get(format!("{SECRETS}/other"))
        .await
        .assert_error(403, "Forbidden", "");
    get(format!("{CLAIMS}?fieldSelector=metadata.name%3Ddata"))
        .await
        .ok();
    get(CLAIMS.to_owned())
        .await
        .assert_error(403, "Forbidden", "");

    for (name, to) in [("here", "n1"), ("there", "n2")] {
        let attachment = json!({"metadata": {"name": name}, "spec": {"attacher": "disks.example.com",
            "nodeName": to, "source": {"persistentVolumeName": "disk"}}});
        let path = format!("{GROUP}/volumeattachments");
        let created = cluster.call("POST", &path, attachment).await.ok();
        assert_eq!(created["status"], json!({"attached": false}));
    }
    get(format!("{GROUP}/volumeattachments/here")).await.ok();
    get(format!("{GROUP}/volumeattachments/there"))
        .await
        .assert_error(403, "Forbidden", "");

    let nodes = format!("{GROUP}/csinodes");
    let of = |name: &str| json!({"metadata": {"name": name}, "spec": {"drivers": []}});
    let make = async |name: &str| cluster.as_user(&node, "POST", &nodes, of(name)).await;
    make("n1").await.ok();
    make("n2").await.assert_error(403, "Forbidden", "");
    let status = format!("{CLAIMS}/data/status");
    let patch_status = async |status_of: Value| {
        let headers = [("content-type", "application/merge-patch+json")];
        let body = json!({"status": status_of}).to_string();
        let node = Some(node.clone());
        cluster.send(node, "PATCH", &status, &headers, body).await
    };
    patch_status(json!({"capacity": {"storage": "2Gi"}}))
        .await
        .ok();
    patch_status(json!({"phase": "Lost"})).await.assert_error(
        403,
        "Forbidden",
        "may only update the capacity and resize status",
    );
}
