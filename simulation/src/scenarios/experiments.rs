//! The chaos experiments that carry out a scenario's faults.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_scenario::{FaultType, Manifests, Millis, PlannedFault};

/// The driver deletes an experiment on time. If the driver dies, the experiment expires this much later.
const EXPIRY_MARGIN_MS: u64 = 2000;

pub struct Experiment {
    pub kind: &'static Kind,
    pub object: Value,
}

impl Experiment {
    pub fn new(
        kind: &'static Kind,
        namespace: &str,
        length: Millis,
        mut spec: Value,
    ) -> Experiment {
        spec["duration"] = json!(Millis(length.0 + EXPIRY_MARGIN_MS));
        let object = json!({"apiVersion": kind.api_version(), "kind": kind.kind(), "metadata": {"namespace": namespace}, "spec": spec});
        Experiment { kind, object }
    }

    /// Returns the experiment for a fault in the pods of a workload.
    pub fn in_pods(fault: &PlannedFault, manifests: &Manifests) -> Result<Experiment> {
        let workload = manifests
            .workload(&fault.target)
            .context("unknown workload")?;
        let port = manifests.port_of(&workload);
        let (kind, mut spec) = match fault.fault_type {
            FaultType::Latency => (
                kinds::HTTP_CHAOS,
                json!({"target": "Request", "port": port, "delay": fault.delay}),
            ),
            FaultType::Errors => (
                kinds::HTTP_CHAOS,
                json!({"target": "Response", "port": port, "replace": {"code": fault.status}}),
            ),
            // Without a grace period, a StatefulSet could start the replacement while the pod still runs.
            FaultType::PodKill => (
                kinds::POD_CHAOS,
                json!({"action": "pod-kill", "gracePeriod": 1}),
            ),
            _ => (kinds::POD_CHAOS, json!({"action": "pod-failure"})),
        };

        let selector = &workload.object["spec"]["selector"];
        (spec["mode"], spec["value"]) = (json!("fixed"), json!(fault.pods.to_string()));
        spec["selector"] = json!({"labelSelectors": selector["matchLabels"], "expressionSelectors": selector["matchExpressions"], "podPhaseSelectors": ["Running"]});
        Ok(Experiment::new(
            kind,
            meta::namespace(workload.object),
            fault.length,
            spec,
        ))
    }
}
