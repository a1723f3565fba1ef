//! CSI and NFS volume tests. They use a fake `mount.nfs` and a CSI driver that runs in the test process. The driver's
//! mounts are visible to the agent.

use crate::fixture::{Fixture, NODE};
use crate::mock_api::TIMEOUT;
use csi_driver::Driver;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinHandle;
use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::{attachment_name, status_name};

cases![
    drivers_mount_volumes_for_pods,
    driver_failure_is_reported_and_retried,
    restarted_agent_resumes_csi_operations,
    volume_unmounted_during_setup_is_mounted_again,
    volume_unmounted_right_after_the_start_is_mounted_again,
    volume_of_an_exited_container_is_mounted_again,
    nothing_is_mounted_before_it_is_attached,
    file_system_is_expanded_with_volume,
    pods_get_raw_block_volumes,
    nfs_volumes_use_mount_helper,
];

const DRIVER: &str = "folders.example";

/// A test fixture that consists of a node agent and a registered test CSI driver.
struct CsiFixture {
    fixture: Fixture,
    home: PathBuf,
    driver: JoinHandle<()>,
}

impl CsiFixture {
    async fn new(driver_spec: Value) -> CsiFixture {
        let fixture = Fixture::new().await;
        let driver = Driver::new(DRIVER, NODE, fixture.data());
        let home = driver.plugin_dir();
        fixture.api.put(
            kinds::CSI_DRIVER,
            json!({"metadata": {"name": DRIVER}, "spec": driver_spec}),
        );
        let driver =
            tokio::spawn(async move { driver.serve().await.expect("serve the CSI driver") });
        let is_registered = |node: Option<&Value>| {
            node.is_some_and(|node| node["spec"]["drivers"][0]["name"] == DRIVER)
        };
        fixture
            .api
            .wait("registered", kinds::CSI_NODE, "", NODE, is_registered)
            .await;
        CsiFixture {
            fixture,
            home,
            driver,
        }
    }

