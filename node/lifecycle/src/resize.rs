//! Resizing a pod that runs: what a node grants it, whose turn it is, and how what was granted gets into force.
//!
//! The pod's spec is its wish. [`PodRuntime::allocated`] is what the node has granted, and a container that still has less or
//! more says so in [`ContainerRuntime::still`].

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Node, Pod, PodCondition, ResourceRequirements};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use trireme_model::quantity::Quantity;
use trireme_model::resize::{DEFERRED, IN_PROGRESS, INFEASIBLE, PENDING};

use crate::action::{Action, EventRecord};
use crate::admit::{self, amount};
use crate::plan::PlanBuilder;
use crate::runtime::{ContainerRuntime, Failure, Instance, PodRuntime, SandboxState};
use crate::spec::SpecContainer;
use crate::{backoff, qos};

/// What a pod's containers have, and the pod as a whole where that is said.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Allocation {
    /// Shared by all containers.
    pub whole: Option<ResourceRequirements>,
    /// By container.
    pub containers: BTreeMap<String, ResourceRequirements>,
}

impl Allocation {
    /// What the pod asks for.
    pub fn of(pod: &Pod) -> Allocation {
        let Some(spec) = &pod.spec else {
            return Allocation::default();
        };
        let init = spec.init_containers.iter().flatten();
        let own = |it: &Container| (it.name.clone(), it.resources.clone().unwrap_or_default());
        Allocation {
            whole: spec.resources.clone(),
            containers: init.chain(&spec.containers).map(own).collect(),
        }
    }
}

/// Why a wish is not granted, or not yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResizeRejection {
    /// `Deferred` or `Infeasible`.
    pub reason: String,
    /// The same for a person.
    pub message: String,
}

/// A wish that is not granted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    /// Why.
    pub refusal: ResizeRejection,
    /// The generation of the pod that has the wish.
    pub generation: Option<i64>,
    /// When it was refused first.
    pub since: Timestamp,
}

/// What was granted and is not in force everywhere.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resizing {
    /// The generation of the pod that had the wish.
    pub generation: Option<i64>,
    /// What the pod as a whole had before.
    pub whole: Option<ResourceRequirements>,
    /// It is being put into force.
    pub begun: bool,
    /// The pod's own bounds leave room for what its containers get.
    pub widened: bool,
    /// Why it could not be put into force; tried again.
    pub failure: Option<Failure>,
}

/// The pod as the node runs it: with what it was granted in the place of what it asks for.
pub fn allocated_pod(pod: &Arc<Pod>, runtime: &PodRuntime) -> Arc<Pod> {
    let Some(allocated) = &runtime.allocated else {
        return pod.clone();
    };
    if *allocated == Allocation::of(pod) {
        return pod.clone();
    }
    let mut given = Pod::clone(pod);
    if let Some(spec) = &mut given.spec {
        spec.resources.clone_from(&allocated.whole);
        let init = spec.init_containers.iter_mut().flatten();
        for container in init.chain(&mut spec.containers) {
            container.resources = allocated.containers.get(&container.name).cloned();
        }
    }
    Arc::new(given)
}

/// What a container has been granted.
pub(crate) fn allocated_resources(
    found: &SpecContainer,
    runtime: &PodRuntime,
) -> ResourceRequirements {
    let own = runtime.allocated.as_ref().map(|it| &it.containers);
    let recorded = own.and_then(|it| it.get(&found.container.name));
    let requested = found.container.resources.as_ref();
    recorded.or(requested).cloned().unwrap_or_default()
}

/// The same of the pod as a whole, where anything is said of that.
pub(crate) fn allocated_pod_resources(
    pod: &Pod,
    runtime: &PodRuntime,
) -> Option<ResourceRequirements> {
    match &runtime.allocated {
        Some(allocated) => allocated.whole.clone(),
        None => pod.spec.as_ref()?.resources.clone(),
    }
}

