//! The objects that have a pod template.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::apps::v1::{
    DaemonSetSpec, DeploymentSpec, DeploymentStrategy, StatefulSetSpec,
};
use k8s_openapi::api::batch::v1::{CronJobSpec, JobSpec};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta_v1;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::selector::LabelSelector;

use super::container::{Container, port_number, sleep_time};
use super::{Service, unsigned};
use crate::Millis;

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
    pub(super) spec: &'a WorkloadSpec,
}

pub(crate) type Labels = BTreeMap<String, String>;

/// The spec of a workload's own kind.
pub(crate) enum Controller {
    Deployment(DeploymentSpec),
    StatefulSet(StatefulSetSpec),
    DaemonSet(DaemonSetSpec),
    Job(JobSpec),
    CronJob(CronJobSpec),
}

/// The spec of a workload, and the parts that all kinds share.
pub(super) struct WorkloadSpec {
    controller: Controller,
    selector: LabelSelector,
    labels: Labels,
    annotations: BTreeMap<String, String>,
    pod: core::PodSpec,
}

impl WorkloadSpec {
    pub(super) fn new(controller: Controller) -> WorkloadSpec {
        let (selector, template) = match &controller {
            Controller::Deployment(spec) => (Some(&spec.selector), Some(&spec.template)),
            Controller::StatefulSet(spec) => (Some(&spec.selector), Some(&spec.template)),
            Controller::DaemonSet(spec) => (Some(&spec.selector), Some(&spec.template)),
            Controller::Job(spec) => (None, Some(&spec.template)),
            Controller::CronJob(spec) => (
                None,
                spec.job_template.spec.as_ref().map(|job| &job.template),
            ),
        };
        let template = template.cloned().unwrap_or_default();
        let metadata = template.metadata.unwrap_or_default();
        WorkloadSpec {
            selector: parse_selector(selector),
            labels: metadata.labels.unwrap_or_default(),
            annotations: metadata.annotations.unwrap_or_default(),
            pod: template.spec.unwrap_or_default(),
            controller,
        }
    }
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

/// Parses a label selector. One that is absent or invalid matches nothing.
pub(crate) fn parse_selector(selector: Option<&meta_v1::LabelSelector>) -> LabelSelector {
    LabelSelector::from_json(&json!(selector)).unwrap_or_else(|_| LabelSelector::nothing())
}

fn seconds(value: Option<impl TryInto<u64>>, default: u64) -> Millis {
    Millis::from_secs(unsigned(value).unwrap_or(default).min(MAX_DELAY_S))
}

/// Returns the time that a probe needs to pass.
fn time_to_pass(probe: &core::Probe) -> Millis {
    let successes = unsigned(probe.success_threshold).unwrap_or(1);
    let period = seconds(probe.period_seconds, 10);
    seconds(probe.initial_delay_seconds, 0) + Millis(period.0 * successes.min(MAX_DELAY_S))
}

impl<'a> Workload<'a> {
    /// Returns the desired number of pods. A DaemonSet counts as one replica.
    pub fn replicas(&self) -> u64 {
        self.written_replicas().unwrap_or(1)
    }

    pub(crate) fn written_replicas(&self) -> Option<u64> {
        match self.controller() {
            Controller::Deployment(spec) => unsigned(spec.replicas),
            Controller::StatefulSet(spec) => unsigned(spec.replicas),
            _ => None,
        }
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.replicas() > 0
    }

    /// Returns true if the workload is a DaemonSet.
    pub fn is_daemon_set(&self) -> bool {
        matches!(self.controller(), Controller::DaemonSet(_))
    }

    /// Returns true if a change of the pod template replaces all pods.
    pub fn rolls_out(&self) -> bool {
        match self.controller() {
            Controller::Deployment(spec) => spec.paused != Some(true),
            Controller::StatefulSet(spec) => spec.update_strategy.as_ref().is_none_or(|strategy| {
                let partition = strategy
                    .rolling_update
                    .as_ref()
                    .and_then(|update| update.partition);
                strategy.type_.as_deref() != Some("OnDelete") && partition <= Some(0)
            }),
            Controller::DaemonSet(spec) => spec
                .update_strategy
                .as_ref()
                .is_none_or(|strategy| strategy.type_.as_deref() != Some("OnDelete")),
            Controller::Job(_) | Controller::CronJob(_) => true,
        }
    }