    /// Creates a bound PVC and its PersistentVolume, whose volume handle is also `name`.
    fn claim(&self, name: &str) {
        let api = &self.fixture.api;
        let claim = api.put(
            kinds::PERSISTENT_VOLUME_CLAIM,
            json!({"metadata": {"name": name, "namespace": "default"},
                "spec": {"volumeName": name}, "status": {"phase": "Bound"}}),
        );
        api.put(
            kinds::PERSISTENT_VOLUME,
            json!({"metadata": {"name": name}, "spec": {
                "capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"],
                "claimRef": {"namespace": "default", "name": name, "uid": claim["metadata"]["uid"]},
                "csi": {"driver": DRIVER, "volumeHandle": name, "volumeAttributes": {"colour": "red"}}}}),
        );
    }

    /// Creates a pod that writes its name into a volume and keeps running.
    fn pod(&self, name: &str, volume: &Value) {
        let mut volume = volume.clone();
        volume["name"] = "data".into();
        let script = format!("echo {name} >> /data/names; exec sleep 1000");
        self.fixture.pod(
            name,
            json!({"terminationGracePeriodSeconds": 0, "volumes": [volume], "containers": [{"name": "app",
                "command": ["sh", "-c", script], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}),
        );
    }

    /// Returns the path at which a pod has the PersistentVolume `data`.
    fn target_path(&self, pod: &str) -> PathBuf {
        let pod = self.fixture.api.get(kinds::POD, "default", pod).unwrap();
        let uid = pod["metadata"]["uid"].as_str().unwrap();
        let path = format!("pods/{uid}/volumes/kubernetes.io~csi/data/mount");
        self.fixture.data().join(path)
    }

    /// Returns the number of lines that pods have written to the PersistentVolume `data`.
    fn write_count(&self) -> usize {
        let names = std::fs::read_to_string(self.home.join("volumes/data/names"));
        names.map_or(0, |names| names.lines().count())
    }

    async fn wait_for_writes(&self, count: usize) {
        eventually("the writes reach the volume", || {
            self.write_count() >= count
        })
        .await;
    }

    fn inject_fault(&self, call: &str, description: &str) {
        std::fs::write(self.home.join("orders").join(call), description).unwrap();
    }

    fn clear_fault(&self, call: &str) {
        std::fs::remove_file(self.home.join("orders").join(call)).unwrap();
    }

    /// Returns the recorded arguments of each call of one CSI method.
    fn calls(&self, call: &str) -> Vec<String> {
        let calls = std::fs::read_to_string(self.home.join("calls")).unwrap_or_default();
        let of_kind = |line: &str| Some(line.strip_prefix(call)?.strip_prefix(' ')?.to_owned());
        calls.lines().filter_map(of_kind).collect()
    }

    async fn finish(self) {
        for pod in self.fixture.api.list(kinds::POD) {
            self.fixture.delete(trireme_model::meta::name(&pod)).await;
        }
        self.driver.abort();
        self.fixture.finish().await;
    }
}

async fn eventually(description: &str, mut is_done: impl FnMut() -> bool) {
    let polling = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let result = tokio::time::timeout(TIMEOUT, polling).await;
    result.unwrap_or_else(|_| panic!("timed out waiting for: {description}"));
}

pub async fn wait_for_event(fixture: &Fixture, reason: &str, expected: &str) {
    eventually(&format!("{reason} {expected}"), || {
        let events = fixture.api.list(kinds::EVENT).into_iter();
        events
            .filter(|event| event["reason"] == reason)
            .any(|event| {
                let message = event["message"].as_str();
                message.is_some_and(|message| message.contains(expected))
            })
    })
    .await;
}

fn pvc_volume(name: &str) -> Value {
    json!({"persistentVolumeClaim": {"claimName": name}})
}

async fn drivers_mount_volumes_for_pods() {
    let csi = CsiFixture::new(json!({"attachRequired": false, "podInfoOnMount": true,
        "volumeLifecycleModes": ["Persistent", "Ephemeral"]}))
    .await;
    let fixture = &csi.fixture;
    let ids = json!({DRIVER: format!("machine-of-{NODE}")}).to_string();
    fixture
        .api
        .wait("node ID annotation", kinds::NODE, "", NODE, |node| {
            let marks = node.map(|node| &node["metadata"]["annotations"]);
            marks.is_some_and(|marks| marks["csi.volume.kubernetes.io/nodeid"] == ids.as_str())
        })
        .await;
    csi.claim("shared");
    csi.pod("one", &pvc_volume("shared"));
    csi.pod("two", &pvc_volume("shared"));
    csi.pod("own", &json!({"csi": {"driver": DRIVER}}));
    for pod in ["one", "two", "own"] {
        fixture.running(pod).await;
    }
    let names = csi.home.join("volumes/shared/names");
    eventually("both pods wrote to the volume", || {
        let names = std::fs::read_to_string(&names).unwrap_or_default();
        names.contains("one") && names.contains("two")
    })
    .await;
    assert_eq!(csi.calls("NodeStageVolume"), ["shared"]);
    let published = csi.calls("NodePublishVolume");
    for expected in ["colour=red", "pod.name=two", "ephemeral=true"] {
        let is_present = published.iter().any(|call| call.contains(expected));
        assert!(is_present, "{expected}: {published:?}");
    }

    fixture.delete("one").await;
    assert_eq!(csi.calls("NodeUnstageVolume"), Vec::<String>::new());
    fixture.delete("two").await;
    assert_eq!(csi.calls("NodeUnstageVolume"), ["shared"]);
    assert!(names.exists(), "a persistent volume must outlive its pods");
    let volumes = || csi.home.join("volumes").read_dir().unwrap().count();
    assert_eq!(volumes(), 2);
    fixture.delete("own").await;
    assert_eq!(
        volumes(),
        1,
        "an inline volume must be deleted with its pod"
    );
    // A driver that exits is deregistered.
    csi.driver.abort();
    let has_no_drivers =
        |node: Option<&Value>| node.is_some_and(|node| node["spec"]["drivers"] == json!([]));
    let kind = kinds::CSI_NODE;
    fixture
        .api
        .wait("driver deregistered", kind, "", NODE, has_no_drivers)
        .await;
    csi.pod("late", &pvc_volume("shared"));
    let expected = "driver name folders.example not found in the list of registered CSI drivers";
    wait_for_event(fixture, "FailedMount", expected).await;
    csi.finish().await;
}

async fn driver_failure_is_reported_and_retried() {
    let csi =
        CsiFixture::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]}))
            .await;
    csi.inject_fault("NodeStageVolume", "the disk is on fire");
    csi.claim("data");
    csi.pod("web", &pvc_volume("data"));
    let expected = "NodeStageVolume: rpc error: code = Internal desc = the disk is on fire";
    wait_for_event(&csi.fixture, "FailedMount", expected).await;
    csi.clear_fault("NodeStageVolume");
    csi.fixture.running("web").await;
    csi.inject_fault("NodeUnpublishVolume", "target is busy");
    csi.fixture.api.delete(kinds::POD, "default", "web", 1);
    wait_for_event(&csi.fixture, "FailedUnmount", "target is busy").await;
    // The pod is not deleted until its volume is unmounted.
    assert!(csi.fixture.api.get(kinds::POD, "default", "web").is_some());
    csi.clear_fault("NodeUnpublishVolume");
    csi.fixture.delete("web").await;
    csi.pod("odd", &json!({"csi": {"driver": DRIVER}}));
    let expected = "volume mode \"Ephemeral\" not supported by driver folders.example";
    wait_for_event(&csi.fixture, "FailedMount", expected).await;
    csi.finish().await;
}

