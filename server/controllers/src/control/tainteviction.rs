//! Taint eviction controller: evicts pods from a node with `NoExecute` taints. A pod that does not tolerate the taints
//! is evicted immediately. A pod that tolerates them is evicted after its `tolerationSeconds`, if set.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, Taint, Toleration};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Propagation};

use super::{Controller, disruption_condition};
use crate::encoding::object_value;
use crate::pod::{Pod, condition, is_active, node_of};
use crate::stored_time::is_from_wrong_clock;
use crate::toleration::tolerates;
use crate::view::{Object, View};

const NAME: &str = "taint-eviction-controller";
const NO_EXECUTE: &str = "NoExecute";

pub(crate) struct TaintEvictionController;

fn no_execute_taints(node: &Node) -> Vec<&Taint> {
    let taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == NO_EXECUTE).collect()
}

impl Controller for TaintEvictionController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        let node = match after {
            Some(Object::Node(node)) if kind == kinds::NODE => Some(node),
            Some(Object::Pod(pod)) if is_active(pod) => {
                node_of(pod).and_then(|name| view.node(name))
            }
            _ => None,
        };
        let node = node.filter(|node| !no_execute_taints(node).is_empty());
        node.map(|node| ObjectKey::of(&node.metadata))
            .into_iter()
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(node) = view.node(&key.name) else {
            return plan;
        };
        let taints = no_execute_taints(node);
        if taints.is_empty() {
            return plan;
        }
        let since = |taint: &Taint| {
            let seen = view
                .heartbeats
                .taint_seen(&key.name, taint)
                .unwrap_or(view.now());
            // Use the taint's `timeAdded` if it is earlier than the time at which this leader first saw the taint, so
            // that a leader change does not restart the toleration timer.
            let added = taint.time_added.as_ref().map(|at| at.0);
            added.map_or(seen, |added| added.min(seen))
        };
        for pod in view.pods_on(&key.name).filter(|pod| is_active(pod)) {
            match eviction_time(pod, &taints, since, view.now()) {
                EvictionTime::Never => {}
                EvictionTime::At(at) if at > view.now() => {
                    plan.requeue(at.duration_since(view.now()));
                }
                EvictionTime::At(_) => evict(view, pod, &key.name, &mut plan),
            }
        }
        plan
    }
}

enum EvictionTime {
    Never,
    At(Timestamp),
}

/// Returns when the pod must be evicted. If several tolerations match, the shortest one applies.
fn eviction_time(
    pod: &Pod,
    taints: &[&Taint],
    since: impl Fn(&Taint) -> Timestamp,
    now: Timestamp,
) -> EvictionTime {
    let tolerations: Vec<&Toleration> = pod
        .spec
        .iter()
        .flat_map(|spec| spec.tolerations.iter().flatten())
        .collect();

    // Count `tolerationSeconds` from the later of two times: when the taint was added, and when the pod was scheduled.
    // A pod that was scheduled onto an already tainted node then gets its full toleration time.
    let scheduled =
        condition(pod, "PodScheduled").and_then(|condition| condition.last_transition_time);
    let created = pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
    let scheduled_at = scheduled
        .or(created)
        .filter(|at| !is_from_wrong_clock(*at, now));
    let scheduled_at = scheduled_at.unwrap_or(Timestamp::MIN);
    let mut earliest: Option<Timestamp> = None;
    for taint in taints {
        let mut matching = tolerations
            .iter()
            .filter(|toleration| tolerates(toleration, taint))
            .peekable();
        let evict_at = if matching.peek().is_none() {
            Some(Timestamp::MIN)
        } else {
            matching
                .filter_map(|toleration| toleration.toleration_seconds)
                .min()
                .map(|seconds| {
                    let tolerated = SignedDuration::from_secs(seconds.max(0));
                    since(taint)
                        .max(scheduled_at)
                        .checked_add(tolerated)
                        .unwrap_or(Timestamp::MAX)
                })
        };
        earliest = match (earliest, evict_at) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (one, other) => one.or(other),
        };
    }
    earliest.map_or(EvictionTime::Never, EvictionTime::At)
}

/// Sets the pod's `DisruptionTarget` condition and then deletes the pod.
fn evict(view: &View, pod: &Arc<Pod>, node: &str, plan: &mut Plan) {
    let key = ObjectKey::of(&pod.metadata);
    let reason = format!("the pod no longer tolerates the taints of node {node}");
    let mut updated = pod.to_api();
    let status = updated.status.get_or_insert_default();
    let message = "Taint manager: deleting due to NoExecute taint";
    let condition_added = disruption_condition::mark(
        status,
        pod.metadata.generation,
        "DeletionByTaintManager",
        message,
        view.now(),
    );
    if condition_added {
        let action = Action::UpdateStatus {
            kind: kinds::POD.clone(),
            object: object_value(&updated),
        };
        plan.push(Intent::new(NAME, reason.clone(), action));
    }

    let event = EventRecord::normal(
        kinds::POD,
        &pod.metadata,
        "TaintManagerEviction",
        format!("Marking for deletion Pod {key}"),
    );
    let action = Action::Delete {
        kind: kinds::POD.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        resource_version: None,
        grace_seconds: None,
        propagation: Propagation::Background,
    };
    let intent = Intent::new(NAME, reason, action).with_event(event);
    plan.push(intent.in_wave(u32::from(condition_added)));
}