    /// Returns the time that init containers, hooks, probes and `minReadySeconds` can add to the replacement of a pod.
    pub fn replacement_delay(&self) -> Millis {
        let min_ready_s = match self.controller() {
            Controller::Deployment(spec) => spec.min_ready_seconds,
            Controller::StatefulSet(spec) => spec.min_ready_seconds,
            Controller::DaemonSet(spec) => spec.min_ready_seconds,
            Controller::Job(_) | Controller::CronJob(_) => None,
        };

        let mut delay = seconds(min_ready_s, 0);
        for container in self.containers() {
            delay = delay + container.post_start_time() + container.pre_stop_time();
            if container.is_init {
                delay = delay + sleep_time(container.arguments());
            }
            let spec = container.spec;
            for probe in spec.startup_probe.iter().chain(&spec.readiness_probe) {
                delay = delay + time_to_pass(probe);
            }
        }
        delay.min(Millis::from_secs(MAX_DELAY_S))
    }

    pub(crate) fn controller(&self) -> &'a Controller {
        &self.spec.controller
    }

    pub(crate) fn grace_period(&self) -> Millis {
        seconds(self.pod_spec().termination_grace_period_seconds, 30)
    }

    pub(crate) fn lost_node_toleration(&self) -> Toleration {
        let tolerates_loss = |toleration: &&core::Toleration| {
            matches!(
                toleration.key.as_deref(),
                None | Some("node.kubernetes.io/unreachable")
            ) && matches!(toleration.effect.as_deref(), None | Some("NoExecute"))
        };
        let toleration = self
            .pod_spec()
            .tolerations
            .iter()
            .flatten()
            .find(tolerates_loss);
        match toleration.map(|toleration| toleration.toleration_seconds) {
            None => Toleration::Default,
            Some(None) => Toleration::Forever,
            Some(time) => Toleration::For(seconds(time, 0)),
        }
    }

    pub(crate) fn is_deployment(&self) -> bool {
        matches!(self.controller(), Controller::Deployment(_))
    }

