//! Tests the upstream CSI hostpath driver and its sidecar containers, installed from the upstream manifests.
//!
//! The binaries and manifests are not in this repository. They are read from the directory that
//! `TRIREME_CSI_SOURCES` names. That directory must contain the upstream repositories, which provide the manifests. It
//! must also contain a `bin` directory, in which each binary is named after its container image. The test reports any
//! missing file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Kubectl, eventually};
use serde_json::{Value, json};

use crate::csi::{KUBECTL, TIMEOUT, build};

const PROGRAMS: [&str; 8] = [
    "hostpathplugin",
    "csi-node-driver-registrar",
    "csi-provisioner",
    "csi-attacher",
    "csi-resizer",
    "csi-snapshotter",
    "snapshot-controller",
    "livenessprobe",
];
/// Paths of the upstream manifests for the snapshot controller and the CSI hostpath driver, in the order in which they
/// are applied.
const MANIFESTS: [&str; 12] = [
    "external-snapshotter/client/config/crd/snapshot.storage.k8s.io_volumesnapshotclasses.yaml",
    "external-snapshotter/client/config/crd/snapshot.storage.k8s.io_volumesnapshotcontents.yaml",
    "external-snapshotter/client/config/crd/snapshot.storage.k8s.io_volumesnapshots.yaml",
    "external-snapshotter/deploy/kubernetes/snapshot-controller/rbac-snapshot-controller.yaml",
    "external-snapshotter/deploy/kubernetes/snapshot-controller/setup-snapshot-controller.yaml",
    "external-snapshotter/deploy/kubernetes/csi-snapshotter/rbac-csi-snapshotter.yaml",
    "external-provisioner/deploy/kubernetes/rbac.yaml",
    "external-attacher/deploy/kubernetes/rbac.yaml",
    "external-resizer/deploy/kubernetes/rbac.yaml",
    "csi-driver-host-path/deploy/kubernetes-latest/hostpath/csi-hostpath-driverinfo.yaml",
    "csi-driver-host-path/deploy/kubernetes-latest/hostpath/csi-hostpath-plugin.yaml",
    "csi-driver-host-path/deploy/kubernetes-latest/hostpath/csi-hostpath-snapshotclass.yaml",
];
/// Manifests for a StorageClass, a PersistentVolumeClaim and a pod. The pod mounts that claim and an inline ephemeral
/// volume.
const USER: &str = r#"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: csi-hostpath-sc}
provisioner: hostpath.csi.k8s.io
allowVolumeExpansion: true
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: csi-pvc}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
  storageClassName: csi-hostpath-sc
---
apiVersion: v1
kind: Pod
metadata: {name: my-csi-app}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: IMAGE
      command: [sh, -c, "echo hello > /data/file; exec sleep 100000"]
      volumeMounts: [{name: data, mountPath: /data}, {name: own, mountPath: /own}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: csi-pvc}}
    - {name: own, csi: {driver: hostpath.csi.k8s.io}}
"#;
const SNAPSHOT: &str = r#"
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: early}
spec:
  volumeSnapshotClassName: csi-hostpath-snapclass
  source: {persistentVolumeClaimName: csi-pvc}
"#;
/// Manifests for three PersistentVolumeClaims and a pod that uses them. The first claim is restored from a snapshot,
/// the second is cloned from another claim, and the third is a raw block volume.
const COPIES: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: restored}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 2Gi}}
  storageClassName: csi-hostpath-sc
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: early}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: cloned}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 2Gi}}
  storageClassName: csi-hostpath-sc
  dataSourceRef: {kind: PersistentVolumeClaim, name: csi-pvc}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raw}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 64Mi}}
  storageClassName: csi-hostpath-sc
  volumeMode: Block
