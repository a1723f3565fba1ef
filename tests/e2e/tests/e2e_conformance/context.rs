//! What a case has: a connection, a namespace of its own, and images.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::objects::{Objects, condition, expect_fields, name, until, with};
use crate::wire::{PROTOBUF, Wire, escaped};

/// A first process that idles, and ends when it is asked to.
pub const IDLE: &str = "trap exit TERM; sleep 100000 & wait";

pub struct CaseContext<'a> {
    pub wire: Wire,
    pub cluster: &'a e2e::Cluster,
    /// Also the name of what the case makes outside namespaces, and the key of a label of the namespace.
    pub namespace: String,
    /// Busybox, with `v1` in /etc/version.
    pub image: &'a str,
    /// The same with `v2`.
    pub other_image: &'a str,
}

impl CaseContext<'_> {
    /// Makes the namespace, and waits for what the controllers put into each.
    pub fn open(&self) -> Result<()> {
        let metadata = json!({"name": self.namespace, "labels": {&self.namespace: "true"}});
        self.global("v1", "Namespace")
            .create(json!({"metadata": metadata}))?;
        let (accounts, maps) = (self.core("ServiceAccount"), self.core("ConfigMap"));
        until("the namespace's default objects exist", &|| {
            accounts.get("default")?;
            maps.get("kube-root-ca.crt").map(drop)
        })
    }

    pub fn global<'a>(&'a self, api_version: &str, kind: &'a str) -> Objects<'a> {
        Objects {
            wire: &self.wire,
            api_version: api_version.to_owned(),
            kind,
            namespace: None,
            media_type: PROTOBUF,
        }
    }

    pub fn local<'a>(&'a self, api_version: &str, kind: &'a str) -> Objects<'a> {
        Objects {
            namespace: Some(&self.namespace),
            ..self.global(api_version, kind)
        }
    }

    pub fn core<'a>(&'a self, kind: &'a str) -> Objects<'a> {
        self.local("v1", kind)
    }

    /// Selects the case's namespace.
    pub fn selector(&self) -> Value {
        json!({"matchLabels": {&self.namespace: "true"}})
    }

    pub fn container(&self, name: &str, script: &str) -> Value {
        json!({"name": name, "image": self.image, "command": ["/bin/sh", "-c", script]})
    }

    /// A pod whose one container, `main`, idles unless `container` says otherwise.
    pub fn pod(&self, name: &str, container: Value) -> Value {
        let container = with(self.container("main", IDLE), container);
        json!({"metadata": {"name": name}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}})
    }

    /// Makes a pod, and answers it once it is ready.
    pub fn start(&self, pod: Value) -> Result<Value> {
        let created = self.core("Pod").create(pod)?;
        self.ready(name(&created))
    }

    pub fn ready(&self, pod: &str) -> Result<Value> {
        let ready = json!({"type": "Ready", "status": "True"});
        self.core("Pod")
            .wait_for(pod, &|pod| condition(pod, &ready))
    }

    pub fn exec(&self, pod: &str, container: &str, script: &str) -> Result<String> {
        self.wire.exec(&self.core("Pod").path(&format!(
            "{pod}/exec?command=%2Fbin%2Fsh&command=-c&command={}&container={container}&stderr=true&stdout=true",
            escaped(script)
        )))
    }

    /// Runs a container with these fields, whose environment must have the lines that follow from its pod.
    pub fn environment(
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
