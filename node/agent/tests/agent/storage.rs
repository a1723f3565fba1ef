//! Volumes that others have: a driver in this process, whose mounts the agent sees, and a stand-in for `mount.nfs`.

use crate::fixture::{NODE, Stand};
use crate::mock_api::PATIENCE;
use csi_driver::Driver;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinHandle;
use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::{attachment_name, status_name};

cases![
    drivers_mount_volumes_for_pods,
    a_drivers_failure_is_told_and_tried_again,
    a_killed_agent_goes_on_with_what_a_driver_does,
    nothing_is_mounted_before_it_is_attached,
    file_systems_grow_with_their_volumes,
    pods_get_disks_without_a_file_system,
    exports_are_mounted_by_the_program_for_that,
];

const DRIVER: &str = "folders.example";

/// A node with a driver.
struct Place {
    stand: Stand,
    home: PathBuf,
    driver: JoinHandle<()>,
}

impl Place {
    async fn new(declared: Value) -> Place {
        let stand = Stand::new().await;
        let driver = Driver::new(DRIVER, NODE, stand.data());
        let home = driver.home();
        stand.api.put(
            kinds::CSI_DRIVER,
            json!({"metadata": {"name": DRIVER}, "spec": declared}),
        );
        let driver = tokio::spawn(async move { driver.serve().await.expect("a driver") });
        let known = |node: Option<&Value>| {
            node.is_some_and(|it| it["spec"]["drivers"][0]["name"] == DRIVER)
        };
        stand
            .api
            .wait("registered", kinds::CSI_NODE, "", NODE, known)
            .await;
        Place {
            stand,
            home,
            driver,
        }
    }

    /// A claim with its volume, which the driver calls the same.
    fn claim(&self, name: &str) {
        let api = &self.stand.api;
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

    /// A pod that writes its name into a volume and stays.
    fn pod(&self, name: &str, volume: &Value) {
        let mut volume = volume.clone();
        volume["name"] = "data".into();
        let script = format!("echo {name} >> /data/names; exec sleep 1000");
        self.stand.pod(
            name,
            json!({"terminationGracePeriodSeconds": 0, "volumes": [volume], "containers": [{"name": "app",
                "command": ["sh", "-c", script], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}),
        );
    }

    fn order(&self, call: &str, what: &str) {
        std::fs::write(self.home.join("orders").join(call), what).unwrap();
    }

    fn revoke(&self, call: &str) {
        std::fs::remove_file(self.home.join("orders").join(call)).unwrap();
    }

    /// The calls of one kind, without what was said of the volume.
    fn calls(&self, call: &str) -> Vec<String> {
        let calls = std::fs::read_to_string(self.home.join("calls")).unwrap_or_default();
        let of_kind = |line: &str| Some(line.strip_prefix(call)?.strip_prefix(' ')?.to_owned());
        calls.lines().filter_map(of_kind).collect()
    }

    async fn finish(self) {
        for pod in self.stand.api.list(kinds::POD) {
            self.stand.delete(trireme_model::meta::name(&pod)).await;
        }
        self.driver.abort();
        self.stand.finish().await;
    }
}

async fn comes(what: &str, mut is_there: impl FnMut() -> bool) {
    let coming = async {
        while !is_there() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let came = tokio::time::timeout(PATIENCE, coming).await;
    came.unwrap_or_else(|_| panic!("{what}: never happened"));
}

async fn told(stand: &Stand, reason: &str, words: &str) {
    comes(&format!("{reason} {words}"), || {
        let events = stand.api.list(kinds::EVENT).into_iter();
        events.filter(|it| it["reason"] == reason).any(|it| {
            let message = it["message"].as_str();
            message.is_some_and(|message| message.contains(words))
        })
    })
    .await;
}

fn claimed(name: &str) -> Value {
    json!({"persistentVolumeClaim": {"claimName": name}})
}

async fn drivers_mount_volumes_for_pods() {
    let place = Place::new(json!({"attachRequired": false, "podInfoOnMount": true,
        "volumeLifecycleModes": ["Persistent", "Ephemeral"]}))
    .await;
    let stand = &place.stand;
    let ids = json!({DRIVER: format!("machine-of-{NODE}")}).to_string();
    stand
        .api
        .wait("marked", kinds::NODE, "", NODE, |node| {
            let marks = node.map(|node| &node["metadata"]["annotations"]);
            marks.is_some_and(|it| it["csi.volume.kubernetes.io/nodeid"] == ids.as_str())
        })
        .await;
    place.claim("shared");
    place.pod("one", &claimed("shared"));
    place.pod("two", &claimed("shared"));
    place.pod("own", &json!({"csi": {"driver": DRIVER}}));
    for pod in ["one", "two", "own"] {
        stand.running(pod).await;
    }
    let names = place.home.join("volumes/shared/names");
    comes("both wrote", || {
        let names = std::fs::read_to_string(&names).unwrap_or_default();
        names.contains("one") && names.contains("two")
    })
    .await;
    assert_eq!(place.calls("NodeStageVolume"), ["shared"]);
    let published = place.calls("NodePublishVolume");
    for words in ["colour=red", "pod.name=two", "ephemeral=true"] {
        let is_said = published.iter().any(|it| it.contains(words));
        assert!(is_said, "{words}: {published:?}");
    }

    stand.delete("one").await;
    assert_eq!(place.calls("NodeUnstageVolume"), Vec::<String>::new());
    stand.delete("two").await;
    assert_eq!(place.calls("NodeUnstageVolume"), ["shared"]);
    assert!(names.exists(), "a volume outlives its pods");
    let volumes = || place.home.join("volumes").read_dir().unwrap().count();
    assert_eq!(volumes(), 2);
    stand.delete("own").await;
    assert_eq!(volumes(), 1, "a pod's own volume goes with it");
    // A driver that leaves is not counted on.
    place.driver.abort();
    let gone = |node: Option<&Value>| node.is_some_and(|it| it["spec"]["drivers"] == json!([]));
    let kind = kinds::CSI_NODE;
    stand.api.wait("forgotten", kind, "", NODE, gone).await;
    place.pod("late", &claimed("shared"));
    let words = "driver name folders.example not found in the list of registered CSI drivers";
    told(stand, "FailedMount", words).await;
    place.finish().await;
}

async fn a_drivers_failure_is_told_and_tried_again() {
    let place =
        Place::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]})).await;
    place.order("NodeStageVolume", "the disk is on fire");
    place.claim("data");
    place.pod("web", &claimed("data"));
    let words = "NodeStageVolume: rpc error: code = Internal desc = the disk is on fire";
    told(&place.stand, "FailedMount", words).await;
    place.revoke("NodeStageVolume");
    place.stand.running("web").await;
    place.order("NodeUnpublishVolume", "somebody is in it");
    place.stand.api.delete(kinds::POD, "default", "web", 1);
    told(&place.stand, "FailedUnmount", "somebody is in it").await;
    // The pod is there as long as its volume is.
    assert!(place.stand.api.get(kinds::POD, "default", "web").is_some());
    place.revoke("NodeUnpublishVolume");
    place.stand.delete("web").await;
    place.pod("odd", &json!({"csi": {"driver": DRIVER}}));
    let words = "volume mode \"Ephemeral\" not supported by driver folders.example";
    told(&place.stand, "FailedMount", words).await;
    place.finish().await;
}