---
apiVersion: v1
kind: Pod
metadata: {name: copies}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: IMAGE
      command: [sh, -c, "echo raw > /dev/raw; exec sleep 100000"]
      volumeMounts: [{name: restored, mountPath: /restored}, {name: cloned, mountPath: /cloned}]
      volumeDevices: [{name: raw, devicePath: /dev/raw}]
  volumes:
    - {name: restored, persistentVolumeClaim: {claimName: restored}}
    - {name: cloned, persistentVolumeClaim: {claimName: cloned}}
    - {name: raw, persistentVolumeClaim: {claimName: raw}}
"#;
/// Timeout for steps that depend on the CSI sidecars. It is long because a sidecar that starts too early retries only
/// once a minute.
const SIDECAR_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns the directory with the upstream manifests and binaries. If a required file is missing, reports the missing
/// file and returns `None`.
fn sources() -> Option<PathBuf> {
    let Some(folder) = std::env::var_os("TRIREME_CSI_SOURCES").map(PathBuf::from) else {
        trireme_testing::skip(
            "TRIREME_CSI_SOURCES does not name a build of the CSI hostpath driver",
        );
        return None;
    };
    let programs = PROGRAMS.map(|program| folder.join("bin").join(program));
    let manifests = MANIFESTS.map(|manifest| folder.join(manifest));
    let mut all = programs.into_iter().chain(manifests);
    let Some(missing) = all.find(|path| !path.is_file()) else {
        return Some(folder);
    };
    trireme_testing::skip(format!(
        "{} is missing; set TRIREME_CSI_SOURCES to a build of the CSI hostpath driver",
        missing.display()
    ));
    None
}

#[test]
fn hostpath_driver_works_with_upstream_manifests() -> Result<()> {
    let Some(sources) = sources() else {
        return Ok(());
    };
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "1", "--no-sample"])?;
    let kubectl = cluster.kubectl(KUBECTL)?;
    let all = || -> Result<()> {
        eventually("the default ServiceAccount exists", TIMEOUT, || {
            kubectl.ok(&["get", "serviceaccount", "default"])
        })?;
        install(&cluster, &kubectl, &sources)?;
        let image = image(&kubectl)?;
        check_provisioning(&kubectl, &image)?;
        check_snapshot_and_clone(&kubectl, &image)?;
        check_deletion(&kubectl)
    };
    all().with_context(|| {
        let events = kubectl.ok(&["get", "events", "--all-namespaces"]);
        let events = events.unwrap_or_else(|error| error.to_string());
        format!("{events}\n{}", cluster.logs())
    })?;
    cluster.down()
}

/// Parses the YAML documents in a file.
fn documents(path: &Path) -> Result<Vec<Value>> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    // Redirect the CSI hostpath driver's data directory to below `/var/lib/kubelet`, so that the volume data stays
    // inside the test cluster's directory.
    let text = text.replace(
        "/var/lib/csi-hostpath-data/",
        "/var/lib/kubelet/csi-hostpath-data/",
    );
    let documents = text.split("\n---").map(trireme_yaml::from_str::<Value>);
    let documents = documents.collect::<Result<Vec<Value>, _>>();
    let documents = documents.with_context(|| path.display().to_string())?;
    Ok(documents.into_iter().filter(|it| !it.is_null()).collect())
}

/// Returns a container's image name without registry and tag.
fn image_name(container: &Value) -> &str {
    let image = container["image"].as_str().unwrap_or_default();
    let name = image.rsplit('/').next().unwrap_or_default();
    name.split(':').next().unwrap_or_default()
}

