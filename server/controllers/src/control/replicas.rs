//! Replica management shared by the ReplicaSet and ReplicationController controllers: adopts, creates, deletes and
//! counts pods to maintain the desired number.

mod ranking;

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use trireme_model::kinds::Kind;
use trireme_reconcile::{Intent, ObjectKey, Plan};

use super::is_namespace_terminating;
use super::pod_control::{NameGenerator, Parent, slow_start_wave};
use crate::encoding::nonzero;
use crate::pod::{Pod, availability, is_active, is_finished, is_ready, is_terminating};
use crate::view::{Object, TemplateRef, View, controller_of};

pub(super) use ranking::pods_to_delete;

/// Maximum number of pods that one reconciliation creates or deletes, as in Kubernetes. The next reconciliation
/// continues once the controllers' cache shows these writes.
pub(super) const BURST_REPLICAS: usize = 500;

/// A ReplicaSet or ReplicationController, reduced to the fields that determine its pods.
pub(super) struct ReplicatedWorkload<'a> {
    pub parent: Parent<'a>,
    pub replicas: i32,
    pub selector: &'a LabelSelector,
    pub template: Option<TemplateRef<'a>>,
    pub min_ready_seconds: i32,
}

/// A workload's pod counts, and any error that prevents the controller from creating more pods.
pub(super) struct Counts<'a> {
    pub active: i32,
    pub labelled: Option<i32>,
    pub ready: Option<i32>,
    pub available: Option<i32>,
    pub terminating: i32,
    /// The last pod creation error. Set only while the workload has fewer pods than desired.
    pub create_error: Option<&'a str>,
}

/// Returns the workloads of one kind to reconcile after a pod change: the pod's controller or, for an orphan, all
/// workloads that `matching` returns.
pub(super) fn workloads_for_pod(
    kind: &Kind,
    before: Option<&Object>,
    after: Option<&Object>,
    matching: impl Fn(&Object) -> Vec<ObjectKey>,
) -> Vec<ObjectKey> {
    let mut keys = Vec::new();
    for object in [before, after].into_iter().flatten() {
        let metadata = object.metadata();
        match controller_of(metadata) {
            Some(owner) if kind.is_named_by(&owner.api_version, &owner.kind) => {
                let namespace = metadata.namespace.clone().unwrap_or_default();
                keys.push(ObjectKey::new(namespace, owner.name.clone()));
            }
            Some(_) => {}
            None => keys.extend(matching(object)),
        }
    }
    keys.sort();
    keys.dedup();
    keys
}

/// Plans the pod creations and deletions that bring `workload` to its desired replica count. The `status` callback
/// receives the workload's pod counts, and returns a status update if one is needed.
pub(super) fn manage_replicas<'v>(
    view: &'v View,
    workload: &ReplicatedWorkload<'_>,
    seed: u64,
    status: impl FnOnce(Counts<'v>) -> Option<Intent>,
) -> Plan {
    let mut plan = Plan::default();
    let parent = &workload.parent;
    let pods = parent.claim_pods(view, workload.selector, |pod| !is_finished(pod), &mut plan);
    let active: Vec<&Arc<Pod>> = pods.iter().copied().filter(|pod| is_active(pod)).collect();
    let counts = count(view, workload, &pods, &active, &mut plan);
    plan.intents.extend(status(counts));
    if parent.is_terminating() {
        return plan;
    }
    let first_wave = if plan.is_empty() { 0 } else { 1 };
    let desired = usize::try_from(workload.replicas).unwrap_or(0);
    if active.len() < desired && !is_namespace_terminating(view, parent.namespace()) {
        let missing = (desired - active.len()).min(BURST_REPLICAS);
        create_pods(view, workload, missing, seed, first_wave, &mut plan);
    } else if active.len() > desired {
        let surplus = (active.len() - desired).min(BURST_REPLICAS);
        delete_pods(view, workload, active, surplus, first_wave, &mut plan);
    }
    plan
}

fn count<'v>(
    view: &'v View,
    workload: &ReplicatedWorkload<'_>,
    pods: &[&Arc<Pod>],
    active: &[&Arc<Pod>],
    plan: &mut Plan,
) -> Counts<'v> {
    let template_labels = workload.template.and_then(TemplateRef::labels);
    let mut labelled = 0;
    let mut ready = 0;
    let mut available = 0;
    for pod in active {
        let pod_labels = pod.labels();
        let has =
            |(name, value)| pod_labels.and_then(|pod_labels| pod_labels.get(name)) == Some(value);
        labelled += i32::from(template_labels.as_deref().into_iter().flatten().all(has));
        ready += i32::from(is_ready(pod));
        match availability(pod, workload.min_ready_seconds, view.now()) {
            Ok(()) => available += 1,
            Err(Some(wait)) => plan.requeue(wait),
            Err(None) => {}
        }
    }

    let number = |n: usize| i32::try_from(n).unwrap_or(i32::MAX);
    let terminating = pods
        .iter()
        .filter(|pod| is_terminating(pod) && !is_finished(pod))
        .count();
    let missing = number(active.len()) < workload.replicas;
    Counts {
        active: number(active.len()),
        labelled: nonzero(labelled),
        ready: nonzero(ready),
        available: nonzero(available),
        terminating: number(terminating),
        create_error: view
            .failure(
                workload.parent.controller,
                &ObjectKey::of(workload.parent.metadata),
            )
            .filter(|_| missing),
    }
}

fn create_pods(
    view: &View,
    workload: &ReplicatedWorkload<'_>,
    count: usize,
    seed: u64,
    first_wave: u32,
    plan: &mut Plan,
) {
    let parent = &workload.parent;
    let mut names = NameGenerator::new(view, parent, seed);
    let reason = format!(
        "{} {} needs {count} more pods",
        parent.kind.kind(),
        parent.name()
    );
    let mut pod = parent.pod(workload.template.map(TemplateRef::decode).as_deref());
    for index in 0..count {
        names.assign(&mut pod, parent.name());
        plan.push(
            parent
                .create(reason.clone(), &pod)
                .in_wave(first_wave + slow_start_wave(index)),
        );
    }
}

fn delete_pods(
    view: &View,
    workload: &ReplicatedWorkload<'_>,
    active: Vec<&Arc<Pod>>,
    count: usize,
    wave: u32,
    plan: &mut Plan,
) {
    let parent = &workload.parent;
    let reason = format!(
        "{} {} has {count} excess pods",
        parent.kind.kind(),
        parent.name()
    );
    for pod in pods_to_delete(view, parent.metadata, active, count) {
        plan.push(parent.delete(reason.clone(), pod).in_wave(wave));
    }
}
