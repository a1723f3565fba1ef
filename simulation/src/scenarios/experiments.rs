//! The chaos experiments that inject a scenario's faults into pods.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_scenario::{FaultType, Manifests, Millis, PlannedFault};

/// The driver deletes an experiment on time. If the driver dies, the experiment expires this much later.
const EXPIRY_MARGIN: Millis = Millis::from_secs(2);

/// A PodChaos, NetworkChaos or HTTPChaos object that has no name yet.
pub struct Experiment {
    pub kind: &'static Kind,
    pub object: Value,
}

impl Experiment {
    /// Returns an experiment that stops the containers of its pods.
    pub fn pod_failure() -> Experiment {
        Experiment::new(kinds::POD_CHAOS, json!({"action": "pod-failure"}))
    }

    /// Returns an experiment that drops all traffic from and to its pods.
    pub fn partition() -> Experiment {
        let spec = json!({"action": "partition", "direction": "both"});
        Experiment::new(kinds::NETWORK_CHAOS, spec)
    }

    /// Returns the experiment for a fault in some of a workload's running pods.
    pub fn for_workload(fault: &PlannedFault, manifests: &Manifests) -> Result<Experiment> {
        let workload = manifests
            .workload(&fault.target)
            .context("unknown workload")?;
        let port = manifests.port_of(&workload);
        let mut experiment = match fault.fault_type {
            FaultType::Latency => Experiment::new(
                kinds::HTTP_CHAOS,
                json!({"target": "Request", "port": port, "delay": fault.delay}),
            ),
            FaultType::Errors => Experiment::new(
                kinds::HTTP_CHAOS,
                json!({"target": "Response", "port": port, "replace": {"code": fault.status}}),
            ),
            // Without a grace period, a StatefulSet could start the replacement while the pod still runs.
            FaultType::PodKill => Experiment::new(
                kinds::POD_CHAOS,
                json!({"action": "pod-kill", "gracePeriod": 1}),
            ),
            _ => Experiment::pod_failure(),
        };

        let selector = &workload.object["spec"]["selector"];
        let spec = &mut experiment.object["spec"];
        spec["mode"] = json!("fixed");
        spec["value"] = json!(fault.pods.to_string());
        spec["selector"] = json!({
            "labelSelectors": selector["matchLabels"],
            "expressionSelectors": selector["matchExpressions"],
            "podPhaseSelectors": ["Running"],
        });
        Ok(experiment.limit_to(meta::namespace(workload.object), fault.length))
    }

    /// Makes the experiment affect all of the named pods.
    pub fn on_pods(mut self, namespace: &str, pods: &[String], length: Millis) -> Experiment {
        self.object["spec"]["mode"] = json!("all");
        self.object["spec"]["selector"] = json!({"pods": {namespace: pods}});
        self.limit_to(namespace, length)
    }

    fn new(kind: &'static Kind, spec: Value) -> Experiment {
        let mut object =
            json!({"apiVersion": kind.api_version(), "kind": kind.kind(), "spec": spec});
        if kind == kinds::HTTP_CHAOS {
            meta::set_annotation(&mut object, trireme_chaos::INBOUND_ONLY_ANNOTATION, "true");
        }
        Experiment { kind, object }
    }

    fn limit_to(mut self, namespace: &str, length: Millis) -> Experiment {
        meta::set_namespace(&mut self.object, namespace);
        self.object["spec"]["duration"] = json!(length + EXPIRY_MARGIN);
        self
    }
}
