//! Computes a pod's conditions. A transition time changes only when the condition's status does.

use crate::probes::has_started;
use crate::runtime::{PodRuntime, SandboxState};
use crate::spec::{ContainerClass, SpecContainer};
use crate::time::api_time;
use crate::{eviction, phase, resize, restart};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodStatus};

/// A condition's status, reason and message.
struct ConditionState(bool, &'static str, String);

impl ConditionState {
    fn satisfied() -> Self {
        ConditionState(true, "", String::new())
    }
}

/// Computes every condition that the node owns; `PodScheduled` is kept as the scheduler wrote it.
pub(crate) fn conditions(
    pod: &Pod,
    containers: &[SpecContainer],
    runtime: &PodRuntime,
    status: &PodStatus,
    now: Timestamp,
) -> Vec<PodCondition> {
    let phase = status.phase.as_deref().unwrap_or_default();
    let sandbox = matches!(runtime.sandbox, SandboxState::Ready { .. });
    let containers_ready = containers_ready(phase, containers, status);
    let ready = match &containers_ready {
        ConditionState(true, ..) => readiness_gates(pod),
        ConditionState(_, reason, message) => ConditionState(false, reason, message.clone()),
    };
    let mut computed = vec![
        (
            "PodReadyToStartContainers",
            ConditionState(sandbox, "", String::new()),
        ),
        ("Initialized", initialized(phase, containers, runtime)),
        ("Ready", ready),
        ("ContainersReady", containers_ready),
    ];

    // Add the `DisruptionTarget` condition after a node-pressure eviction or a node shutdown. A Job's pod failure
    // policy uses this condition to recognize that the pod itself did not cause the failure.
    if let Some(outcome) = runtime.outcome.as_ref().filter(|outcome| {
        eviction::is_node_pressure_eviction(outcome) || **outcome == eviction::node_shutdown()
    }) {
        let state = ConditionState(true, "TerminationByKubelet", outcome.message.clone());
        computed.push(("DisruptionTarget", state));
    }

    if restart::has_rule(containers) {
        let state = match runtime
            .restarting
            .clone()
            .filter(|_| runtime.termination.is_none())
        {
            Some(why) => ConditionState(true, "RestartAllContainersStarted", why),
            None => ConditionState(false, "", String::new()),
        };
        computed.push(("AllContainersRestarting", state));
    }

    let before = |name: &str| -> Option<PodCondition> {
        let find = |list: &[PodCondition]| list.iter().find(|c| c.type_ == name).cloned();
        let reported = pod.status.as_ref().and_then(|s| s.conditions.as_ref());
        find(&runtime.conditions).or_else(|| reported.and_then(|list| find(list)))
    };
    let mut list: Vec<PodCondition> = computed
        .into_iter()
        .map(|(name, ConditionState(is_true, reason, message))| {
            let value = if is_true { "True" } else { "False" };
            let since = before(name)
                .filter(|old| old.status == value)
                .and_then(|old| old.last_transition_time)
                .unwrap_or_else(|| api_time(now));
            PodCondition {
                type_: name.to_owned(),
                status: value.to_owned(),
                last_transition_time: Some(since),
                reason: (!reason.is_empty()).then(|| reason.to_owned()),
                message: (!message.is_empty()).then_some(message),
                observed_generation: pod.metadata.generation,
                last_probe_time: None,
            }
        })
        .collect();

    let scheduled = pod
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_ref())
        .and_then(|list| list.iter().find(|c| c.type_ == "PodScheduled").cloned())
        .unwrap_or_else(|| PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "True".to_owned(),
            last_transition_time: Some(
                before("PodScheduled")
                    .and_then(|old| old.last_transition_time)
                    .unwrap_or_else(|| api_time(now)),
            ),
            ..PodCondition::default()
        });
    list.push(PodCondition {
        observed_generation: pod.metadata.generation,
        ..scheduled
    });
    for mut condition in resize::conditions(pod, runtime) {
        let since = before(&condition.type_).and_then(|old| old.last_transition_time);
        condition.last_transition_time = since.or_else(|| Some(api_time(now)));
        list.push(condition);
    }
    list
}

fn initialized(phase: &str, containers: &[SpecContainer], runtime: &PodRuntime) -> ConditionState {
    if phase == "Succeeded" {
        return ConditionState(true, "PodCompleted", String::new());
    }
    // Once an app container has started in this sandbox, the pod counts as initialized, because init containers do not
    // run again while the application runs.
    let app_ran = containers.iter().any(|found| {
        let record = runtime.container(&found.container.name);
        found.class == ContainerClass::App
            && (record.alive()
                || record
                    .last_exit
                    .is_some_and(|exit| exit.sandbox == runtime.sandbox_attempt))
    });
    if app_ran {
        return ConditionState::satisfied();
    }

    let incomplete: Vec<&str> = containers
        .iter()
        .filter(|found| {
            let record = runtime.container(&found.container.name);
            match found.class {
                ContainerClass::Init => !phase::init_done(&record, runtime),
                ContainerClass::Sidecar => !has_started(found, &record) && !record.was_started,
                _ => false,
            }
        })
        .map(|found| found.container.name.as_str())
        .collect();
    if incomplete.is_empty() {
        return ConditionState::satisfied();
    }

    let message = format!(
        "containers with incomplete status: [{}]",
        incomplete.join(" ")
    );
    ConditionState(false, "ContainersNotInitialized", message)
}

/// Computes `ContainersReady` from app containers and sidecars (KEP-753). Regular init containers do not count.
fn containers_ready(
    phase: &str,
    containers: &[SpecContainer],
    status: &PodStatus,
) -> ConditionState {
    match phase {
        "Succeeded" => return ConditionState(false, "PodCompleted", String::new()),
        "Failed" => return ConditionState(false, "PodFailed", String::new()),
        _ => {}
    }
    let is_sidecar = |s: &&ContainerStatus| {
        let mut found = containers.iter();
        found.any(|c| c.class == ContainerClass::Sidecar && c.container.name == s.name)
    };
    let sidecars = status.init_container_statuses.iter().flatten();
    let unready: Vec<&str> = sidecars
        .filter(is_sidecar)
        .chain(status.container_statuses.iter().flatten())
        .filter(|s| !s.ready)
        .map(|s| s.name.as_str())
        .collect();
    if unready.is_empty() {
        return ConditionState::satisfied();
    }
    let message = format!("containers with unready status: [{}]", unready.join(" "));
    ConditionState(false, "ContainersNotReady", message)
}

/// Evaluates the pod's readiness gates, whose conditions are set by other controllers.
fn readiness_gates(pod: &Pod) -> ConditionState {
    let gates = pod.spec.as_ref().and_then(|s| s.readiness_gates.as_ref());
    let set = pod.status.as_ref().and_then(|s| s.conditions.as_ref());
    let mut problems = Vec::new();
    for gate in gates.into_iter().flatten() {
        let name = &gate.condition_type;
        match set.and_then(|list| list.iter().find(|c| &c.type_ == name)) {
            None => problems.push(format!(
                "corresponding condition of pod readiness gate \"{name}\" does not exist."
            )),
            Some(found) if found.status != "True" => problems.push(format!(
                "the status of pod readiness gate \"{name}\" is not \"True\", but {}",
                found.status
            )),
            Some(_) => {}
        }
    }
    if problems.is_empty() {
        return ConditionState::satisfied();
    }
    ConditionState(false, "ReadinessGatesNotReady", problems.join(", "))
}
