//! Pod garbage collector (PodGC). It deletes pods on deleted nodes, and terminating pods that were never scheduled.
//! When the number of terminated pods exceeds a threshold, it also deletes the oldest ones. An unfinished pod is marked
//! `Failed` before it is deleted, because no node will update its phase and Jobs count pods by phase.
//!
//! There are three kinds of reconciliation key. `<namespace>/<pod>` selects one pod. A node name selects the pods of a
//! missing node. [`FINISHED_PODS_KEY`] enforces the threshold on terminated pods.

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Node;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Absent, Action, Intent, ObjectKey, Plan, Propagation};

use super::{Controller, disruption_condition};
use crate::encoding::object_value;
use crate::pod::{Pod, is_finished, is_held, is_terminating, node_of, phase_of};
use crate::view::{Object, View};

const NAME: &str = "pod-garbage-collector";

/// Number of terminated pods kept for inspection: the default of `--terminated-pod-gc-threshold` in Kubernetes.
const MAX_FINISHED_PODS: usize = 12_500;
/// Maximum number of pods that one reconciliation deletes. The next reconciliation continues once the controllers'
/// cache shows these deletions.
const MAX_DELETIONS: usize = 500;
/// How long pods are kept after their Node object disappears, as in Kubernetes. Within this time, a node that was
/// deleted by mistake can register again and keep its pods running.
const QUARANTINE: SignedDuration = SignedDuration::from_secs(40);
/// The reconciliation key that triggers the deletion of terminated pods beyond `MAX_FINISHED_PODS`. The slash ensures
/// that this key never equals a node name, which is also used as a key.
const FINISHED_PODS_KEY: &str = "finished/pods";
/// Taint that an operator sets after confirming that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

pub(crate) struct PodGcController;

impl Controller for PodGcController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::NODE {
            let changed = before.or(after).map(Object::key);
            let node_lost =
                after.is_none() || after.and_then(Object::node).is_some_and(is_out_of_service);
            return changed.filter(|_| node_lost).into_iter().collect();
        }
        let Some(Object::Pod(pod)) = after else {
            return Vec::new();
        };
        let mut keys = Vec::new();
        match node_of(pod) {
            Some(node) if view.node(node).is_none() => keys.push(ObjectKey::cluster(node)),
            Some(node) if is_terminating(pod) && view.node(node).is_some_and(is_out_of_service) => {
                keys.push(ObjectKey::cluster(node));
            }
            None if is_terminating(pod) => keys.push(ObjectKey::of(&pod.metadata)),
            _ => {}
        }
        if is_finished(pod) && view.index.finished_pods.len() > MAX_FINISHED_PODS {
            keys.push(ObjectKey::cluster(FINISHED_PODS_KEY));
        }
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        if !key.namespace.is_empty() {
            if let Some(pod) = view
                .pod(key)
                .filter(|pod| is_terminating(pod) && node_of(pod).is_none())
            {
                remove(
                    view,
                    pod,
                    "the pod was deleted before it was scheduled",
                    None,
                    &mut plan,
                );
            }
        } else if key.name == FINISHED_PODS_KEY {
            let surplus = view
                .index
                .finished_pods
                .len()
                .saturating_sub(MAX_FINISHED_PODS);
            let oldest = view
                .index
                .finished_pods
                .iter()
                .take(surplus.min(MAX_DELETIONS));
            for (_, key) in oldest {
                if let Some(pod) = view.pod(key).filter(|pod| !is_terminating(pod)) {
                    let reason = format!("there are more than {MAX_FINISHED_PODS} terminated pods");
                    remove(view, pod, &reason, None, &mut plan);
                }
            }
        } else {
            match view.node(&key.name) {
                None => {
                    let since = view.absent_since(&key.name).unwrap_or(view.now());
                    let wait = (since + QUARANTINE).duration_since(view.now());
                    if wait.is_positive() {
                        plan.requeue(wait);
                        return plan;
                    }
                    // An imported pod waits for its node to join.
                    let orphaned = view
                        .pods_on(&key.name)
                        .filter(|pod| !is_awaiting_start(pod));
                    for pod in orphaned.take(MAX_DELETIONS) {
                        let node_lost = Absent {
                            kind: kinds::NODE.clone(),
                            namespace: String::new(),
                            name: key.name.clone(),
                            uid: String::new(),
                        };
                        remove(
                            view,
                            pod,
                            "the pod's node no longer exists",
                            Some(node_lost),
                            &mut plan,
                        );
                    }
                }
                Some(node) if is_out_of_service(node) => {
                    let terminating = view.pods_on(&key.name).filter(|pod| is_terminating(pod));
                    for pod in terminating.take(MAX_DELETIONS) {
                        remove(
                            view,
                            pod,
                            "the pod's node is out of service",
                            None,
                            &mut plan,
                        );
                    }
                }
                Some(_) => {}
            }
        }
        plan
    }
}

fn is_awaiting_start(pod: &Pod) -> bool {
    is_held(pod) && phase_of(pod) != "Running"
}

fn is_out_of_service(node: &Arc<Node>) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let tainted =
        taints.is_some_and(|taints| taints.iter().any(|taint| taint.key == OUT_OF_SERVICE));
    let ready = crate::node::ready_status(node);
    tainted && ready != Some("True")
}

/// Marks the pod `Failed` and then force-deletes it, skipping steps that are already done. If `node` is set, the
/// absence of that node is a precondition of the writes.
fn remove(view: &View, pod: &Arc<Pod>, reason: &str, node: Option<Absent>, plan: &mut Plan) {
    let fails = !is_finished(pod);
    if fails {
        let mut updated = pod.to_api();
        let status = updated.status.get_or_insert_default();
        status.phase = Some("Failed".to_owned());
        status.observed_generation = pod.metadata.generation;
        if node.is_some() {
            let message = "PodGC: node no longer exists";
            disruption_condition::mark(
                status,
                pod.metadata.generation,
                "DeletionByPodGC",
                message,
                view.now(),
            );
        }
        let action = Action::UpdateStatus {
            kind: kinds::POD.clone(),
            object: object_value(&updated),
        };
        let intent = Intent::new(NAME, reason, action);
        plan.push(intent.provided_absent(node.iter().cloned().collect()));
    }

    // The pod was already force-deleted, and its object still exists only because of a finalizer.
    if is_terminating(pod) && pod.metadata.deletion_grace_period_seconds == Some(0) {
        return;
    }
    let action = Action::Delete {
        kind: kinds::POD.clone(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        resource_version: None,
        // Force the deletion, because no node agent will confirm that the pod stopped.
        grace_seconds: Some(0),
        propagation: Propagation::Background,
    };
    let intent = Intent::new(NAME, reason, action).in_wave(u32::from(fails));
    plan.push(intent.provided_absent(node.into_iter().collect()));
}
