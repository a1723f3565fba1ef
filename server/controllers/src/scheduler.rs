//! The scheduler: assigns pending pods to nodes, or reports why they are unschedulable.
//!
//! One plan schedules many pods in order of priority and age, and accounts for each placement before it places the next
//! pod. Filtering and scoring reproduce kube-scheduler's default plugins, including their names, weights, rounding and
//! messages. Ties between nodes are broken with the plan's random seed. As in kube-scheduler, the nodes of a large
//! cluster are sampled: the search stops once enough feasible nodes are found. The pods of a gang (a PodGroup with a
//! minimum pod count) are scheduled together.

mod affinity_terms;
mod cluster;
mod cycle_state;
mod declared_features;
mod diagnosis;
mod dra;
mod equivalent_pods;
mod existing_terms;
mod explain;
mod filter;
mod gang;
mod image_locality;
mod image_nodes;
mod interpod;
mod node_state;
mod preemption;
mod rejection;
mod round;
mod score;
mod score_cache;
mod score_scale;
mod select_node;
mod shortage;
mod spread;
mod suggestions;
mod tally;
mod volume_binding;
mod volume_limits;
mod volume_zone;
mod what_if;

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::PodCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trireme_model::kinds::{self, Kind};
use trireme_model::scheduler;
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan};

use crate::encoding::{object_value, truncate_to_seconds};
use crate::pod::{Pod, condition, is_held};
use crate::view::View;

pub use explain::{Explanation, NodeExplanation, PluginScore, Reason, explain};
pub use what_if::{Outcome, PodOutcome, WhatIfError, affects_placement, has_pods, simulate};

use gang::QueueItem;
use round::{Decision, Round};

/// The default scheduler's name. An empty `spec.schedulerName` also selects it.
pub const SCHEDULER_NAME: &str = scheduler::DEFAULT;

/// Maximum number of pods that one scheduling pass binds. The limit lets the first pods of a burst be bound before the
/// last ones are placed. The remaining pods are left to the next pass, which is requested immediately.
const MAX_PODS_PER_PLAN: usize = 2000;

/// Condition message for a pod with scheduling gates.
const GATED_MESSAGE: &str = "Scheduling is blocked due to non-empty scheduling gates";
const HELD_MESSAGE: &str = "Scheduling is blocked until you run `trireme import --start`";

/// Condition reason for a pod that fits on no node. The scheduler emits an event when it sets this reason. It emits no
/// event for a pod that is blocked by scheduling gates.
const UNSCHEDULABLE: &str = "Unschedulable";

/// Returns true if a change to an object of this kind may make a pending pod schedulable.
pub fn affects_scheduling(kind: &Kind) -> bool {
    [
        kinds::POD,
        kinds::NODE,
        kinds::POD_GROUP,
        kinds::COSCHEDULING_POD_GROUP,
        kinds::PERSISTENT_VOLUME_CLAIM,
        kinds::PERSISTENT_VOLUME,
        kinds::STORAGE_CLASS,
        kinds::CSI_DRIVER,
        kinds::CSI_NODE,
        kinds::CSI_STORAGE_CAPACITY,
        kinds::DEVICE_CLASS,
        kinds::RESOURCE_CLAIM,
        kinds::RESOURCE_CLAIM_TEMPLATE,
        kinds::RESOURCE_SLICE,
    ]
    .contains(&kind)
}

/// Returns the resource kinds that the scheduler reads. A cache (`View`) that holds only these kinds is enough to
/// reproduce the decisions that the scheduler makes in the cluster.
pub fn required_kinds() -> [&'static Kind; 18] {
    [
        kinds::POD,
        kinds::NODE,
        kinds::NAMESPACE,
        kinds::SERVICE,
        kinds::REPLICA_SET,
        kinds::POD_GROUP,
        kinds::COSCHEDULING_POD_GROUP,
        kinds::PERSISTENT_VOLUME_CLAIM,
        kinds::PERSISTENT_VOLUME,
        kinds::STORAGE_CLASS,
        kinds::CSI_DRIVER,
        kinds::CSI_NODE,
        kinds::CSI_STORAGE_CAPACITY,
        kinds::POD_DISRUPTION_BUDGET,
        kinds::DEVICE_CLASS,
        kinds::RESOURCE_CLAIM,
        kinds::RESOURCE_CLAIM_TEMPLATE,
        kinds::RESOURCE_SLICE,
    ]
}