/// What the pod asks for, where that is something else than it was granted. A pod that ends has no wishes.
pub fn pending_request(pod: &Pod, runtime: &PodRuntime) -> Option<Allocation> {
    let ends = pod.metadata.deletion_timestamp.is_some()
        || runtime.gone
        || runtime.outcome.is_some()
        || runtime.termination.is_some();
    let allocated = runtime.allocated.as_ref().filter(|_| !ends)?;
    Some(Allocation::of(pod)).filter(|wanted| wanted != allocated)
}

/// Whether the pod has a wish that the node has neither granted nor refused yet.
pub(crate) fn awaits_admission(pod: &Pod, runtime: &PodRuntime) -> bool {
    let rejected_generation = runtime.pending.as_ref().map(|it| it.generation);
    rejected_generation != Some(pod.metadata.generation) && pending_request(pod, runtime).is_some()
}

/// Whether the node has room for the wish of a pod beside the others that it runs.
pub fn admit_resize(node: &Node, others: &[&Pod], pod: &Pod) -> Result<(), ResizeRejection> {
    let reject = |reason: &str, message: String| {
        Err(ResizeRejection {
            reason: reason.to_owned(),
            message,
        })
    };
    let status = node.status.as_ref();
    let allocatable = status.and_then(|it| it.allocatable.as_ref());
    let wanted = admit::requests(pod);
    let rows = [
        (
            "cpu",
            wanted.cpu_milli,
            amount(allocatable, "cpu").map(|it| it.milli()),
        ),
        (
            "memory",
            wanted.memory_bytes,
            amount(allocatable, "memory").map(|it| it.value()),
        ),
    ];
    for (name, wanted, capacity) in rows {
        if let Some(capacity) = capacity.filter(|capacity| wanted > *capacity) {
            let message = format!(
                "Node didn't have enough capacity: {name}, requested: {wanted}, capacity: {capacity}"
            );
            return reject(INFEASIBLE, message);
        }
    }
    match admit::admit(node, others, pod) {
        Ok(()) => Ok(()),
        Err(outcome) => {
            let full_message = outcome.message;
            let cause = full_message
                .strip_prefix("Pod was rejected: ")
                .unwrap_or(&full_message);
            reject(DEFERRED, cause.to_owned())
        }
    }
}

/// Who is served first: pods that do not ask for more, then by priority and class, then who has waited longest.
pub type ResizePriority = (bool, Reverse<i32>, bool, Timestamp);

/// The pod's turn; `given` is the pod as it runs.
pub fn resize_priority(pod: &Pod, allocated: &Pod, runtime: &PodRuntime) -> ResizePriority {
    let (wanted, has) = (admit::requests(pod), admit::requests(allocated));
    let is_increase = wanted.cpu_milli > has.cpu_milli || wanted.memory_bytes > has.memory_bytes;
    let priority = pod.spec.as_ref().and_then(|it| it.priority);
    let since = runtime.pending.as_ref().map(|it| it.since);
    (
        is_increase,
        Reverse(priority.unwrap_or(0)),
        qos::class(pod) != "Guaranteed",
        since.unwrap_or(Timestamp::MAX),
    )
}

/// What a container asks for, and what it may have: of its own, or with the others.
fn request_and_limit(
    own: &ResourceRequirements,
    whole: Option<&ResourceRequirements>,
    name: &str,
) -> (Option<Quantity>, Option<Quantity>) {
    let limit = |it: &ResourceRequirements| amount(it.limits.as_ref(), name);
    (
        amount(own.requests.as_ref(), name),
        limit(own).or_else(|| whole.and_then(limit)),
    )
}

/// Whether a container has to end to get what was granted, as its `resizePolicy` says by resource.
pub(crate) fn needs_restart(
    container: &Container,
    record: &ContainerRuntime,
    runtime: &PodRuntime,
) -> bool {
    let (Some(still), Some(allocated)) = (&record.still, &runtime.allocated) else {
        return false;
    };
    let Some(granted) = allocated.containers.get(&container.name) else {
        return false;
    };
    let before = runtime.resizing.as_ref().and_then(|it| it.whole.as_ref());
    let policies = container.resize_policy.iter().flatten();
    policies
        .filter(|policy| policy.restart_policy == "RestartContainer")
        .any(|policy| {
            let name = policy.resource_name.as_str();
            request_and_limit(still, before, name)
                != request_and_limit(granted, allocated.whole.as_ref(), name)
        })
}