async fn a_killed_agent_goes_on_with_what_a_driver_does() {
    let mut place =
        Place::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]})).await;
    place.claim("data");
    for call in ["NodeStageVolume", "NodePublishVolume"] {
        place.order(call, "wait");
    }
    place.pod("web", &claimed("data"));
    for call in ["NodeStageVolume", "NodePublishVolume"] {
        comes(call, || !place.calls(call).is_empty()).await;
        place.stand.kill();
        place.revoke(call);
        place.stand.start();
    }
    place.stand.running("web").await;
    place.stand.kill();
    place.stand.start();
    for call in ["NodeUnpublishVolume", "NodeUnstageVolume"] {
        place.order(call, "wait");
    }
    place.stand.api.delete(kinds::POD, "default", "web", 1);
    for call in ["NodeUnpublishVolume", "NodeUnstageVolume"] {
        comes(call, || !place.calls(call).is_empty()).await;
        place.stand.kill();
        place.revoke(call);
        place.stand.start();
    }
    place.finish().await;
}

async fn nothing_is_mounted_before_it_is_attached() {
    let place =
        Place::new(json!({"attachRequired": true, "volumeLifecycleModes": ["Persistent"]})).await;
    let api = &place.stand.api;
    place.claim("disk");
    place.pod("web", &claimed("disk"));
    let name = status_name(DRIVER, "disk");
    let used =
        |node: Option<&Value>| node.is_some_and(|it| it["status"]["volumesInUse"] == json!([name]));
    api.wait("said to be in use", kinds::NODE, "", NODE, used)
        .await;
    assert_eq!(place.calls("NodeStageVolume"), Vec::<String>::new());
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
    place.stand.running("web").await;
    assert_eq!(place.calls("NodeStageVolume"), ["disk device=sdb"]);
    place.stand.delete("web").await;
    let free = |node: Option<&Value>| node.is_some_and(|it| it["status"]["volumesInUse"].is_null());
    api.wait("free to be detached", kinds::NODE, "", NODE, free)
        .await;
    place.finish().await;
}

