//! Deployments, StatefulSets and DaemonSets.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::selector::LabelSelector;

use crate::json::items;

pub(super) const WORKLOAD_KINDS: [&str; 3] = ["Deployment", "StatefulSet", "DaemonSet"];

/// A Deployment, StatefulSet or DaemonSet.
pub struct Workload<'a> {
    /// The name by which a scenario refers to the workload.
    pub id: String,
    /// The workload's manifest.
    pub object: &'a Value,
}

impl Workload<'_> {
    /// Returns the desired number of pods. A DaemonSet counts as one replica.
    pub fn replicas(&self) -> u64 {
        self.object["spec"]["replicas"].as_u64().unwrap_or(1)
    }

    /// Returns true if the workload is a DaemonSet.
    pub fn is_daemon_set(&self) -> bool {
        meta::kind(self.object) == "DaemonSet"
    }

    /// Returns the sum of the initial delays of the probes that a pod must pass to become ready.
    pub fn probe_delay_seconds(&self) -> u64 {
        ["initContainers", "containers"]
            .iter()
            .flat_map(|field| items(&self.pod_spec()[field]))
            .flat_map(|container| [&container["startupProbe"], &container["readinessProbe"]])
            .filter_map(|probe| probe["initialDelaySeconds"].as_u64())
            .sum()
    }

    pub(crate) fn is_deployment(&self) -> bool {
        meta::kind(self.object) == "Deployment"
    }

    pub(crate) fn pod_spec(&self) -> &Value {
        &self.object["spec"]["template"]["spec"]
    }

    /// Returns true if the workload's pods have all labels in the map `expected`.
    pub(crate) fn has_labels(&self, expected: &Value) -> bool {
        let labels = &self.object["spec"]["template"]["metadata"]["labels"];
        expected
            .as_object()
            .into_iter()
            .flatten()
            .all(|(key, value)| labels[key] == *value)
    }

    /// Returns true if a Service selects the workload's pods.
    pub(super) fn is_behind(&self, service: &Value) -> bool {
        let selector = &service["spec"]["selector"];
        let has_selector = selector
            .as_object()
            .is_some_and(|labels| !labels.is_empty());
        meta::namespace(service) == meta::namespace(self.object)
            && has_selector
            && self.has_labels(selector)
    }

    /// Returns true if the workload's selector matches a pod.
    pub(super) fn selects(&self, pod: &Value) -> bool {
        meta::namespace(self.object) == meta::namespace(pod)
            && LabelSelector::from_json(&self.object["spec"]["selector"])
                .is_ok_and(|selector| selector.matches_object(pod))
    }

    /// Returns the number of the container port with this name.
    pub(super) fn named_port(&self, name: &Value) -> Option<u64> {
        let port = items(&self.pod_spec()["containers"])
            .iter()
            .flat_map(|container| items(&container["ports"]))
            .find(|port| port["name"] == *name)?;
        port["containerPort"].as_u64()
    }
}