async fn restarted_agent_resumes_csi_operations() {
    let mut csi =
        CsiFixture::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]}))
            .await;
    csi.claim("data");
    for call in ["NodeStageVolume", "NodePublishVolume"] {
        csi.inject_fault(call, "wait");
    }
    csi.pod("web", &pvc_volume("data"));
    for call in ["NodeStageVolume", "NodePublishVolume"] {
        eventually(call, || !csi.calls(call).is_empty()).await;
        csi.fixture.kill();
        csi.clear_fault(call);
        csi.fixture.start();
    }
    csi.fixture.running("web").await;
    csi.fixture.kill();
    csi.fixture.start();
    for call in ["NodeUnpublishVolume", "NodeUnstageVolume"] {
        csi.inject_fault(call, "wait");
    }
    csi.fixture.api.delete(kinds::POD, "default", "web", 1);
    for call in ["NodeUnpublishVolume", "NodeUnstageVolume"] {
        eventually(call, || !csi.calls(call).is_empty()).await;
        csi.fixture.kill();
        csi.clear_fault(call);
        csi.fixture.start();
    }
    csi.finish().await;
}

async fn with_claim() -> CsiFixture {
    let driver_spec = json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]});
    let csi = CsiFixture::new(driver_spec).await;
    csi.claim("data");
    csi
}

fn unmount(path: &Path) {
    nix::mount::umount2(path, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

async fn volume_unmounted_during_setup_is_mounted_again() {
    let csi = with_claim().await;
    csi.fixture.pod(
        "web",
        json!({
            "terminationGracePeriodSeconds": 0,
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
                {"name": "late", "configMap": {"name": "late"}},
            ],
            "containers": [{
                "name": "app",
                "command": ["sh", "-c", "echo web >> /data/names; exec sleep 1000"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "late", "mountPath": "/late"}],
            }],
        }),
    );
    wait_for_event(&csi.fixture, "FailedMount", "late").await;

    unmount(&csi.target_path("web"));
    let config_map = json!({"metadata": {"name": "late", "namespace": "default"}});
    csi.fixture.api.put(kinds::CONFIG_MAP, config_map);

    csi.wait_for_writes(1).await;
    csi.finish().await;
}

async fn volume_unmounted_right_after_the_start_is_mounted_again() {
    let csi = with_claim().await;
    csi.pod("web", &pvc_volume("data"));
    csi.wait_for_writes(1).await;

    let target = csi.target_path("web");
    unmount(&target);

    eventually("the volume is mounted", || target.join("names").exists()).await;
    csi.finish().await;
}