/// Brings what was granted into force, in as many steps as restarts of containers make of it.
pub(crate) fn plan(containers: &[SpecContainer], runtime: &PodRuntime, builder: &mut PlanBuilder) {
    let Some(resizing) = &runtime.resizing else {
        return;
    };
    let changes = matches!(
        runtime.sandbox,
        SandboxState::Creating | SandboxState::Removing
    );
    if resizing.begun || changes {
        return;
    }
    if let Some(failure) = &resizing.failure {
        let again = backoff::after_ms(failure.at, backoff::retry_delay_ms(failure.failures));
        if !builder.due(again) {
            return;
        }
    }
    let (mut now, mut later) = (Vec::new(), false);
    for found in containers {
        let record = runtime.container(&found.container.name);
        if !record.alive() || record.still.is_none() {
            continue;
        }
        match record.instance {
            Instance::Running {
                attempt,
                stopping: None,
                ..
            } if !needs_restart(&found.container, &record, runtime) => {
                now.push((found.container.name.clone(), attempt));
            }
            _ => later = true,
        }
    }
    if !now.is_empty() || !later || !resizing.widened {
        builder.push(Action::Resize {
            containers: now,
            last: !later,
        });
    }
}

/// What the pod's conditions say of its wishes; when each began is for the caller to add.
pub(crate) fn conditions(pod: &Pod, runtime: &PodRuntime) -> Vec<PodCondition> {
    let condition = |name: &str, reason: &str, message: &str, generation: Option<i64>| {
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        PodCondition {
            type_: name.to_owned(),
            status: "True".to_owned(),
            reason: text(reason),
            message: text(message),
            observed_generation: generation,
            ..PodCondition::default()
        }
    };
    let mut list = Vec::new();
    if let Some(pending) = &runtime.pending
        && pending_request(pod, runtime).is_some()
    {
        let ResizeRejection { reason, message } = &pending.refusal;
        list.push(condition(PENDING, reason, message, pending.generation));
    }
    if let Some(resizing) = &runtime.resizing {
        let failure = resizing.failure.as_ref();
        let (reason, message) = failure.map_or(("", ""), |it| (&*it.reason, &*it.message));
        list.push(condition(IN_PROGRESS, reason, message, resizing.generation));
    }
    list
}

/// For events: who gets what, as the kubelet writes it.
fn summary(
    pod: &Pod,
    allocation: &Allocation,
    generation: Option<i64>,
    error: Option<&str>,
) -> String {
    let mut reported = Map::new();
    if let Some(spec) = &pod.spec {
        let init = spec.init_containers.iter().flatten();
        let sidecars = init.filter(|it| it.restart_policy.as_deref() == Some("Always"));
        let lists = [
            ("initContainers", sidecars.collect::<Vec<_>>()),
            ("containers", spec.containers.iter().collect()),
        ];
        for (list, containers) in lists {
            let one = |it: &&Container| {
                let resources = allocation.containers.get(&it.name)?;
                Some(json!({"name": it.name, "resources": resources}))
            };
            let all: Vec<Value> = containers.iter().filter_map(one).collect();
            if !all.is_empty() {
                reported.insert(list.to_owned(), all.into());
            }
        }
    }
    reported.insert("generation".to_owned(), json!(generation));
    if let Some(error) = error {
        reported.insert("error".to_owned(), error.into());
    }
    Value::Object(reported).to_string()
}

