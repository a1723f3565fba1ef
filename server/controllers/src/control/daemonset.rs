//! DaemonSet controller: runs one pod on every eligible node, and replaces the pods node by node when the template
//! changes.

mod placement;
mod update;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, DaemonSetStatus};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::history::{Collision, HASH_LABEL, history};
use super::ownership::matching_workloads;
use super::pod_control::{NameGenerator, Parent, slow_start_wave};
use super::replicas::{BURST_REPLICAS, workloads_for_pod};
use super::{Controller, is_namespace_terminating};
use crate::encoding::{nonzero, object_value};
use crate::pod::{Pod, availability, is_finished, is_ready, is_terminating, phase_of};
use crate::view::{Object, View};

use placement::NodePlacement;

const NAME: &str = "daemonset-controller";

pub(crate) struct DaemonSetController;

impl Controller for DaemonSetController {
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
        if kind == kinds::DAEMON_SET {
            return after.map(Object::key).into_iter().collect();
        }
        if kind == kinds::NODE {
            // Ignore node heartbeats, because pod placement depends only on the node's labels, taints and
            // `unschedulable` field.
            let relevant = |object: &Object| {
                let node = object.node()?;
                let spec = node.spec.as_ref();
                Some((
                    node.metadata.labels.clone(),
                    spec.map(|spec| (spec.taints.clone(), spec.unschedulable)),
                ))
            };
            if before.and_then(relevant) == after.and_then(relevant) {
                return Vec::new();
            }
            return view.objects.daemon_sets.keys().cloned().collect();
        }

        if kind != kinds::POD {
            return Vec::new();
        }
        workloads_for_pod(kinds::DAEMON_SET, before, after, |pod| {
            matching_workloads(&view.objects.daemon_sets, pod, |set| {
                Some(Cow::Borrowed(&set.spec.as_ref()?.selector))
            })
        })
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(set) = view.daemon_set(key) else {
            return plan;
        };
        let Some(spec) = set.spec.as_ref() else {
            return plan;
        };
        let parent = Parent {
            controller: NAME,
            kind: kinds::DAEMON_SET,
            metadata: &set.metadata,
        };
        // The garbage collector removes revisions and pods in any order, so no status computed from them is reliable.
        if parent.is_terminating() {
            return plan;
        }

        let collisions = set
            .status
            .as_ref()
            .and_then(|status| status.collision_count);
        let collisions = collisions.unwrap_or(0);
        let revisions = match history(
            view,
            &parent,
            &spec.selector,
            &spec.template,
            collisions,
            &mut plan,
        ) {
            Ok(revisions) => revisions,
            Err(Collision) => {
                let mut status = set.status.clone().unwrap_or_default();
                status.collision_count = Some(collisions + 1);
                plan.push(update_status(set, status));
                return plan;
            }
        };

        let pods = parent.claim_pods(view, &spec.selector, |pod| !is_finished(pod), &mut plan);
        let hash = &revisions.current.hash;
        let placements = node_placements(view, spec, &pods, hash);
        let status = status(view, set, &placements, collisions, &mut plan);
        if set.status.as_ref() != Some(&status) {
            plan.push(update_status(set, status));
        }

        let is_live = |hash: &str| pods.iter().any(|pod| hash_of(pod) == Some(hash));
        // Unlike those of a StatefulSet, the old revisions that pods still use count against the limit.
        let live_count = revisions
            .old
            .iter()
            .filter(|old| is_live(&old.hash))
            .count();
        let live_count = i32::try_from(live_count).unwrap_or(i32::MAX);
        let unused_limit = spec
            .revision_history_limit
            .map(|limit| limit.saturating_sub(live_count).max(0));
        revisions.truncate_history(&parent, unused_limit, |old| is_live(&old.hash), &mut plan);

        let wave = u32::from(!plan.is_empty());
        let steps = update::steps(view, spec, &placements, &mut plan);
        let deletions = steps.deleted.iter().take(BURST_REPLICAS);
        for (pod, reason) in deletions {
            plan.push(parent.delete((*reason).to_owned(), pod).in_wave(wave));
        }
        if is_namespace_terminating(view, parent.namespace()) {
            return plan;
        }