fn install(cluster: &Cluster, kubectl: &Kubectl, sources: &Path) -> Result<()> {
    for manifest in MANIFESTS {
        let mut all = documents(&sources.join(manifest))?;
        for document in &mut all {
            let containers = document.pointer_mut("/spec/template/spec/containers");
            let Some(containers) = containers.and_then(Value::as_array_mut) else {
                continue;
            };
            // Keep only the containers whose binaries are listed in `PROGRAMS`. This drops one CSI sidecar, whose only
            // job is to monitor the other containers.
            containers.retain(|it| PROGRAMS.contains(&image_name(it)));
            for container in containers.iter() {
                let image = container["image"]
                    .as_str()
                    .context("container has no image")?;
                let program = sources.join("bin").join(image_name(container));
                build(cluster, image, &program)?;
            }
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": all}).to_string();
        // Retry, because the manifest may contain a VolumeSnapshotClass, whose CRD was only just created and may not be
        // served yet.
        eventually(manifest, TIMEOUT, || kubectl.apply(&list))?;
    }

    eventually("the driver is registered", SIDECAR_TIMEOUT, || {
        let node = kubectl.json(&["get", "csinode", "node-1"])?;
        let drivers = &node["spec"]["drivers"];
        ensure!(drivers[0]["name"] == "hostpath.csi.k8s.io", "{drivers}");
        Ok(())
    })?;
    Ok(())
}

/// Returns a container image that the test's own pods can run. It reuses an image of the CSI driver, because the test
/// builds every driver image with busybox included.
fn image(kubectl: &Kubectl) -> Result<String> {
    let set = kubectl.json(&["get", "statefulset", "csi-hostpathplugin"])?;
    let image = &set["spec"]["template"]["spec"]["containers"][0]["image"];
    Ok(image.as_str().context("container has no image")?.to_owned())
}

fn expect_file(kubectl: &Kubectl, pod: &str, path: &str, expected: &str) -> Result<()> {
    eventually(
        &format!("{path} in {pod} has the expected content"),
        SIDECAR_TIMEOUT,
        || {
            let output = kubectl.ok(&["exec", pod, "--", "head", "-n", "1", path])?;
            ensure!(output == expected, "{output}");
            Ok(())
        },
    )?;
    Ok(())
}

/// Checks that a volume is provisioned, attached, mounted and expanded.
fn check_provisioning(kubectl: &Kubectl, image: &str) -> Result<()> {
    kubectl.apply(&USER.replace("IMAGE", image))?;
    expect_file(kubectl, "my-csi-app", "/data/file", "hello\n")?;
    let expected = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}}).to_string();
    kubectl.ok(&["patch", "pvc", "csi-pvc", "-p", &expected])?;
    eventually("the claim is expanded", SIDECAR_TIMEOUT, || {
        let claim = kubectl.json(&["get", "pvc", "csi-pvc"])?;
        let status = &claim["status"];
        ensure!(status["capacity"]["storage"] == "2Gi", "{status}");
        Ok(())
    })?;
    Ok(())
}

/// Checks that a volume restored from a snapshot has the data from the time of the snapshot. Also checks that a cloned
/// volume has the current data of its source.
fn check_snapshot_and_clone(kubectl: &Kubectl, image: &str) -> Result<()> {
    kubectl.apply(SNAPSHOT)?;
    eventually("the snapshot is ready", SIDECAR_TIMEOUT, || {
        let snapshot = kubectl.json(&["get", "volumesnapshot", "early"])?;
        let status = &snapshot["status"];
        ensure!(status["readyToUse"] == true, "{status}");
        Ok(())
    })?;
    let change = "echo later > /data/file";
    kubectl.ok(&["exec", "my-csi-app", "--", "sh", "-c", change])?;
    kubectl.apply(&COPIES.replace("IMAGE", image))?;
    expect_file(kubectl, "copies", "/restored/file", "hello\n")?;
    expect_file(kubectl, "copies", "/cloned/file", "later\n")?;
    expect_file(kubectl, "copies", "/dev/raw", "raw\n")
}

/// Checks that the driver and its sidecars delete all volumes.
fn check_deletion(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok(&["delete", "pod", "copies", "my-csi-app"])?;
    kubectl.ok(&["delete", "volumesnapshot", "early"])?;
    kubectl.ok(&["delete", "pvc", "restored", "cloned", "raw", "csi-pvc"])?;
    eventually("the driver removed the volumes", SIDECAR_TIMEOUT, || {
        let remaining = kubectl.ok(&["get", "pv,volumeattachments", "-o", "name"])?;
        ensure!(remaining.is_empty(), "{remaining}");
        Ok(())
    })?;
    Ok(())
}
