//! Node lifecycle controller. When a node stops sending heartbeats, the controller sets the node's conditions to
//! `Unknown`, taints the node and marks its pods not ready. It also taints nodes that report an unhealthy condition,
//! and removes the taints when the nodes recover.
//!
//! A heartbeat's age is measured from the time at which the controllers' cache received it (see [`crate::view`]). The
//! clocks of two machines are never compared. If no node sends heartbeats, the control plane is probably cut off from
//! the nodes, so no node gets a `NoExecute` taint.

mod disruption;

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Subresource};

use super::Controller;
use crate::encoding::{object_value, truncate_to_seconds};
use crate::node::{
    NO_EXECUTE, NOT_READY, UNREACHABLE, condition, no_execute_taint, ready_status, zone_of,
};
use crate::pod::{is_finished, is_ready};
use crate::view::{NODE_LEASE_NAMESPACE, Object, View};

use disruption::Disruption;

const NAME: &str = "node-lifecycle-controller";

/// Delay before a node is evaluated again while the eviction of its pods is postponed.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(1);

const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const NO_SCHEDULE: &str = "NoSchedule";

/// Node conditions that block scheduling when true, each with its `NoSchedule` taint.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    (
        "NetworkUnavailable",
        "node.kubernetes.io/network-unavailable",
    ),
];

/// The conditions that the node agent reports. All are set to `Unknown` when its heartbeats stop.
const HEARTBEAT_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

pub(crate) struct NodeLifecycleController;

impl Controller for NodeLifecycleController {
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
        let Some(after) = after else {
            return Vec::new();
        };
        let name = after.key().name.clone();
        if kind == kinds::NODE {
            return vec![ObjectKey::cluster(name)];
        }
        // Ignore the lease renewals of a healthy node. A reconciliation of such a node is already scheduled for the
        // time at which its grace period would expire.
        let lease = kind == kinds::LEASE && after.key().namespace == NODE_LEASE_NAMESPACE;
        let unhealthy = || {
            view.node(&name)
                .is_some_and(|node| ready_status(node) != Some("True"))
        };
        if lease && unhealthy() {
            vec![ObjectKey::cluster(name)]
        } else {
            Vec::new()
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(node) = view.node(&key.name) else {
            return plan;
        };
        let age = view.heartbeat_age(&key.name);
        let grace_period = view.heartbeats.grace_period(&key.name);
        let unreachable = age >= grace_period;
        if !unreachable {
            plan.requeue(grace_period - age);
        }

        // `Disruption::of` may scan all nodes, so call it only if this node is unhealthy.
        let unhealthy = unreachable || ready_status(node) != Some("True");
        let disruption = if unhealthy {
            Disruption::of(view, &key.name, &zone_of(node))
        } else {
            Disruption::NONE
        };
        if unreachable {
            if !disruption.full_disruption {
                mark_pods_not_ready(view, &key.name, &mut plan);
            }
            if mark_unknown(view, node, &mut plan) {
                // The plan now updates the Node's status. Updating its taints would write the same object again, so
                // postpone that until the controllers' cache shows the status update.
                return plan;
            }
        }

        let desired = desired_taints(node, unreachable, &disruption);
        if unreachable && !disruption.may_evict() {
            plan.requeue(RECHECK_INTERVAL);
        }
        if disruption.eviction_delay.is_positive() && no_execute_taint(node).is_none() {
            plan.requeue(disruption.eviction_delay);
        }
        patch_taints(view, node, desired, &mut plan);
        plan
    }
}

/// Sets all heartbeat conditions of an unreachable node to `Unknown`. Returns true if a write was added to the plan.
fn mark_unknown(view: &View, node: &Arc<Node>, plan: &mut Plan) -> bool {
    // If the conditions are already `Unknown`, return before cloning the Node. While no node sends heartbeats, this
    // function runs every second for each of thousands of nodes.
    let is_marked = |type_: &&str| condition(node, type_) == Some("Unknown");
    if HEARTBEAT_CONDITIONS.iter().all(is_marked) {
        return false;
    }

    let now = Time(truncate_to_seconds(view.now()));
    let mut updated = Node::clone(node);
    let name = node.metadata.name.clone().unwrap_or_default();
    let was_ready = ready_status(node) == Some("True");
    let conditions = updated
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    for type_ in HEARTBEAT_CONDITIONS {
        match conditions
            .iter_mut()
            .find(|condition| condition.type_ == type_)
        {
            Some(known) if known.status == "Unknown" => continue,
            Some(known) => {
                known.status = "Unknown".to_owned();
                known.reason = Some("NodeStatusUnknown".to_owned());
                known.message = Some("Kubelet stopped posting node status.".to_owned());
                known.last_transition_time = Some(now.clone());
            }
            None => conditions.push(NodeCondition {
                type_: type_.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(now.clone()),
            }),
        }
    }

    let mut intent = Intent::new(
        NAME,
        format!(
            "node {name} sent no heartbeat for {} s",
            view.heartbeats.grace_period(&name).as_secs()
        ),
        Action::UpdateStatus {
            kind: kinds::NODE.clone(),
            object: object_value(&updated),
        },
    );
    if was_ready {
        intent = intent.with_event(EventRecord::normal(
            kinds::NODE,
            &node.metadata,
            "NodeNotReady",
            format!("Node {name} status is now: NodeNotReady"),
        ));
    }
    plan.push(intent);
    true
}

