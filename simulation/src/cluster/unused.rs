//! The objects and fields that a simulation of an application omits, because nothing reads them. They would be most of
//! the bytes that the servers write, replicate and decode. Tests of Trireme itself keep all of them.

use k8s_openapi::api::core::v1::PodStatus;
use serde_json::Value;
use trireme_controllers::{Action, EventKind, Plan};
use trireme_daemon::assembly::API_SERVICE_CONTROLLER;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_model::{kinds, meta};
use trireme_scenario::FaultType;

use crate::scenarios::api;
use crate::scenarios::job::Job;
use crate::scenarios::pods::JOB_NAME_LABEL;

/// The controllers whose results affect neither pods nor requests.
pub const CONTROLLERS: &[&str] = &[
    API_SERVICE_CONTROLLER,
    "endpoint-controller",
    "flow-control-controller",
    "ipaddress-controller",
];

/// The fields that only a real process would see.
const CONTAINER_FIELDS: [&str; 4] = ["env", "envFrom", "volumeMounts", "securityContext"];
/// The kinds of volumes that are files written by the agent. The `wiring` check verifies their sources.
const FILE_VOLUMES: [&str; 4] = ["configMap", "secret", "projected", "downwardAPI"];
/// The annotations for other tools, which sidecar injection adds to every pod.
const ANNOTATION_PREFIXES: [&str; 3] = [
    "kubectl.kubernetes.io/default-",
    "prometheus.io/",
    "sidecar.istio.io/status",
];
/// The conditions that only describe a pod's progress towards `Ready`.
const PROGRESS_CONDITIONS: [&str; 3] = [
    "PodReadyToStartContainers",
    "Initialized",
    "ContainersReady",
];

/// Removes the unused fields of a new pod. Admission has already seen them.
pub fn trim(object: &mut Value) {
    if meta::kind(object) != "Pod" {
        return;
    }

    if let Some(Value::Object(annotations)) = object["metadata"].get_mut("annotations") {
        annotations.retain(|name, _| {
            !ANNOTATION_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix))
        });
    }
    for (field, value) in meta::map_mut(&mut object["spec"]) {
        match (field.as_str(), value) {
            ("containers" | "initContainers", Value::Array(containers)) => {
                containers.iter_mut().for_each(trim_container)
            }
            ("volumes", Value::Array(volumes)) => {
                volumes.retain(|volume| FILE_VOLUMES.iter().all(|kind| volume[kind].is_null()))
            }
            _ => {}
        }
    }
}

fn trim_container(container: &mut Value) {
    // A proxy that has passed its startup probe stays ready until it is stopped.
    let stays_ready = container["name"] == PROXY_CONTAINER && container["startupProbe"].is_object();
    let fields = meta::map_mut(container);
    fields.retain(|name, _| !CONTAINER_FIELDS.contains(&name.as_str()));
    if stays_ready {
        fields.remove("readinessProbe");
    }
}

/// Removes the unused fields of the status that an agent reports. No fault resizes a pod, so its resources are always
/// those of its spec.
pub fn trim_status(status: &mut PodStatus) {
    status.allocated_resources = None;
    status.resources = None;
    status.observed_generation = None;

    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| !PROGRESS_CONDITIONS.contains(&condition.type_.as_str()));
        for condition in conditions {
            condition.observed_generation = None;
        }
    }

    let containers = status
        .container_statuses
        .iter_mut()
        .chain(&mut status.init_container_statuses)
        .flatten();
    for container in containers {
        container.allocated_resources = None;
        container.resources = None;
        container.container_id = None;
        container
            .last_state
            .take_if(|state| *state == Default::default());
    }
}

/// Returns the function that removes the unused writes from the plans of a job's controllers.
pub fn plan_trimmer(job: &Job) -> Option<fn(&mut Plan)> {
    if job.suite.is_some() {
        None
    } else if has_deployment_status(job) {
        Some(remove_routine_writes)
    } else {
        Some(|plan| {
            remove_routine_writes(plan);
            remove_deployment_status(plan);
        })
    }
}

/// Returns false if every Deployment keeps one ReplicaSet of a constant size. No decision then depends on the status of
/// either, so it is not written.
pub fn has_deployment_status(job: &Job) -> bool {
    let mut faults = job.scenario.faults.iter();
    let has_rollout = faults.any(|fault| fault.fault_type == FaultType::Rollout);
    let has_kind = |kind| job.manifests.of_kind(kind).next().is_some();
    job.suite.is_some()
        || has_rollout
        || has_kind("HorizontalPodAutoscaler")
        || has_kind("ReplicaSet")
}

/// Returns true for the write that marks a pod before its eviction from a tainted node. Only a Job reads that mark.
fn is_unused_eviction_mark(action: &Action) -> bool {
    let Action::UpdateStatus { object, .. } = action else {
        return false;
    };
    api::condition(object, "DisruptionTarget")["reason"] == "DeletionByTaintManager"
        && meta::label(object, JOB_NAME_LABEL).is_none()
}

fn remove_routine_writes(plan: &mut Plan) {
    plan.intents
        .retain(|intent| !is_unused_eviction_mark(&intent.action));
    for intent in &mut plan.intents {
        intent
            .event
            .take_if(|event| event.kind != EventKind::Warning || event.reason == "NodeNotReady");
    }
}

fn remove_deployment_status(plan: &mut Plan) {
    plan.intents.retain(|intent| match &intent.action {
        Action::UpdateStatus { kind, .. } => {
            kind != kinds::DEPLOYMENT && kind != kinds::REPLICA_SET
        }
        _ => true,
    });
}