/// Returns true if the object is the ConfigMap that defines the scheduler profiles.
pub fn is_scheduler_config(kind: &Kind, key: &ObjectKey) -> bool {
    kind == kinds::CONFIG_MAP
        && key.name == scheduler::CONFIG_MAP
        && key.namespace == scheduler::CONFIG_NAMESPACE
}

/// Returns the pod's `spec.schedulerName`, which is empty for the default scheduler.
fn scheduler_name_of(pod: &Pod) -> &str {
    let spec = pod.spec.as_deref();
    let name = spec.and_then(|spec| spec.scheduler_name.as_deref());
    name.unwrap_or_default()
}

fn is_gated(pod: &Pod) -> bool {
    let gates = pod
        .spec
        .as_deref()
        .and_then(|spec| spec.scheduling_gates.as_ref());
    gates.is_some_and(|gates| !gates.is_empty()) || is_held(pod)
}

fn gated_message(pod: &Pod) -> &'static str {
    if is_held(pod) {
        HELD_MESSAGE
    } else {
        GATED_MESSAGE
    }
}

fn priority(pod: &Pod) -> i32 {
    pod.spec
        .as_deref()
        .and_then(|spec| spec.priority)
        .unwrap_or(0)
}

/// Returns the scheduling queue, sorted by priority and then by age. Pods with scheduling gates are not queued; their
/// `PodScheduled` condition is updated instead. Pods in backoff are not queued either; the plan requests a requeue for
/// them.
fn queue<'a>(view: &'a View, plan: &mut Plan) -> Vec<QueueItem<'a>> {
    let mut queue: Vec<&Arc<Pod>> = Vec::new();
    let schedulers = view.schedulers();
    for key in &view.index.pending_pods {
        let has_known_scheduler =
            |pod: &&Arc<Pod>| schedulers.get(scheduler_name_of(pod)).is_some();
        let Some(pod) = view.pod(key).filter(has_known_scheduler) else {
            continue;
        };
        if is_gated(pod) {
            mark_not_scheduled(
                view,
                pod,
                "SchedulingGated",
                gated_message(pod).to_owned(),
                None,
                plan,
            );
        } else if let Some(until) = view.backs_off_until(key) {
            plan.requeue(until.duration_since(view.now()));
        } else {
            queue.push(pod);
        }
    }

    queue.sort_by_cached_key(|pod| {
        let created = pod.metadata.creation_timestamp.clone();
        (
            -i64::from(priority(pod)),
            created,
            ObjectKey::of(&pod.metadata),
        )
    });
    gang::queue_items(view, queue)
}

/// Schedules as many pending pods as possible.
pub fn plan(view: &View, seed: u64) -> Plan {
    let mut plan = Plan::default();
    let queue = queue(view, &mut plan);
    if queue.is_empty() {
        return plan;
    }
    let mut round = Round::new(view, seed);
    let mut binds = 0;
    for item in queue {
        if binds >= MAX_PODS_PER_PLAN {
            plan.requeue(SignedDuration::ZERO);
            break;
        }
        for (pod, decision) in round.schedule(&item) {
            binds += usize::from(matches!(
                decision,
                Decision::Scheduled { pre_bind: None, .. }
            ));
            apply_decision(view, pod, decision, &mut plan);
        }
    }
    dra::keep_last_writes(&mut plan.intents);
    plan
}

fn apply_decision(view: &View, pod: &Arc<Pod>, decision: Decision<'_>, plan: &mut Plan) {
    match decision {
        Decision::Scheduled {
            node,
            pre_bind: None,
        } => plan.push(bind(pod, node)),
        // A node was chosen, but the pod cannot be bound until the writes to its claims (`claim_writes`) take effect.
        // The pod's resources stay reserved for the rest of this scheduling pass. The next pass reserves them again,
        // because the pod keeps its position in the queue.
        Decision::Scheduled {
            node,
            pre_bind: Some(claim_writes),
        } => {
            plan_pre_bind(pod, node, claim_writes, plan);
            if let Some(deadline) = dra::deadline(view, pod) {
                plan.requeue(deadline.duration_since(view.now()));
            }
        }
        Decision::Nominated {
            node,
            victims,
            message,
        } => {
            mark_not_scheduled(view, pod, UNSCHEDULABLE, message, Some(node), plan);
            for victim in victims {
                plan.intents
                    .extend(preemption::evict(victim, pod, node, view.now()));
            }
        }
        Decision::Unschedulable(message) => {
            if !dra::awaits_generated_claim(pod) {
                mark_not_scheduled(view, pod, UNSCHEDULABLE, message, None, plan);
            }
            plan.intents.extend(dra::release_claims(view, pod));
        }
    }
}

