//! Tests three restrictions that a node enforces on pods. A pod must stay within its ephemeral storage limits, must not
//! use a host port that is already taken, and must not request an unknown runtime handler.

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, eventually};

use super::TIMEOUT;

const PODS: &str = "apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: unknown}
handler: unknown
---
apiVersion: v1
kind: Pod
metadata: {name: fills-its-volume}
spec:
  restartPolicy: Never
  volumes: [{name: cache, emptyDir: {sizeLimit: 1Mi}}]
  containers:
  - name: c
    image: IMAGE
    command: [sh, -c, 'dd if=/dev/zero of=/cache/x bs=1M count=5; sleep 1000']
    volumeMounts: [{name: cache, mountPath: /cache}]
---
apiVersion: v1
kind: Pod
metadata: {name: fills-its-layer}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: IMAGE
    command: [sh, -c, 'dd if=/dev/zero of=/x bs=1M count=5; sleep 1000']
    resources: {limits: {ephemeral-storage: 2Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: holds-a-port}
spec:
  nodeName: node-1
  containers: [{name: c, image: IMAGE, command: [sleep, '1000'], ports: [{containerPort: 80, hostPort: 8099}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: runs-otherwise}
spec:
  runtimeClassName: unknown
  containers: [{name: c, image: IMAGE, command: [sleep, '1000']}]
";

const CONFLICTING_POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: wants-the-port}
spec:
  nodeName: node-1
  containers: [{name: c, image: IMAGE, command: [sleep, '1000'], ports: [{containerPort: 81, hostPort: 8099}]}]
";

/// Creates the pods that `check_enforced` inspects later. Call this function early in the test, because the node takes
/// up to ten seconds to measure the pods' disk usage.
pub fn create_pods(kubectl: &Kubectl, image: &str) -> Result<()> {
    kubectl.apply(&PODS.replace("IMAGE", image))?;
    Ok(())
}

pub fn check_enforced(kubectl: &Kubectl, image: &str) -> Result<()> {
    super::wait_until_ready(kubectl, "holds-a-port")?;
    kubectl.apply(&CONFLICTING_POD.replace("IMAGE", image))?;
    for (pod, reason, expected) in [
        (
            "fills-its-volume",
            "Evicted",
            "EmptyDir volume \"cache\" exceeds the limit \"1Mi\"",
        ),
        (
            "fills-its-layer",
            "Evicted",
            "local ephemeral storage limit \"2Mi\"",
        ),
        ("wants-the-port", "NodePorts", "free ports"),
    ] {
        eventually(pod, TIMEOUT, || {
            let status = kubectl.json(&["get", "pod", pod])?["status"].clone();
            let message = status["message"].as_str().context("no message yet")?;
            ensure!(
                status["phase"] == "Failed" && status["reason"] == reason,
                "{status}"
            );
            ensure!(message.contains(expected), "{message}");
            Ok(())
        })?;
    }

    eventually("the unknown runtime handler is reported", TIMEOUT, || {
        let description = kubectl.ok(&["describe", "pod", "runs-otherwise"])?;
        ensure!(
            description.contains("no runtime for \"unknown\" is configured"),
            "{description}"
        );
        Ok(())
    })?;

    // A force-deleted pod holds no port, even while its container is still stopping.
    kubectl.ok(&["delete", "pod", "--force", "wants-the-port", "holds-a-port"])?;
    kubectl.apply(&CONFLICTING_POD.replace("IMAGE", image))?;
    super::wait_until_ready(kubectl, "wants-the-port")?;

    let names = [
        "fills-its-volume",
        "fills-its-layer",
        "wants-the-port",
        "runs-otherwise",
    ];
    kubectl.ok(&[&["delete", "pod", "--wait=false"][..], &names].concat())?;
    Ok(())
}