/// Marks the pods of an unreachable node as not ready, which removes them from Service endpoints.
fn mark_pods_not_ready(view: &View, node: &str, plan: &mut Plan) {
    for pod in view
        .pods_on(node)
        .filter(|pod| is_ready(pod) && !is_finished(pod))
    {
        let mut updated = pod.to_api();
        let conditions = updated
            .status
            .iter_mut()
            .flat_map(|status| status.conditions.iter_mut().flatten());
        for condition in conditions.filter(|condition| condition.type_ == "Ready") {
            condition.status = "False".to_owned();
            condition.last_transition_time = Some(Time(truncate_to_seconds(view.now())));
        }
        plan.push(
            Intent::new(
                NAME,
                format!("node {node} is unreachable"),
                Action::UpdateStatus {
                    kind: kinds::POD.clone(),
                    object: object_value(&updated),
                },
            )
            .with_event(EventRecord::warning(
                kinds::POD,
                &pod.metadata,
                "NodeNotReady",
                "Node is not ready",
            )),
        );
    }
}

fn is_managed_taint(taint: &Taint) -> bool {
    match taint.effect.as_str() {
        NO_EXECUTE => taint.key == NOT_READY || taint.key == UNREACHABLE,
        NO_SCHEDULE => {
            [NOT_READY, UNREACHABLE, UNSCHEDULABLE].contains(&taint.key.as_str())
                || CONDITION_TAINTS.iter().any(|(_, key)| *key == taint.key)
        }
        _ => false,
    }
}

/// Returns the taints that this controller should set on a node, as (key, effect) pairs.
fn desired_taints(
    node: &Node,
    unreachable: bool,
    disruption: &Disruption,
) -> Vec<(&'static str, &'static str)> {
    let mut desired = Vec::new();
    let unhealthy = match (unreachable, ready_status(node)) {
        (false, Some("True")) => None,
        (false, Some("False") | None) => Some(NOT_READY),
        // Heartbeats have resumed, but the node has not reported its status yet, so it still counts as unreachable.
        (false, Some(_)) => Some(UNREACHABLE),
        (true, _) => Some(UNREACHABLE),
    };
    if let Some(key) = unhealthy {
        desired.push((key, NO_SCHEDULE));
        let has_taint = no_execute_taint(node).is_some();
        // A node that has never reported a `Ready` condition has no pods to evict.
        let known = ready_status(node).is_some();
        let evict = if has_taint {
            !disruption.full_disruption
        } else {
            disruption.may_evict() && disruption.eviction_delay.is_zero()
        };
        if known && evict {
            desired.push((key, NO_EXECUTE));
        }
    }

    for (condition_type, key) in CONDITION_TAINTS {
        if condition(node, condition_type) == Some("True") {
            desired.push((key, NO_SCHEDULE));
        }
    }

    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        desired.push((UNSCHEDULABLE, NO_SCHEDULE));
    }
    desired
}

fn patch_taints(
    view: &View,
    node: &Node,
    desired: Vec<(&'static str, &'static str)>,
    plan: &mut Plan,
) {
    // Reuse the `timeAdded` of the existing `NoExecute` taint when a node alternates between unreachable and not ready.
    // The node then counts only once against the eviction rate limit.
    let since = no_execute_taint(node).and_then(|taint| taint.time_added.clone());
    let since = since.unwrap_or(Time(truncate_to_seconds(view.now())));
    let old: Vec<Taint> = node
        .spec
        .as_ref()
        .and_then(|spec| spec.taints.clone())
        .unwrap_or_default();
    let is_desired = |taint: &Taint| {
        desired
            .iter()
            .any(|(key, effect)| taint.key == *key && taint.effect == *effect)
    };
    let mut taints: Vec<Taint> = old
        .iter()
        .filter(|taint| !is_managed_taint(taint) || is_desired(taint))
        .cloned()
        .collect();
    for (key, effect) in &desired {
        if !old
            .iter()
            .any(|taint| taint.key == *key && taint.effect == *effect)
        {
            taints.push(Taint {
                key: (*key).to_owned(),
                effect: (*effect).to_owned(),
                value: None,
                time_added: (*effect == NO_EXECUTE).then(|| since.clone()),
            });
        }
    }

    if taints == old {
        return;
    }
    let keys: Vec<String> = desired
        .iter()
        .map(|(key, effect)| format!("{key}:{effect}"))
        .collect();
    let reason = if keys.is_empty() {
        "the node is healthy again".to_owned()
    } else {
        format!(
            "the node's conditions require the taints {}",
            keys.join(", ")
        )
    };

    let taints = if taints.is_empty() {
        json!(null)
    } else {
        json!(taints)
    };
    plan.push(Intent::new(
        NAME,
        reason,
        Action::Patch {
            kind: kinds::NODE.clone(),
            namespace: String::new(),
            name: node.metadata.name.clone().unwrap_or_default(),
            subresource: Subresource::Main,
            // A merge patch replaces the whole taint list and would overwrite concurrent changes, so use the resource
            // version that was read as a precondition.
            patch: json!({
                "metadata": {
                    "uid": node.metadata.uid,
                    "resourceVersion": node.metadata.resource_version,
                },
                "spec": {"taints": taints},
            }),
        },
    ));
}
