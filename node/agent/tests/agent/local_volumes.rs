//! Tests of local PersistentVolumes that an administrator has created.

use crate::fixture::Fixture;
use crate::storage::wait_for_event;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use trireme_model::kinds::{PERSISTENT_VOLUME, PERSISTENT_VOLUME_CLAIM, POD};

cases![
    pod_joins_the_group_of_its_volume,
    directory_is_mounted_with_its_options,
    fs_group_does_not_change_a_volume_in_use,
    claim_reports_the_raised_capacity_of_a_directory,
];

/// Creates a volume of this size, and the claim `data`, which requests the size but has 1Gi. Returns the directory.
fn create_volume(fixture: &Fixture, size: &str, annotations: Value) -> PathBuf {
    let path = fixture.data().join("static-volume");
    std::fs::create_dir_all(&path).unwrap();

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
    path
}

fn create_pod(fixture: &Fixture, name: &str, fs_group: u32, script: &str) {
    let spec = json!({
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 0,
        "securityContext": {"fsGroup": fs_group},
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [{
            "name": "app",
            "command": ["sh", "-c", script],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    });
    fixture.pod(name, spec);
}

/// Runs a script in a pod that mounts the volume, requires it to succeed, and deletes the pod.
async fn run_script(fixture: &Fixture, fs_group: u32, script: &str) {
    let name = format!("group-{fs_group}");
    create_pod(fixture, &name, fs_group, script);
    let has_succeeded =
        |pod: Option<&Value>| pod.is_some_and(|pod| pod["status"]["phase"] == "Succeeded");
    let api = &fixture.api;
    api.wait(script, POD, "default", &name, has_succeeded).await;
    fixture.delete(&name).await;
}

async fn pod_joins_the_group_of_its_volume() {
    let fixture = Fixture::new().await;
    create_volume(&fixture, "1Gi", json!({"pv.beta.kubernetes.io/gid": "777"}));
    run_script(&fixture, 1000, "grep '^Groups:.*777' /proc/self/status").await;
    fixture.finish().await;
}

async fn directory_is_mounted_with_its_options() {
    for options in ["ro,noexec", "rw,noexec"] {
        let fixture = Fixture::new().await;
        let annotations = json!({"volume.beta.kubernetes.io/mount-options": options});
        let file = create_volume(&fixture, "1Gi", annotations).join("file");
        std::fs::write(&file, "kept").unwrap();

        let pattern = options.replace(',', ",.*");
        let script = format!("grep ' /data .* {pattern}' /proc/mounts && grep kept /data/file");
        run_script(&fixture, 1000, &script).await;
        assert!(file.exists(), "the volume's data must outlive the pod");
        fixture.finish().await;
    }
}

async fn fs_group_does_not_change_a_volume_in_use() {
    let fixture = Fixture::new().await;
    let path = create_volume(&fixture, "1Gi", json!({}));
    create_pod(&fixture, "web", 1000, "exec sleep 1000");
    fixture.running("web").await;

    run_script(&fixture, 2000, "true").await;
    wait_for_event(&fixture, "AlreadyMountedVolume", "has GID 1000").await;
    assert_eq!(path.metadata().unwrap().gid(), 1000);

    fixture.delete("web").await;
    run_script(&fixture, 3000, "true").await;
    assert_eq!(path.metadata().unwrap().gid(), 3000);
    fixture.finish().await;
}

async fn claim_reports_the_raised_capacity_of_a_directory() {
    let fixture = Fixture::new().await;
    create_volume(&fixture, "2Gi", json!({}));
    create_pod(&fixture, "web", 1000, "exec sleep 1000");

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