async fn volume_of_an_exited_container_is_mounted_again() {
    let mut csi = with_claim().await;
    csi.fixture.pod(
        "web",
        json!({
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
            "containers": [{
                "name": "app",
                "command": ["sh", "-c", "echo web >> /data/names"],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
        }),
    );
    wait_for_event(&csi.fixture, "BackOff", "").await;

    csi.fixture.kill();
    unmount(&csi.target_path("web"));
    let earlier_writes = csi.write_count();
    csi.fixture.start();

    csi.wait_for_writes(earlier_writes + 1).await;
    csi.finish().await;
}

async fn nothing_is_mounted_before_it_is_attached() {
    let csi =
        CsiFixture::new(json!({"attachRequired": true, "volumeLifecycleModes": ["Persistent"]}))
            .await;
    let api = &csi.fixture.api;
    csi.claim("disk");
    csi.pod("web", &pvc_volume("disk"));

    let name = status_name(DRIVER, "disk");
    let used = |node: Option<&Value>| {
        node.is_some_and(|node| node["status"]["volumesInUse"] == json!([name]))
    };
    api.wait("the volume is in volumesInUse", kinds::NODE, "", NODE, used)
        .await;
    assert_eq!(csi.calls("NodeStageVolume"), Vec::<String>::new());

    let attachment = attachment_name(DRIVER, "disk", NODE);
    api.put(
        kinds::VOLUME_ATTACHMENT,
        json!({"metadata": {"name": attachment}, "spec": {"attacher": DRIVER, "nodeName": NODE,
                "source": {"persistentVolumeName": "disk"}},
            "status": {"attached": true, "attachmentMetadata": {"device": "sdb"}}}),
    );

    let attached = api.change(kinds::NODE, "", NODE, |node| {
        let mut node = node.clone();
        node["status"]["volumesAttached"] = json!([{"name": name, "devicePath": ""}]);
        Ok::<_, ()>(node)
    });
    assert!(attached.is_some());
    csi.fixture.running("web").await;
    assert_eq!(csi.calls("NodeStageVolume"), ["disk device=sdb"]);
    csi.fixture.delete("web").await;

    let free =
        |node: Option<&Value>| node.is_some_and(|node| node["status"]["volumesInUse"].is_null());
    api.wait(
        "the volume is removed from volumesInUse",
        kinds::NODE,
        "",
        NODE,
        free,
    )
    .await;
    csi.finish().await;
}

async fn file_system_is_expanded_with_volume() {
    let csi =
        CsiFixture::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]}))
            .await;
    let api = &csi.fixture.api;
    csi.claim("data");
    csi.pod("web", &pvc_volume("data"));
    csi.fixture.running("web").await;
    csi.inject_fault("NodeExpandVolume", "no room");
    let kind: &Kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let grown = api.change(kind, "default", "data", |claim| {
        let mut claim = claim.clone();
        claim["status"]["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
        Ok::<_, ()>(claim)
    });
    assert!(grown.is_some());
    wait_for_event(&csi.fixture, "FileSystemResizeFailed", "no room").await;
    csi.clear_fault("NodeExpandVolume");
    let done = |claim: Option<&Value>| {
        claim.is_some_and(|claim| claim["status"]["capacity"]["storage"] == "2Gi")
    };
    let claim = api.wait("expanded", kind, "default", "data", done).await;
    assert!(claim["status"]["allocatedResourceStatuses"]["storage"].is_null());
    let size = std::fs::read_to_string(csi.home.join("sizes/data")).unwrap();
    assert_eq!(size, (2u64 << 30).to_string());
    csi.finish().await;
}

