//! The pod that generates one entry of a scenario's load.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use trireme_model::{ambient, meta};
use trireme_scenario::{INJECT_LABEL, Load, Target};

use super::job::Job;
use super::readiness;

/// Marks a load generator. Its value is the index of the pod's first entry in the scenario's `load`.
pub const LOAD_LABEL: &str = "chaos.trireme.io/load";
/// The name of the container, which logs one line for each request.
pub const CONTAINER_NAME: &str = "load";

/// The settings of one load generator.
pub struct LoadGenerator<'a> {
    /// The index of `load` in the scenario.
    pub index: usize,
    /// The rate, timeout and identity of the requests.
    pub load: &'a Load,
    /// The resolved destination of the requests.
    pub target: Target,
    /// The namespace of the pod.
    pub namespace: &'a str,
    /// The node of the pod. By default, the scheduler chooses one.
    pub node: Option<&'a str>,
    /// The time after which the pod stops, so that the load ends even if the driver dies.
    pub deadline: Option<Duration>,
    /// Overrides the namespace's choice of whether the pod has a sidecar.
    pub has_sidecar: Option<bool>,
}

/// Returns a generator for each entry of the load. Only a simulation has a `node` for them.
pub fn generators<'a>(job: &'a Job, node: Option<&'a str>) -> Result<Vec<LoadGenerator<'a>>> {
    let mut generators = Vec::new();
    for (index, load) in job.scenario.load.iter().enumerate() {
        let mut generator = LoadGenerator {
            index,
            load,
            target: job.manifests.target(&load.service)?,
            namespace: &job.manifests.namespace,
            node,
            deadline: node
                .is_none()
                .then(|| job.scenario.duration.duration() + readiness::start_timeout(job)),
            has_sidecar: None,
        };

        let backends = job.manifests.workloads_behind(&generator.target.service);
        if generator.target.route_host.is_some() {
            generator.has_sidecar = Some(false);
        } else if let Some(backend) = backends
            .first()
            .filter(|_| job.scenario.mode.has_default_load)
        {
            generator.namespace = meta::namespace(backend.object);
            generator.has_sidecar = job.manifests.is_meshed(backend).then_some(true);
        }

        generators.push(generator);
    }
    Ok(generators)
}

impl LoadGenerator<'_> {
    /// Returns the manifest of the pod, without a name.
    pub fn pod(&self) -> Value {
        let mut pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "namespace": self.namespace,
                "labels": {
                    LOAD_LABEL: self.index.to_string(),
                    // In a region of its own, the pod is equally far from all zones.
                    "istio-locality": "load",
                },
            },
            "spec": {
                "containers": [self.container()],
                "nodeName": self.node,
                "serviceAccountName": self.load.service_account,
                "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
                "restartPolicy": "Never",
                "terminationGracePeriodSeconds": 1,
                "activeDeadlineSeconds": self.deadline.map(|deadline| deadline.as_secs()),
            },
        });
        if let Some(has_sidecar) = self.has_sidecar {
            meta::set_label(&mut pod, INJECT_LABEL, &has_sidecar.to_string());
            meta::set_label(&mut pod, ambient::LABEL, ambient::NONE);
        }
        pod
    }

    fn container(&self) -> Value {
        let target = &self.target;
        let upstream = format!("{}:{}{}", target.host, target.port, target.path);
        json!({
            "name": CONTAINER_NAME,
            "image": "trireme.local/hello:latest",
            "imagePullPolicy": "IfNotPresent",
            "env": [
                {"name": "UPSTREAM", "value": upstream},
                {"name": "LOAD_RATE", "value": self.load.rate.to_string()},
                {"name": "LOAD_TIMEOUT_MS", "value": self.load.timeout.0.to_string()},
            ],
            "resources": {
                "requests": {"cpu": "10m", "memory": "32Mi"},
                "limits": {"cpu": "1", "memory": "512Mi"},
            },
            "securityContext": {
                "runAsNonRoot": true,
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
            },
        })
    }
}