        let mut names = NameGenerator::new(view, &parent, seed);
        for (number, node) in steps.created.iter().take(BURST_REPLICAS).enumerate() {
            let mut pod = parent.pod(Some(&spec.template));
            let labels = pod.labels_mut();
            labels.insert(HASH_LABEL.to_owned(), hash.clone());
            placement::pin_to_node(&mut pod, node);
            names.assign(&mut pod, parent.name());
            let reason = format!("node {node} has no daemon pod");
            let wave = wave + slow_start_wave(number);
            plan.push(parent.create(reason, &pod).in_wave(wave));
        }
        plan
    }
}

fn hash_of(pod: &Pod) -> Option<&str> {
    pod.label(HASH_LABEL)
}

/// Returns, for every node, the DaemonSet's pods on that node and whether the node should run one. Pods on deleted
/// nodes are left to the pod garbage collector.
fn node_placements<'v>(
    view: &'v View,
    spec: &DaemonSetSpec,
    pods: &[&'v Arc<Pod>],
    hash: &str,
) -> Vec<NodePlacement<'v>> {
    let mut by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
    for &pod in pods {
        if is_finished(pod) && is_terminating(pod) {
            continue;
        }
        if let Some(node) = placement::target_node_name(pod) {
            by_node.entry(node).or_default().push(pod);
        }
    }

    let pod_spec = placement::daemon_pod_spec(&spec.template);
    view.nodes()
        .map(|node| {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let mut pods = by_node.remove(name).unwrap_or_default();
            // Sort running pods first, then oldest first.
            pods.sort_by_key(|pod| {
                let created = pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
                let name = pod.metadata.name.clone();
                (phase_of(pod) != "Running", created, name)
            });
            let (should_run, should_continue_running) =
                placement::should_run_on_node(&pod_spec, node);
            let is_new = |pod: &&Arc<Pod>| hash_of(pod) == Some(hash);
            NodePlacement {
                node: name,
                should_run,
                should_continue_running,
                updated: pods.iter().copied().filter(is_new).collect(),
                outdated: pods.iter().copied().filter(|pod| !is_new(pod)).collect(),
                pods,
            }
        })
        .collect()
}

fn status(
    view: &View,
    set: &DaemonSet,
    placements: &[NodePlacement<'_>],
    collisions: i32,
    plan: &mut Plan,
) -> DaemonSetStatus {
    let old = set.status.clone().unwrap_or_default();
    let spec = set.spec.as_ref();
    let min_ready_seconds = spec.and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let mut new = DaemonSetStatus {
        conditions: old.conditions,
        collision_count: nonzero(collisions),
        observed_generation: set.metadata.generation,
        ..DaemonSetStatus::default()
    };
    let mut updated = 0;
    let mut available = 0;
    for placement in placements {
        let first = placement.pods.first();
        if !placement.should_run {
            new.number_misscheduled += i32::from(first.is_some());
            continue;
        }
        new.desired_number_scheduled += 1;
        let Some(pod) = first else { continue };
        new.current_number_scheduled += 1;
        new.number_ready += i32::from(is_ready(pod));
        updated += i32::from(placement.outdated.is_empty());
        match availability(pod, min_ready_seconds, view.now()) {
            Ok(()) => available += 1,
            Err(Some(wait)) => plan.requeue(wait),
            Err(None) => {}
        }
    }

    new.updated_number_scheduled = nonzero(updated);
    new.number_available = nonzero(available);
    new.number_unavailable = nonzero(new.desired_number_scheduled - available);
    new
}

fn update_status(set: &DaemonSet, status: DaemonSetStatus) -> Intent {
    let mut updated = DaemonSet::clone(set);
    updated.status = Some(status);
    Intent::new(
        NAME,
        "the status of the DaemonSet's pods changed",
        Action::UpdateStatus {
            kind: kinds::DAEMON_SET.clone(),
            object: object_value(&updated),
        },
    )
}
