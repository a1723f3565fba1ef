//! The objects that have a pod template.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::selector::LabelSelector;

use super::container::{Container, port_number, sleep_time};
use crate::Millis;
use crate::json::{entries, items};

pub(super) const WORKLOAD_KINDS: [&str; 3] = ["Deployment", "StatefulSet", "DaemonSet"];
pub(super) const BATCH_KINDS: [&str; 2] = ["Job", "CronJob"];
/// Bounds each delay that extends a wait of the simulation.
const MAX_DELAY_S: u64 = 3600;

/// A Deployment, StatefulSet or DaemonSet. [`Manifests::pod_owners`](super::Manifests::pod_owners) also returns Jobs and
/// CronJobs.
pub struct Workload<'a> {
    /// The name by which a scenario refers to the workload.
    pub id: String,
    /// The workload's manifest.
    pub object: &'a Value,
}

/// The time for which a pod stays on a node that is unreachable.
pub(crate) enum Toleration {
    /// That of the cluster.
    Default,
    For(Millis),
    Forever,
}

/// Returns the JSON pointer to the pod spec in an object.
pub fn pod_spec_pointer(object: &Value) -> &'static str {
    match meta::kind(object) {
        "Pod" => "/spec",
        "CronJob" => "/spec/jobTemplate/spec/template/spec",
        _ => "/spec/template/spec",
    }
}

/// Returns the path of a field of the pod spec in an object.
pub(super) fn pod_field(object: &Value, name: &str) -> String {
    format!("{}.{name}", pod_spec_pointer(object)[1..].replace('/', "."))
}

fn seconds(value: &Value, default: u64) -> Millis {
    Millis::from_secs(value.as_u64().unwrap_or(default).min(MAX_DELAY_S))
}

impl<'a> Workload<'a> {
    /// Returns the desired number of pods. A DaemonSet counts as one replica.
    pub fn replicas(&self) -> u64 {
        self.object["spec"]["replicas"].as_u64().unwrap_or(1)
    }

    /// Returns true if the workload is a DaemonSet.
    pub fn is_daemon_set(&self) -> bool {
        meta::kind(self.object) == "DaemonSet"
    }

    /// Returns true if a change of the pod template replaces all pods.
    pub fn rolls_out(&self) -> bool {
        let spec = &self.object["spec"];
        let strategy = &spec["updateStrategy"];
        let partition = strategy["rollingUpdate"]["partition"].as_u64().unwrap_or(0);
        spec["paused"] != true && strategy["type"] != "OnDelete" && partition == 0
    }

    /// Returns the time that init containers, hooks, probes and `minReadySeconds` can add to the replacement of a pod.
    pub fn replacement_delay(&self) -> Millis {
        let mut delay = seconds(&self.object["spec"]["minReadySeconds"], 0);
        for container in self.containers() {
            delay = delay + container.hook_time("postStart") + container.hook_time("preStop");
            if container.is_init {
                delay = delay + sleep_time(container.arguments());
            }
            for probe in [
                &container.spec["startupProbe"],
                &container.spec["readinessProbe"],
            ] {
                let successes = probe["successThreshold"].as_u64().unwrap_or(1);
                let period = seconds(
                    &probe["periodSeconds"],
                    if probe.is_null() { 0 } else { 10 },
                );
                delay = delay
                    + seconds(&probe["initialDelaySeconds"], 0)
                    + Millis(period.0 * successes.min(MAX_DELAY_S));
            }
        }
        delay.min(Millis::from_secs(MAX_DELAY_S))
    }