impl PodRuntime {
    /// A wish was granted, or not.
    pub(crate) fn observe_resize_admission(
        &mut self,
        pod: &Pod,
        requested: Allocation,
        generation: Option<i64>,
        rejection: Option<ResizeRejection>,
        now: Timestamp,
    ) -> Option<EventRecord> {
        if let Some(rejection) = rejection {
            let before = self.pending.take();
            let recorded = before.filter(|it| it.generation == generation);
            let since = recorded.as_ref().map_or(now, |it| it.since);
            let reported = recorded.is_some_and(|it| it.refusal.reason == rejection.reason);
            let ResizeRejection { reason, message } = &rejection;
            let event = (!reported).then(|| {
                let all = summary(pod, &requested, generation, Some(message));
                let message = format!("Pod resize {reason}: {all}");
                EventRecord::warning(&format!("Resize{reason}"), message, None)
            });
            self.pending = Some(Pending {
                refusal: rejection,
                generation,
                since,
            });
            return event;
        }
        self.pending = None;
        let event = summary(pod, &requested, generation, None);
        let old = self
            .allocated
            .replace(requested.clone())
            .unwrap_or_default();
        for (name, record) in &mut self.containers {
            let had = old.containers.get(name);
            if record.alive()
                && record.still.is_none()
                && (had != requested.containers.get(name) || old.whole != requested.whole)
            {
                record.still = had.cloned();
            }
        }
        let before = self.resizing.take();
        self.resizing = Some(Resizing {
            generation,
            begun: before.as_ref().is_some_and(|it| it.begun),
            whole: before.map_or(old.whole, |it| it.whole),
            widened: false,
            failure: None,
        });
        let message = format!("Pod resize started: {event}");
        Some(EventRecord::normal("ResizeStarted", message, None))
    }

    /// As much as could be put into force was.
    pub(crate) fn observe_resized(
        &mut self,
        pod: &Pod,
        done: Resized,
        now: Timestamp,
    ) -> Option<EventRecord> {
        let granted = self.allocated.clone().unwrap_or_default();
        for (name, attempt) in &done.containers {
            let Some(record) = self.containers.get_mut(name) else {
                continue;
            };
            let Instance::Running {
                attempt: running, ..
            } = &record.instance
            else {
                continue;
            };
            if running == attempt {
                let has = done.allocation.containers.get(name);
                record.still = has
                    .filter(|it| granted.containers.get(name) != Some(*it))
                    .cloned();
            }
        }
        let resizing = self.resizing.as_mut()?;
        resizing.begun = false;
        if done.allocation != granted {
            // Something else was granted meanwhile, and is yet to be put into force.
            return None;
        }
        resizing.widened |= done.widened;
        let generation = resizing.generation;
        let reported = |error: Option<&str>| summary(pod, &granted, generation, error);
        if let Some(error) = done.error {
            let before = resizing.failure.as_ref();
            let new = before.is_none_or(|it| it.message != error);
            let event = new.then(|| {
                let message = format!("Pod resize error: {}", reported(Some(&error)));
                EventRecord::warning("ResizeError", message, None)
            });
            resizing.failure = Some(Failure {
                reason: "Error".to_owned(),
                failures: before.map_or(0, |it| it.failures).saturating_add(1),
                message: error,
                at: now,
            });
            return event;
        }
        resizing.failure = None;
        let over = done.last && !self.containers.values().any(|it| it.has_old_resources());
        over.then(|| {
            let message = format!("Pod resize completed: {}", reported(None));
            self.resizing = None;
            EventRecord::normal("ResizeCompleted", message, None)
        })
    }
}

impl ContainerRuntime {
    /// Whether it lives with what it had before.
    fn has_old_resources(&self) -> bool {
        self.alive() && self.still.is_some()
    }
}

/// How far putting into force came.
#[derive(Clone, Debug, PartialEq)]
pub struct Resized {
    /// What was to be put into force.
    pub allocation: Allocation,
    /// The containers that have it now: names and instances.
    pub containers: Vec<(String, u32)>,
    /// The pod's own bounds leave room for it.
    pub widened: bool,
    /// The pod's own bounds are what was granted.
    pub last: bool,
    /// Why there is no more of it.
    pub error: Option<String>,
}