async fn pods_get_raw_block_volumes() {
    use std::io::Read;
    let csi =
        CsiFixture::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]}))
            .await;
    csi.claim("disk");
    let volume = csi
        .fixture
        .api
        .change(kinds::PERSISTENT_VOLUME, "", "disk", |volume| {
            let mut volume = volume.clone();
            volume["spec"]["volumeMode"] = "Block".into();
            Ok::<_, ()>(volume)
        });
    assert!(volume.is_some());
    csi.pod("mistaken", &pvc_volume("disk"));
    let expected = "volume data has volumeMode Block, but is specified in volumeMounts";
    wait_for_event(&csi.fixture, "FailedMount", expected).await;
    let script = "test -b /disk && echo kept > /disk; exec sleep 1000";
    csi.fixture.pod(
        "raw",
        json!({"terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "disk"}}],
            "containers": [{"name": "app", "command": ["sh", "-c", script],
                "volumeDevices": [{"name": "data", "devicePath": "/disk"}]}]}),
    );
    csi.fixture.running("raw").await;
    let disk = csi.home.join("volumes/disk/disk");
    eventually("the pod wrote to the disk", || {
        let mut begin = [0; 4];
        let read = std::fs::File::open(&disk).and_then(|mut file| file.read_exact(&mut begin));
        read.is_ok() && begin == *b"kept"
    })
    .await;

    // Define a local block volume on the device that the CSI driver published, and read that volume from a second pod.
    let api = &csi.fixture.api;
    let raw = api.get(kinds::POD, "default", "raw").expect("get the pod");
    let uid = trireme_model::meta::uid(&raw);
    let data = csi.fixture.data();
    let devices = data.join("plugins/kubernetes.io/csi/volumeDevices");
    let claim = api.put(
        kinds::PERSISTENT_VOLUME_CLAIM,
        json!({"metadata": {"name": "local", "namespace": "default"},
            "spec": {"volumeName": "local"}, "status": {"phase": "Bound"}}),
    );
    api.put(
        kinds::PERSISTENT_VOLUME,
        json!({"metadata": {"name": "local"}, "spec": {"volumeMode": "Block",
            "local": {"path": devices.join("publish/disk").join(uid)},
            "claimRef": {"namespace": "default", "name": "local", "uid": claim["metadata"]["uid"]}}}),
    );
    let script =
        "head -n 1 /dev/disk; (echo x > /dev/disk) 2> /dev/null || echo refused; exec sleep 1000";
    let source = json!({"claimName": "local", "readOnly": true});
    csi.fixture.pod(
        "reader",
        json!({"terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": source}],
            "containers": [{"name": "app", "command": ["sh", "-c", script],
                "volumeDevices": [{"name": "data", "devicePath": "/dev/disk"}]}]}),
    );
    csi.fixture.running("reader").await;
    let log = csi.fixture.log_with("reader", "app", "refused").await;
    assert!(log.contains("kept"), "{log}");
    csi.fixture.delete("reader").await;
    csi.fixture.delete("raw").await;
    assert_eq!(csi.calls("NodeUnstageVolume"), ["disk"]);
    assert!(!devices.join("publish/disk").exists() && !devices.join("staging/disk").exists());
    csi.finish().await;
}

async fn nfs_volumes_use_mount_helper() {
    use std::os::unix::fs::PermissionsExt;
    let fixture = Fixture::new().await;
    let volume = json!({"name": "data", "nfs": {"server": "files.invalid", "path": "/srv", "readOnly": true}});
    fixture.pod(
        "web",
        json!({"terminationGracePeriodSeconds": 0, "volumes": [volume], "containers": [{"name": "app",
            "command": ["sh", "-c", "cat /data/words; (echo x > /data/x) 2> /dev/null || echo refused; exec sleep 1000"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}),
    );
    // The NFS mount fails on any test host. Even if the host has `mount.nfs` and the kernel's NFS client, the server
    // `files.invalid` does not exist.
    wait_for_event(&fixture, "FailedMount", "files.invalid:/srv").await;
    let programs = fixture.directory.path().join("bin");
    std::fs::create_dir(&programs).unwrap();
    let program = programs.join("mount.nfs");
    let script = "#!/bin/sh\nmount -t tmpfs \"$1\" \"$2\" && echo \"$1 $3 $4\" > \"$2/words\"\n";
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    fixture.running("web").await;
    let log = fixture.log_with("web", "app", "refused").await;
    assert!(log.contains("files.invalid:/srv -o ro"), "{log}");
    fixture.delete("web").await;
    fixture.finish().await;
}