/// Plans the next step for a pod that cannot be bound to `node` yet. Once its claims are written and it only waits, the
/// pod is nominated for the node, so that autoscalers can see the pending binding (KEP-5278).
fn plan_pre_bind(pod: &Pod, node: &str, claim_writes: Vec<Intent>, plan: &mut Plan) {
    let expected = expected_node(pod);
    if claim_writes.is_empty() {
        if expected != Some(node) {
            plan.push(set_expected_node(pod, Some(node)));
        }
    } else if expected.is_some() {
        // The claims must be written again, for example because provisioning failed. A nominated node is tried first,
        // so clear the nomination to let the next pass consider all nodes.
        plan.push(set_expected_node(pod, None));
        plan.requeue(SignedDuration::ZERO);
    } else {
        plan.intents.extend(claim_writes);
    }
}

/// Returns the node for which a pod was nominated while it waits to be bound. In contrast, a nomination after
/// preemption comes with a `PodScheduled` condition.
fn expected_node(pod: &Pod) -> Option<&str> {
    let nominated = pod.shared_status()?.nominated_node_name.as_deref();
    nominated.filter(|_| condition(pod, "PodScheduled").is_none())
}

/// Sets or clears the nominated node of a pod that fits on a node, and removes its outdated `PodScheduled` condition.
fn set_expected_node(pod: &Pod, node: Option<&str>) -> Intent {
    let mut updated = pod.to_api();
    let status = updated.status.get_or_insert_default();
    status.nominated_node_name = node.map(str::to_owned);
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| condition.type_ != "PodScheduled");
    }

    let reason = match node {
        Some(node) => {
            format!("the pod waits for volumes or devices before it is bound to node {node}")
        }
        None => "the pod's volumes or devices must be assigned again".to_owned(),
    };
    let action = Action::UpdateStatus {
        kind: kinds::POD.clone(),
        object: object_value(&updated),
    };
    Intent::new(SCHEDULER_NAME, reason, action)
}

fn bind(pod: &Pod, node: &str) -> Intent {
    let key = ObjectKey::of(&pod.metadata);
    let node = node.to_owned();
    let event = EventRecord::normal(
        kinds::POD,
        &pod.metadata,
        "Scheduled",
        format!("Successfully assigned {key} to {node}"),
    );
    Intent::new(
        SCHEDULER_NAME,
        format!("node {node} has the highest score for the pod"),
        Action::Bind {
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            node,
        },
    )
    .with_event(event)
}

/// Sets the pod's `PodScheduled` condition to `False` and updates its nominated node, unless both are already up to
/// date.
fn mark_not_scheduled(
    view: &View,
    pod: &Arc<Pod>,
    reason: &'static str,
    message: String,
    nominated: Option<&str>,
    plan: &mut Plan,
) {
    let existing = condition(pod, "PodScheduled");
    let same = existing.is_some_and(|existing| {
        existing.status == "False"
            && existing.reason == Some(reason)
            && existing.message == Some(message.as_str())
    });
    let status = pod.shared_status();
    let before = status.and_then(|status| status.nominated_node_name.as_deref());
    if same && before == nominated {
        return;
    }

    let transition = existing
        .filter(|existing| existing.status == "False")
        .and_then(|existing| existing.last_transition_time)
        .unwrap_or(truncate_to_seconds(view.now()));
    let mut updated = pod.to_api();
    let status = updated.status.get_or_insert_default();
    status.nominated_node_name = nominated.map(str::to_owned);

    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != "PodScheduled");
    conditions.push(PodCondition {
        type_: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.clone()),
        last_transition_time: Some(Time(transition)),
        // As in Kubernetes, a gated pod has not been evaluated yet.
        observed_generation: pod.metadata.generation.filter(|_| !is_gated(pod)),
        ..PodCondition::default()
    });

    let mut intent = Intent::new(
        SCHEDULER_NAME,
        message.clone(),
        Action::UpdateStatus {
            kind: kinds::POD.clone(),
            object: object_value(&updated),
        },
    );
    if reason == UNSCHEDULABLE && !same {
        intent = intent.with_event(EventRecord::warning(
            kinds::POD,
            &pod.metadata,
            "FailedScheduling",
            message,
        ));
    }
    plan.push(intent);
}