    /// Returns the pod template.
    pub fn template(&self) -> &'a Value {
        match meta::kind(self.object) {
            "CronJob" => &self.object["spec"]["jobTemplate"]["spec"]["template"],
            _ => &self.object["spec"]["template"],
        }
    }

    pub(crate) fn grace_period(&self) -> Millis {
        seconds(&self.pod_spec()["terminationGracePeriodSeconds"], 30)
    }

    pub(crate) fn lost_node_toleration(&self) -> Toleration {
        let tolerates_loss = |toleration: &&Value| {
            let matches_key = toleration["key"].is_null()
                || toleration["key"] == "node.kubernetes.io/unreachable";
            matches_key && (toleration["effect"].is_null() || toleration["effect"] == "NoExecute")
        };
        match items(&self.pod_spec()["tolerations"])
            .iter()
            .find(tolerates_loss)
        {
            None => Toleration::Default,
            Some(toleration) if toleration["tolerationSeconds"].is_null() => Toleration::Forever,
            Some(toleration) => Toleration::For(seconds(&toleration["tolerationSeconds"], 0)),
        }
    }

    pub(crate) fn is_deployment(&self) -> bool {
        meta::kind(self.object) == "Deployment"
    }

    pub(crate) fn is_stateful_set(&self) -> bool {
        meta::kind(self.object) == "StatefulSet"
    }

    pub(crate) fn is_batch(&self) -> bool {
        BATCH_KINDS.contains(&meta::kind(self.object))
    }

    pub(crate) fn namespace(&self) -> &'a str {
        meta::namespace(self.object)
    }

    pub(crate) fn pod_spec(&self) -> &'a Value {
        &self.template()["spec"]
    }

    /// Returns the path of a field of the pod spec.
    pub(crate) fn pod_field(&self, name: &str) -> String {
        pod_field(self.object, name)
    }

    /// Returns the containers, and then the init containers.
    pub(crate) fn containers(&self) -> impl Iterator<Item = Container<'a>> + use<'a> {
        let object = self.object;
        let pod_spec = self.pod_spec();
        ["containers", "initContainers"]
            .into_iter()
            .flat_map(move |list| {
                items(&pod_spec[list])
                    .iter()
                    .enumerate()
                    .map(move |(index, spec)| Container {
                        path: pod_field(object, &format!("{list}[{index}]")),
                        spec,
                        is_init: list == "initContainers",
                    })
            })
    }

    /// Returns the named container. One that is not in the template, such as an injected sidecar, has no fields.
    pub(crate) fn container(&self, name: &str) -> Container<'a> {
        let found = self.containers().find(|container| container.name() == name);
        found.unwrap_or_else(|| Container {
            path: self.pod_field(&format!("containers[{name}]")),
            spec: &Value::Null,
            is_init: false,
        })
    }

    /// Returns the path of the first host port.
    pub(crate) fn host_port_field(&self) -> Option<String> {
        if self.pod_spec()["hostNetwork"] == true {
            return Some(self.pod_field("hostNetwork"));
        }
        self.containers().find_map(|container| {
            let ports = items(&container.spec["ports"]);
            let index = ports
                .iter()
                .position(|port| port["hostPort"].as_u64() > Some(0))?;
            Some(container.field(&format!("ports[{index}].hostPort")))
        })
    }

    /// Returns true if a host port or a required anti-affinity keeps the pods on different nodes.
    pub(crate) fn needs_node_per_pod(&self) -> bool {
        let terms = &self.pod_spec()["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        self.host_port_field().is_some()
            || items(terms)
                .iter()
                .any(|term| self.matches(&term["labelSelector"]))
    }

    /// Returns true if the workload's pods have all labels in the map `expected`.
    pub(crate) fn has_labels(&self, expected: &Value) -> bool {
        let labels = &self.template()["metadata"]["labels"];
        entries(expected).all(|(key, value)| labels[key] == *value)
    }

    /// Returns true if a label selector matches the workload's pods.
    pub(crate) fn matches(&self, selector: &Value) -> bool {
        !selector.is_null()
            && LabelSelector::from_json(selector)
                .is_ok_and(|selector| selector.matches_object(self.template()))
    }

    /// Returns true if a Service selects the workload's pods.
    pub(crate) fn is_behind(&self, service: &Value) -> bool {
        let selector = &service["spec"]["selector"];
        meta::namespace(service) == self.namespace()
            && entries(selector).next().is_some()
            && self.has_labels(selector)
    }

    /// Returns true if the workload's selector matches a pod.
    pub(super) fn selects(&self, pod: &Value) -> bool {
        self.namespace() == meta::namespace(pod)
            && LabelSelector::from_json(&self.object["spec"]["selector"])
                .is_ok_and(|selector| selector.matches_object(pod))
    }

    /// Returns the number of a port that is given by its number or by its name.
    pub(crate) fn resolve_port(&self, port: &Value) -> Option<u16> {
        port_number(port).or_else(|| {
            self.containers()
                .find_map(|container| container.resolve_port(port))
        })
    }
}