async fn file_systems_grow_with_their_volumes() {
    let place =
        Place::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]})).await;
    let api = &place.stand.api;
    place.claim("data");
    place.pod("web", &claimed("data"));
    place.stand.running("web").await;
    place.order("NodeExpandVolume", "no room");
    let kind: &Kind = kinds::PERSISTENT_VOLUME_CLAIM;
    let grown = api.change(kind, "default", "data", |claim| {
        let mut claim = claim.clone();
        claim["status"]["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
        Ok::<_, ()>(claim)
    });
    assert!(grown.is_some());
    told(&place.stand, "FileSystemResizeFailed", "no room").await;
    place.revoke("NodeExpandVolume");
    let done = |claim: Option<&Value>| {
        claim.is_some_and(|it| it["status"]["capacity"]["storage"] == "2Gi")
    };
    let claim = api.wait("enlarged", kind, "default", "data", done).await;
    assert!(claim["status"]["allocatedResourceStatuses"]["storage"].is_null());
    let size = std::fs::read_to_string(place.home.join("sizes/data")).unwrap();
    assert_eq!(size, (2u64 << 30).to_string());
    place.finish().await;
}

async fn pods_get_disks_without_a_file_system() {
    use std::io::Read;
    let place =
        Place::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent"]})).await;
    place.claim("disk");
    let volume = place
        .stand
        .api
        .change(kinds::PERSISTENT_VOLUME, "", "disk", |volume| {
            let mut volume = volume.clone();
            volume["spec"]["volumeMode"] = "Block".into();
            Ok::<_, ()>(volume)
        });
    assert!(volume.is_some());
    place.pod("mistaken", &claimed("disk"));
    let words = "volume data has volumeMode Block, but is specified in volumeMounts";
    told(&place.stand, "FailedMount", words).await;
    let script = "test -b /disk && echo kept > /disk; exec sleep 1000";
    place.stand.pod(
        "raw",
        json!({"terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "disk"}}],
            "containers": [{"name": "app", "command": ["sh", "-c", script],
                "volumeDevices": [{"name": "data", "devicePath": "/disk"}]}]}),
    );
    place.stand.running("raw").await;
    let disk = place.home.join("volumes/disk/disk");
    comes("the pod wrote to the disk", || {
        let mut begin = [0; 4];
        let read = std::fs::File::open(&disk).and_then(|mut it| it.read_exact(&mut begin));
        read.is_ok() && begin == *b"kept"
    })
    .await;

    // A disk of this machine, which another pod may read: the same one, where the driver shows it.
    let api = &place.stand.api;
    let raw = api.get(kinds::POD, "default", "raw").expect("the pod");
    let uid = trireme_model::meta::uid(&raw);
    let data = place.stand.data();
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
    place.stand.pod(
        "reader",
        json!({"terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": source}],
            "containers": [{"name": "app", "command": ["sh", "-c", script],
                "volumeDevices": [{"name": "data", "devicePath": "/dev/disk"}]}]}),
    );
    place.stand.running("reader").await;
    let log = place.stand.log_with("reader", "app", "refused").await;
    assert!(log.contains("kept"), "{log}");
    place.stand.delete("reader").await;
    place.stand.delete("raw").await;
    assert_eq!(place.calls("NodeUnstageVolume"), ["disk"]);
    assert!(!devices.join("publish/disk").exists() && !devices.join("staging/disk").exists());
    place.finish().await;
}

async fn exports_are_mounted_by_the_program_for_that() {
    use std::os::unix::fs::PermissionsExt;
    let stand = Stand::new().await;
    let volume = json!({"name": "data", "nfs": {"server": "files.invalid", "path": "/srv", "readOnly": true}});
    stand.pod(
        "web",
        json!({"terminationGracePeriodSeconds": 0, "volumes": [volume], "containers": [{"name": "app",
            "command": ["sh", "-c", "cat /data/words; (echo x > /data/x) 2> /dev/null || echo refused; exec sleep 1000"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}),
    );
    // Whether the program, the kernel's client or the server is missing here.
    told(&stand, "FailedMount", "files.invalid:/srv").await;
    let programs = stand.directory.path().join("bin");
    std::fs::create_dir(&programs).unwrap();
    let program = programs.join("mount.nfs");
    let script = "#!/bin/sh\nmount -t tmpfs \"$1\" \"$2\" && echo \"$1 $3 $4\" > \"$2/words\"\n";
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    stand.running("web").await;
    let log = stand.log_with("web", "app", "refused").await;
    assert!(log.contains("files.invalid:/srv -o ro"), "{log}");
    stand.delete("web").await;
    stand.finish().await;
}
