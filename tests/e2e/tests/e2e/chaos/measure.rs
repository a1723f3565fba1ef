//! `trireme simulate --measure` with real containers.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Registry};
use serde_json::Value;

use crate::chaos::{Fixture, contains};

/// An application that listens after 3 s, leaves one declared port closed, and serves for 6 s after SIGTERM.
const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: main
        image: IMAGE
        command: [sh, -c, 'trap \"sleep 6; exit\" TERM; sleep 3; httpd -p 9797; httpd -f -p 9898 -h /etc & wait']
        ports: [{containerPort: 9898}, {containerPort: 9797}, {containerPort: 9999}]
        readinessProbe: {httpGet: {path: /version, port: 9898}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 9898}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  maxUnavailable: 1
";

#[test]
fn a_measured_shutdown_replaces_the_assumed_one() -> Result<()> {
    let registry = Registry::start(84, None)?;
    let manifests = APPLICATION.replace("IMAGE", &registry.push_busybox("busybox", "v1", None)?);
    let mirror = format!(
        "mirrors: {{'{0}': {{endpoint: ['http://{0}']}}}}",
        registry.host()
    );
    let registries = registry.scratch_file("registries.yaml", &mirror)?;
    let registries = registries.to_str().context("path is not valid UTF-8")?;
    let cluster = Cluster::up(&[
        "--servers=1",
        "--nodes=1",
        "--no-sample",
        "--registries",
        registries,
    ])?;
    let fixture = Fixture {
        kubectl: cluster.kubectl("1.37")?,
        cluster,
    };
    let scratch = fixture.cluster.scratch();
    std::fs::write(scratch.join("web.yaml"), &manifests)?;
    fixture.kubectl.apply(&manifests)?;

    fixture.trireme("simulate --measure measured.yaml")?;
    let measured = std::fs::read_to_string(scratch.join("measured.yaml"))?;
    let words: Vec<&str> = measured.split_whitespace().collect();
    contains(&words.join(" "), "ports: - 9797 - 9898 s")?;
    contains(&measured, "memory:")?;
    contains(&measured, "startup:")?;
    fixture.kubectl("wait --for=delete pods -l chaos.trireme.io/measure --timeout=60s")?;

    let simulate = "simulate -f web.yaml --profile kubernetes --seeds 1 -o json";
    let assumed: Value = serde_json::from_slice(&fixture.command(simulate)?.output()?.stdout)?;
    ensure!(
        assumed["findings"][0]["rule"] == "pre-stop",
        "{}",
        assumed["findings"]
    );
    fixture
        .trireme(&format!("{simulate} --scenario measured.yaml"))
        .context(measured)?;
    fixture.cluster.down()
}
