//! Tests of local PersistentVolumes that an administrator has created.

use crate::fixture::Fixture;
use serde_json::{Value, json};
use trireme_model::kinds::{PERSISTENT_VOLUME, PERSISTENT_VOLUME_CLAIM, POD};

cases![
    pod_joins_the_group_of_its_volume,
    claim_reports_the_raised_capacity_of_a_directory,
];

/// Starts the pod `web`, whose claim `data` has 1Gi and requests `size`, the capacity of its volume.
async fn start_pod(size: &str, annotations: Value) -> Fixture {
    let fixture = Fixture::new().await;
    let path = fixture.data().join("static-volume");
    std::fs::create_dir(&path).unwrap();

    let claim = json!({
        "metadata": {"name": "data", "namespace": "default"},
        "spec": {"volumeName": "data", "resources": {"requests": {"storage": size}}},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}},
    });
    let claim = fixture.api.put(PERSISTENT_VOLUME_CLAIM, claim);
    let volume = json!({
        "metadata": {"name": "data", "annotations": annotations},
        "spec": {
            "capacity": {"storage": size},
            "claimRef": {"uid": claim["metadata"]["uid"]},
            "local": {"path": path},
        },
    });
    fixture.api.put(PERSISTENT_VOLUME, volume);

    let spec = json!({
        "terminationGracePeriodSeconds": 0,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [{
            "name": "app",
            "command": ["sleep", "1000"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    });
    fixture.pod("web", spec);
    fixture.running("web").await;
    fixture
}

async fn pod_joins_the_group_of_its_volume() {
    let fixture = start_pod("1Gi", json!({"pv.beta.kubernetes.io/gid": "777"})).await;
    let has_group = |pod: Option<&Value>| {
        let pointer = "/status/containerStatuses/0/user/linux/supplementalGroups";
        let groups = pod.and_then(|pod| pod.pointer(pointer)?.as_array());
        groups.is_some_and(|groups| groups.contains(&json!(777)))
    };
    let api = &fixture.api;
    api.wait("group 777", POD, "default", "web", has_group)
        .await;

    fixture.delete("web").await;
    fixture.finish().await;
}

async fn claim_reports_the_raised_capacity_of_a_directory() {
    let fixture = start_pod("2Gi", json!({})).await;
    let is_expanded = |claim: Option<&Value>| {
        claim.is_some_and(|claim| claim["status"]["capacity"]["storage"] == "2Gi")
    };
    let api = &fixture.api;
    let kind = PERSISTENT_VOLUME_CLAIM;
    api.wait("expanded", kind, "default", "data", is_expanded)
        .await;

    fixture.delete("web").await;
    fixture.finish().await;
}
