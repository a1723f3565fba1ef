//! In-place pod resize (KEP-1287). This module admits resize requests, orders the pending ones, and plans the steps
//! that apply the new resources.
//!
//! The pod spec holds the requested resources. [`PodRuntime::allocated`] holds the resources that the node admitted.
//! [`ContainerRuntime::still`] holds a container's resources from before the resize, for as long as the container still
//! runs with them.

use std::cmp::Reverse;

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Node, Pod, PodCondition, ResourceRequirements};

use serde_json::{Map, Value, json};
use trireme_model::quantity::Quantity;
use trireme_model::resize::{DEFERRED, IN_PROGRESS, INFEASIBLE, PENDING};

use crate::action::{Action, EventRecord};
use crate::admit::{self, amount};
use crate::plan_builder::PlanBuilder;
use crate::runtime::{ContainerRuntime, Failure, Instance, PodRuntime, SandboxState};
use crate::spec::SpecContainer;
use crate::{backoff, qos};

pub use crate::runtime::{Allocation, Pending, ResizeRejection, Resizing};

/// Returns the pod with the resources in its spec replaced by those that the node has allocated to it. The two differ
/// while a resize has not been admitted.
pub fn allocated_pod(pod: &Arc<Pod>, runtime: &PodRuntime) -> Arc<Pod> {
    let Some(allocated) = &runtime.allocated else {
        return pod.clone();
    };
    if *allocated == Allocation::of(pod) {
        return pod.clone();
    }
    let mut allocated_pod = Pod::clone(pod);
    if let Some(spec) = &mut allocated_pod.spec {
        spec.resources.clone_from(&allocated.whole);
        let init = spec.init_containers.iter_mut().flatten();
        for container in init.chain(&mut spec.containers) {
            container.resources = allocated.containers.get(&container.name).cloned();
        }
    }
    Arc::new(allocated_pod)
}

/// Returns a container's allocated resources.
pub(crate) fn allocated_resources(
    found: &SpecContainer,
    runtime: &PodRuntime,
) -> ResourceRequirements {
    let own = runtime
        .allocated
        .as_ref()
        .map(|allocated| &allocated.containers);
    let recorded = own.and_then(|containers| containers.get(&found.container.name));
    let requested = found.container.resources.as_ref();
    recorded.or(requested).cloned().unwrap_or_default()
}

/// Returns the allocated pod-level resources, if any.
pub(crate) fn allocated_pod_resources(
    pod: &Pod,
    runtime: &PodRuntime,
) -> Option<ResourceRequirements> {
    match &runtime.allocated {
        Some(allocated) => allocated.whole.clone(),
        None => pod.spec.as_ref()?.resources.clone(),
    }
}

/// Returns the resources in the pod spec if they differ from those that the node has allocated, which means that a
/// resize is requested. Returns `None` for a terminating pod.
pub fn pending_request(pod: &Pod, runtime: &PodRuntime) -> Option<Allocation> {
    let is_terminating = pod.metadata.deletion_timestamp.is_some()
        || runtime.gone
        || runtime.outcome.is_some()
        || runtime.termination.is_some();
    let allocated = runtime.allocated.as_ref().filter(|_| !is_terminating)?;
    Some(Allocation::of(pod)).filter(|requested| requested != allocated)
}

/// Returns true if the pod has a resize request that the node has not evaluated yet.
pub(crate) fn awaits_admission(pod: &Pod, runtime: &PodRuntime) -> bool {
    let rejected_generation = runtime.pending.as_ref().map(|pending| pending.generation);
    rejected_generation != Some(pod.metadata.generation) && pending_request(pod, runtime).is_some()
}

/// Checks that a pod's requested resources fit on the node alongside the other pods.
pub fn admit_resize(node: &Node, others: &[&Pod], pod: &Pod) -> Result<(), ResizeRejection> {
    let reject = |reason: &str, message: String| {
        Err(ResizeRejection {
            reason: reason.to_owned(),
            message,
        })
    };
    let status = node.status.as_ref();
    let allocatable = status.and_then(|status| status.allocatable.as_ref());
    let requested = admit::requests(pod);
    let rows = [
        (
            "cpu",
            requested.cpu_milli,
            amount(allocatable, "cpu").map(|quantity| quantity.milli()),
        ),
        (
            "memory",
            requested.memory_bytes,
            amount(allocatable, "memory").map(|quantity| quantity.value()),
        ),
    ];
    for (name, requested, capacity) in rows {
        if let Some(capacity) = capacity.filter(|capacity| requested > *capacity) {
            let message = format!(
                "Node didn't have enough capacity: {name}, requested: {requested}, capacity: {capacity}"
            );
            return reject(INFEASIBLE, message);
        }
    }

    match admit::check_fit(node, others, pod) {
        Ok(()) => Ok(()),
        Err(misfit) => reject(DEFERRED, misfit.message),
    }
}

