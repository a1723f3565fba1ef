//! The context of one conformance test case. It provides an API connection, a namespace that only this case uses, and
//! container images.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::objects::{Objects, expect_condition, expect_fields, name, wait_until, with};
use crate::wire::{ApiConnection, PROTOBUF, escaped};

/// A container command that idles and exits on SIGTERM.
pub const IDLE: &str = "trap exit TERM; sleep 100000 & wait";

pub struct CaseContext<'a> {
    pub wire: ApiConnection,
    pub cluster: &'a e2e::Cluster,
    /// The name of the namespace that belongs to this test case. The case also uses this string as the name of its
    /// cluster-scoped objects, and as a label key on the namespace.
    pub namespace: String,
    /// A busybox image with `v1` in `/etc/version`.
    pub image: &'a str,
    /// A busybox image with `v2` in `/etc/version`.
    pub other_image: &'a str,
}

impl CaseContext<'_> {
    /// Creates the namespace and waits for its default ServiceAccount and root CA ConfigMap.
    pub fn open(&self) -> Result<()> {
        let metadata = json!({"name": self.namespace, "labels": {&self.namespace: "true"}});
        self.cluster_scoped("v1", "Namespace")
            .create(json!({"metadata": metadata}))?;
        let accounts = self.core("ServiceAccount");
        let maps = self.core("ConfigMap");
        wait_until("the namespace's default objects exist", &|| {
            accounts.get("default")?;
            maps.get("kube-root-ca.crt").map(drop)
        })
    }

    pub fn cluster_scoped<'a>(&'a self, api_version: &str, kind: &'a str) -> Objects<'a> {
        Objects {
            wire: &self.wire,
            api_version: api_version.to_owned(),
            kind,
            namespace: None,
            media_type: PROTOBUF,
        }
    }

    pub fn namespaced<'a>(&'a self, api_version: &str, kind: &'a str) -> Objects<'a> {
        Objects {
            namespace: Some(&self.namespace),
            ..self.cluster_scoped(api_version, kind)
        }
    }

    pub fn core<'a>(&'a self, kind: &'a str) -> Objects<'a> {
        self.namespaced("v1", kind)
    }

    /// Returns a label selector for the case's namespace.
    pub fn selector(&self) -> Value {
        json!({"matchLabels": {&self.namespace: "true"}})
    }

    pub fn container(&self, name: &str, script: &str) -> Value {
        json!({"name": name, "image": self.image, "command": ["/bin/sh", "-c", script]})
    }

    /// Returns a pod with one idle container named `main`. The fields in `container` override the defaults of that
    /// container.
    pub fn pod(&self, name: &str, container: Value) -> Value {
        let container = with(self.container("main", IDLE), container);
        json!({"metadata": {"name": name}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}})
    }

    /// Creates a pod and returns it once it is ready.
    pub fn start(&self, pod: Value) -> Result<Value> {
        let created = self.core("Pod").create(pod)?;
        self.ready(name(&created))
    }

    pub fn ready(&self, pod: &str) -> Result<Value> {
        let ready = json!({"type": "Ready", "status": "True"});
        self.core("Pod")
            .wait_for(pod, &|pod| expect_condition(pod, &ready))
    }

    pub fn exec(&self, pod: &str, container: &str, script: &str) -> Result<String> {
        self.wire.exec(&self.core("Pod").path(&format!(
            "{pod}/exec?command=%2Fbin%2Fsh&command=-c&command={}&container={container}&stderr=true&stdout=true",
            escaped(script)
        )))
    }

    /// Creates a pod that runs `env`, with the fields in `container` added to its container. Then calls `lines` with
    /// the finished pod, and checks that the pod's log contains every returned line.
    pub fn expect_environment(
        &self,
        container: Value,
        lines: &dyn Fn(&Value) -> Vec<String>,
    ) -> Result<()> {
        let pods = self.core("Pod");
        let pod = self.pod("prints", with(container, json!({"command": ["env"]})));
        pods.create(with(pod, json!({"spec": {"restartPolicy": "Never"}})))?;
        let pod = pods.wait_for("prints", &|pod| {
            expect_fields(&pod["status"], &json!({"phase": "Succeeded"}))
        })?;
        let line = format!(
            "GET {}",
            pods.path("prints/log?container=main&previous=false")
        );
        let log = String::from_utf8(
            self.wire
                .bytes(&line, "application/vnd.kubernetes.protobuf, */*", None)?
                .1,
        )?;
        for expected in lines(&pod) {
            ensure!(
                log.lines().any(|it| it == expected),
                "expected {expected} in {log}"
            );
        }
        Ok(())
    }
}