    /// Returns the strategy of a Deployment.
    pub(crate) fn strategy(&self) -> Option<&'a DeploymentStrategy> {
        match self.controller() {
            Controller::Deployment(spec) => spec.strategy.as_ref(),
            _ => None,
        }
    }

    pub(crate) fn uses_recreate(&self) -> bool {
        self.strategy()
            .is_some_and(|strategy| strategy.type_.as_deref() == Some("Recreate"))
    }

    pub(crate) fn stateful_set(&self) -> Option<&'a StatefulSetSpec> {
        match self.controller() {
            Controller::StatefulSet(spec) => Some(spec),
            _ => None,
        }
    }

    pub(crate) fn is_stateful_set(&self) -> bool {
        self.stateful_set().is_some()
    }

    /// Returns true for a StatefulSet that starts a pod only when the previous one is ready.
    pub(crate) fn starts_in_order(&self) -> bool {
        self.stateful_set()
            .is_some_and(|spec| spec.pod_management_policy.as_deref() != Some("Parallel"))
    }

    pub(crate) fn claim_templates(&self) -> &'a [core::PersistentVolumeClaim] {
        self.stateful_set()
            .and_then(|spec| spec.volume_claim_templates.as_deref())
            .unwrap_or_default()
    }

    pub(crate) fn is_batch(&self) -> bool {
        BATCH_KINDS.contains(&meta::kind(self.object))
    }

    pub(crate) fn namespace(&self) -> &'a str {
        meta::namespace(self.object)
    }

    /// Returns the labels of the pods.
    pub fn labels(&self) -> &'a Labels {
        &self.spec.labels
    }

    /// Returns an annotation of the pods.
    pub(super) fn annotation(&self, key: &str) -> Option<&'a str> {
        self.spec.annotations.get(key).map(String::as_str)
    }

    pub(crate) fn pod_spec(&self) -> &'a core::PodSpec {
        &self.spec.pod
    }

    pub(crate) fn volumes(&self) -> &'a [core::Volume] {
        self.pod_spec().volumes.as_deref().unwrap_or_default()
    }

    pub(crate) fn node_affinity(&self) -> Option<&'a core::NodeAffinity> {
        self.pod_spec().affinity.as_ref()?.node_affinity.as_ref()
    }

    pub(crate) fn pod_affinity(&self) -> Option<&'a core::PodAffinity> {
        self.pod_spec().affinity.as_ref()?.pod_affinity.as_ref()
    }

    pub(crate) fn pod_anti_affinity(&self) -> Option<&'a core::PodAntiAffinity> {
        self.pod_spec()
            .affinity
            .as_ref()?
            .pod_anti_affinity
            .as_ref()
    }

    /// Returns the path of a field of the pod spec.
    pub(crate) fn pod_field(&self, name: &str) -> String {
        pod_field(self.object, name)
    }

    /// Returns the containers, and then the init containers.
    pub(crate) fn containers(&self) -> impl Iterator<Item = Container<'a>> + use<'a> {
        let object = self.object;
        let list = move |name: &'static str, specs: &'a [core::Container]| {
            specs
                .iter()
                .enumerate()
                .map(move |(index, spec)| Container {
                    path: pod_field(object, &format!("{name}[{index}]")),
                    spec,
                    is_init: name == "initContainers",
                })
        };
        let pod_spec = self.pod_spec();
        let init_containers = pod_spec.init_containers.as_deref().unwrap_or_default();
        list("containers", &pod_spec.containers).chain(list("initContainers", init_containers))
    }

    /// Returns the containers that are not init containers.
    pub(crate) fn app_containers(&self) -> impl Iterator<Item = Container<'a>> + use<'a> {
        self.containers().filter(|container| !container.is_init)
    }

    /// Returns the ports that the containers declare, of all protocols.
    pub(crate) fn declared_ports(&self) -> impl Iterator<Item = &'a core::ContainerPort> + use<'a> {
        self.containers()
            .flat_map(|container| container.declared_ports())
    }

    /// Returns the declared TCP ports.
    pub(crate) fn ports(&self) -> impl Iterator<Item = u16> + use<'a> {
        self.containers().flat_map(|container| container.ports())
    }

    /// Returns the named container. One that is not in the template, such as an injected sidecar, has no fields.
    pub(crate) fn container(&self, name: &str) -> Container<'a> {
        static UNKNOWN: LazyLock<core::Container> = LazyLock::new(core::Container::default);
        let found = self.containers().find(|container| container.name() == name);
        found.unwrap_or_else(|| Container {
            path: self.pod_field(&format!("containers[{name}]")),
            spec: &UNKNOWN,
            is_init: false,
        })
    }

    /// Returns the path of the first host port.
    pub(crate) fn host_port_field(&self) -> Option<String> {
        if self.pod_spec().host_network == Some(true) {
            return Some(self.pod_field("hostNetwork"));
        }
        self.containers().find_map(|container| {
            let index = container
                .declared_ports()
                .position(|port| port.host_port > Some(0))?;
            Some(container.field(&format!("ports[{index}].hostPort")))
        })
    }

    /// Returns true if a host port or a required anti-affinity keeps the pods on different nodes.
    pub(crate) fn needs_node_per_pod(&self) -> bool {
        let mut terms = self
            .pod_anti_affinity()
            .into_iter()
            .flat_map(|rules| &rules.required_during_scheduling_ignored_during_execution)
            .flatten();
        self.host_port_field().is_some()
            || terms.any(|term| self.matches(term.label_selector.as_ref()))
    }

    /// Returns true if the workload's pods have all of these labels.
    pub(crate) fn has_labels(&self, expected: &Labels) -> bool {
        expected
            .iter()
            .all(|(key, value)| self.labels().get(key) == Some(value))
    }

    /// Returns true if a label selector matches the workload's pods.
    pub(crate) fn matches(&self, selector: Option<&meta_v1::LabelSelector>) -> bool {
        parse_selector(selector).matches(self.labels())
    }

    /// Returns true if a Service selects the workload's pods.
    pub(crate) fn is_behind(&self, service: Service) -> bool {
        service.namespace() == self.namespace()
            && service
                .selector()
                .is_some_and(|selector| self.has_labels(selector))
    }

    /// Returns true if the workload's selector matches a pod.
    pub(super) fn selects(&self, pod: &Value) -> bool {
        self.namespace() == meta::namespace(pod) && self.spec.selector.matches_object(pod)
    }

    /// Returns the number of a port that is given by its number or by its name.
    pub(crate) fn resolve_port(&self, port: &IntOrString) -> Option<u16> {
        port_number(port).or_else(|| {
            self.containers()
                .find_map(|container| container.resolve_port(port))
        })
    }
}