/// Sort key for pending resizes. Resizes that do not increase any request come first. Ties are broken by pod priority,
/// then by QoS class, and then by the longest waiting time.
pub type ResizePriority = (bool, Reverse<i32>, bool, Timestamp);

/// Returns the key that orders a pod's pending resize among those of other pods. `allocated` is a copy of the pod whose
/// spec contains the currently allocated resources instead of the requested ones.
pub fn resize_priority(pod: &Pod, allocated: &Pod, runtime: &PodRuntime) -> ResizePriority {
    let requested = admit::requests(pod);
    let current = admit::requests(allocated);
    let is_increase =
        requested.cpu_milli > current.cpu_milli || requested.memory_bytes > current.memory_bytes;
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    let since = runtime.pending.as_ref().map(|pending| pending.since);
    (
        is_increase,
        Reverse(priority.unwrap_or(0)),
        qos::class(pod) != "Guaranteed",
        since.unwrap_or(Timestamp::MAX),
    )
}

/// Returns a container's request and limit for one resource. If the container has no limit, the pod-level limit is
/// used.
fn request_and_limit(
    own: &ResourceRequirements,
    pod_level: Option<&ResourceRequirements>,
    name: &str,
) -> (Option<Quantity>, Option<Quantity>) {
    let limit = |resources: &ResourceRequirements| amount(resources.limits.as_ref(), name);
    (
        amount(own.requests.as_ref(), name),
        limit(own).or_else(|| pod_level.and_then(limit)),
    )
}

/// Returns true if the container's `resizePolicy` requires a restart for a resource that changed.
pub(crate) fn needs_restart(
    container: &Container,
    record: &ContainerRuntime,
    runtime: &PodRuntime,
) -> bool {
    let Some(old_resources) = &record.still else {
        return false;
    };
    let Some(allocated) = &runtime.allocated else {
        return false;
    };
    let Some(granted) = allocated.containers.get(&container.name) else {
        return false;
    };
    let inherited = record
        .inherited_resources
        .as_deref()
        .or_else(|| runtime.resizing.as_ref()?.whole.as_ref());
    let policies = container.resize_policy.iter().flatten();
    policies
        .filter(|policy| policy.restart_policy == "RestartContainer")
        .any(|policy| {
            let name = policy.resource_name.as_str();
            request_and_limit(old_resources, inherited, name)
                != request_and_limit(granted, allocated.whole.as_ref(), name)
        })
}

/// Plans the next step of applying an admitted resize. A resize can take several steps if containers have to restart.
pub(crate) fn plan(containers: &[SpecContainer], runtime: &PodRuntime, builder: &mut PlanBuilder) {
    let Some(resizing) = &runtime.resizing else {
        return;
    };
    let sandbox_is_changing = matches!(
        runtime.sandbox,
        SandboxState::Creating | SandboxState::Removing
    );
    if resizing.begun || sandbox_is_changing {
        return;
    }

    if let Some(failure) = &resizing.failure {
        let again = backoff::after_ms(failure.at, backoff::retry_delay_ms(failure.failures));
        if !builder.due(again) {
            return;
        }
    }

    let mut now = Vec::new();
    let mut later = false;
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

/// Returns the `PodResizePending` and `PodResizeInProgress` conditions. The caller sets the transition times.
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
        let (reason, message) =
            failure.map_or(("", ""), |failure| (&*failure.reason, &*failure.message));
        list.push(condition(IN_PROGRESS, reason, message, resizing.generation));
    }
    list
}

/// Formats a pod's resources (`allocation`) as the JSON summary that appears in resize events. The format is the same
/// as the kubelet's.
fn summary(
    pod: &Pod,
    allocation: &Allocation,
    generation: Option<i64>,
    error: Option<&str>,
) -> String {
    let mut reported = Map::new();
    if let Some(spec) = &pod.spec {
        let init = spec.init_containers.iter().flatten();
        let sidecars =
            init.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let lists = [
            ("initContainers", sidecars.collect::<Vec<_>>()),
            ("containers", spec.containers.iter().collect()),
        ];
        for (list, containers) in lists {
            let one = |container: &&Container| {
                let resources = allocation.containers.get(&container.name)?;
                Some(json!({"name": container.name, "resources": resources}))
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
    /// Records that a resize was admitted, deferred or rejected, and returns the event for it.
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
            let recorded = before.filter(|pending| pending.generation == generation);
            let since = recorded.as_ref().map_or(now, |pending| pending.since);
            let reported =
                recorded.is_some_and(|pending| pending.refusal.reason == rejection.reason);
            let ResizeRejection { reason, message } = &rejection;
            let event = (!reported).then(|| {
                let resize_summary = summary(pod, &requested, generation, Some(message));
                let message = format!("Pod resize {reason}: {resize_summary}");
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
        let resize_summary = summary(pod, &requested, generation, None);
        let old = self
            .allocated
            .replace(requested.clone())
            .unwrap_or_default();
        for (name, record) in &mut self.containers {
            if record.alive() && record.still.is_none() {
                record.set_applied_resources(name, &old, &requested);
            }
            // The new resources may fix a crash loop. As in the kubelet, only the container's own resources count.
            if old.containers.get(name) != requested.containers.get(name) {
                record.back_off = None;
            }
        }

        let before = self.resizing.take();
        self.resizing = Some(Resizing {
            generation,
            begun: before.as_ref().is_some_and(|resizing| resizing.begun),
            whole: before.map_or(old.whole, |resizing| resizing.whole),
            widened: false,
            failure: None,
        });
        let message = format!("Pod resize started: {resize_summary}");
        Some(EventRecord::normal("ResizeStarted", message, None))
    }

    /// Records the result of a `Resize` action and returns the event for it, if any.
    pub(crate) fn observe_resized(
        &mut self,
        pod: &Pod,
        result: Resized,
        now: Timestamp,
    ) -> Option<EventRecord> {
        let granted = self.allocated.clone().unwrap_or_default();
        for (name, attempt) in &result.containers {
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
                record.set_applied_resources(name, &result.allocation, &granted);
            }
        }

        let resizing = self.resizing.as_mut()?;
        resizing.begun = false;
        if result.allocation != granted {
            // The node admitted a newer resize while this one was being applied. The newer resize still has to be
            // applied, so do not report completion.
            if result.last {
                resizing.whole = result.allocation.whole;
            }
            return None;
        }

        resizing.widened |= result.widened;
        let generation = resizing.generation;
        let reported = |error: Option<&str>| summary(pod, &granted, generation, error);
        if let Some(error) = result.error {
            let before = resizing.failure.as_ref();
            let new = before.is_none_or(|failure| failure.message != error);
            let event = new.then(|| {
                let message = format!("Pod resize error: {}", reported(Some(&error)));
                EventRecord::warning("ResizeError", message, None)
            });
            resizing.failure = Some(Failure {
                reason: "Error".to_owned(),
                failures: before
                    .map_or(0, |failure| failure.failures)
                    .saturating_add(1),
                message: error,
                at: now,
            });
            return event;
        }

        resizing.failure = None;
        let is_complete = result.last
            && !self
                .containers
                .values()
                .any(|record| record.has_old_resources());
        is_complete.then(|| {
            let message = format!("Pod resize completed: {}", reported(None));
            self.resizing = None;
            EventRecord::normal("ResizeCompleted", message, None)
        })
    }
}

impl ContainerRuntime {
    /// Records that the container `name` runs with the resources in `applied`, while the node has allocated `granted`.
    fn set_applied_resources(&mut self, name: &str, applied: &Allocation, granted: &Allocation) {
        // An ephemeral container has no allocation, and is never resized.
        let Some(own) = applied.containers.get(name) else {
            return;
        };
        if granted.containers.get(name) == Some(own) && granted.whole == applied.whole {
            self.clear_old_resources();
        } else {
            self.still = Some(own.clone());
            self.inherited_resources = Some(Box::new(applied.whole.clone().unwrap_or_default()));
        }
    }

    /// Records that the container runs with its allocated resources.
    pub(crate) fn clear_old_resources(&mut self) {
        self.still = None;
        self.inherited_resources = None;
    }

    /// Returns true if the container is still running with its old resources.
    fn has_old_resources(&self) -> bool {
        self.alive() && self.still.is_some()
    }
}

/// The result of a `Resize` action.
#[derive(Clone, Debug, PartialEq)]
pub struct Resized {
    /// The container and pod-level resources that the `Resize` action tried to apply.
    pub allocation: Allocation,
    /// The containers that were resized. Each entry is a container name and the attempt number that identifies its
    /// current run.
    pub containers: Vec<(String, u32)>,
    /// True if the pod cgroup's limits are large enough for the allocation.
    pub widened: bool,
    /// True if this was the last step of the resize, in which the pod cgroup was set to its final limits.
    pub last: bool,
    /// The error that stopped the resize, if any.
    pub error: Option<String>,
}
