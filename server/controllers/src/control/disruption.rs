//! Disruption controller: computes how many disruptions each PodDisruptionBudget (PDB) allows.
//!
//! On an eviction, the Eviction API itself decrements `disruptionsAllowed` and adds the pod to `disruptedPods`. That
//! entry keeps this controller from counting the pod as healthy before the controller's cache shows the eviction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::policy::v1::{
    PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan};

use super::Controller;
use crate::encoding::{object_value, truncate_to_seconds};
use crate::labels::{Labels, selects};
use crate::planted::{self, Bug};
use crate::pod::{Pod, is_ready, is_terminating};
use crate::view::{Object, View, controller_of};

const NAME: &str = "disruption-controller";
/// An evicted pod that is still not terminating after this time counts as healthy again, as in Kubernetes.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);
const CONDITION: &str = "DisruptionAllowed";

pub(crate) struct DisruptionController;

impl Controller for DisruptionController {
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
        if kind == kinds::POD_DISRUPTION_BUDGET {
            return after.map(Object::key).into_iter().collect();
        }
        let Some(metadata) = after.or(before).map(Object::metadata) else {
            return Vec::new();
        };
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        let budgets = view.objects.pod_disruption_budgets.in_namespace(namespace);
        if kind == kinds::POD {
            let states = [before, after];
            let selects_pod = |budget: &PodDisruptionBudget| {
                let mut states = states.iter().flatten();
                states.any(|pod| covers(budget, pod.labels()))
            };
            return budgets
                .filter(|(_, budget)| selects_pod(budget))
                .map(|(key, _)| key.clone())
                .collect();
        }

        // A workload, such as a Deployment, changed. A PodDisruptionBudget's percentages are relative to the workload's
        // replica count, so enqueue the budgets only if that count changed.
        if before.and_then(scale) == after.and_then(scale) {
            return Vec::new();
        }
        budgets.map(|(key, _)| key.clone()).collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(budget) = view.objects.pod_disruption_budgets.get(key) else {
            return plan;
        };
        let old = budget.status.clone().unwrap_or_default();
        let spec = budget.spec.clone().unwrap_or_default();
        let pods = selected_pods(view, budget, &key.namespace);
        let mut event = None;
        let status = match expected_counts(view, &spec, &pods) {
            Ok(counts) => {
                if pods.is_empty() {
                    let text = "No matching pods found";
                    event = Some(EventRecord::normal(
                        kinds::POD_DISRUPTION_BUDGET,
                        &budget.metadata,
                        "NoPods",
                        text,
                    ));
                } else if counts.unmanaged {
                    event = Some(unmanaged(budget));
                }
                let disrupted = disrupted(view, key, &old, &pods, &mut plan);
                compute_status(view, budget, &old, &pods, &counts, disrupted)
            }
            // Fail safe: allow no disruptions if the expected pod count is unknown.
            Err(error) => {
                event = Some(EventRecord::warning(
                    kinds::POD_DISRUPTION_BUDGET,
                    &budget.metadata,
                    "CalculateExpectedPodCountFailed",
                    format!("Failed to calculate the number of expected pods: {error}"),
                ));
                let conditions =
                    conditions(view, &old, false, "SyncFailed", &error.to_string(), None);
                PodDisruptionBudgetStatus {
                    disruptions_allowed: Some(0),
                    conditions: Some(conditions),
                    ..old.clone()
                }
            }
        };
        if budget.status.as_ref() == Some(&status) {
            return plan;
        }

        let mut updated = PodDisruptionBudget::clone(budget);
        updated.status = Some(status);
        let intent = Intent::new(
            NAME,
            "the status of the PDB's pods changed",
            Action::UpdateStatus {
                kind: kinds::POD_DISRUPTION_BUDGET.clone(),
                object: object_value(&updated),
            },
        );
        plan.push(Intent { event, ..intent });
        plan
    }
}

/// Returns true if the PDB selects a pod with these labels. A missing selector matches no pods, and an empty selector
/// matches all.
pub(crate) fn covers(budget: &PodDisruptionBudget, labels: Option<&Labels>) -> bool {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|selector| selects(selector, labels))
}

fn selected_pods(view: &View, budget: &PodDisruptionBudget, namespace: &str) -> Vec<Arc<Pod>> {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let none = Labels::new();
    let labels = selector.and_then(|selector| selector.match_labels.as_ref());
    let pods = view.pods_labelled(namespace, labels.unwrap_or(&none));
    let covered = pods.into_iter().filter(|pod| covers(budget, pod.labels()));
    covered.cloned().collect()
}

/// The pod counts of a PodDisruptionBudget. `expected` is the number of pods that should exist, and `healthy` is the
/// number that must stay healthy.
struct ExpectedCounts {
    expected: i32,
    healthy: i32,
    /// True if some selected pods have no controller, and therefore no replica count to base the expected count on.
    unmanaged: bool,
}

fn expected_counts(
    view: &View,
    spec: &PodDisruptionBudgetSpec,
    pods: &[Arc<Pod>],
) -> Result<ExpectedCounts, UnknownScale> {
    let for_selected_pods = |healthy: i32| ExpectedCounts {
        expected: i32::try_from(pods.len()).unwrap_or(i32::MAX),
        healthy,
        unmanaged: false,
    };
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(max_unavailable), _) => {
            let (expected, unmanaged) = expected_pods(view, pods)?;
            let healthy = expected
                .saturating_sub(resolve_rounding_up(max_unavailable, expected))
                .max(0);
            Ok(ExpectedCounts {
                expected,
                healthy,
                unmanaged,
            })
        }
        (None, Some(IntOrString::Int(min_available))) => Ok(for_selected_pods(*min_available)),
        (None, Some(min_available)) => {
            let (expected, unmanaged) = expected_pods(view, pods)?;
            Ok(ExpectedCounts {
                expected,
                healthy: resolve_rounding_up(min_available, expected),
                unmanaged,
            })
        }
        (None, None) => Ok(ExpectedCounts {
            expected: 0,
            ..for_selected_pods(0)
        }),
    }
}

/// Resolves an integer or a percentage of `total` to a pod count, rounding up.
fn resolve_rounding_up(amount: &IntOrString, total: i32) -> i32 {
    let percent = match amount {
        IntOrString::Int(number) => return *number,
        IntOrString::String(text) => text.trim_end_matches('%').parse().unwrap_or(0_i64),
    };
    let pods = percent.saturating_mul(i64::from(total)).saturating_add(99) / 100;
    i32::try_from(pods).unwrap_or(i32::MAX)
}

/// Returns the total replica count of the pods' controllers, and whether any pod has no controller.
fn expected_pods(view: &View, pods: &[Arc<Pod>]) -> Result<(i32, bool), UnknownScale> {
    let mut sizes: BTreeMap<String, i32> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let mut unmanaged = false;
    for pod in pods {
        let Some(owner) = controller_of(&pod.metadata) else {
            unmanaged = true;
            continue;
        };
        if !seen.insert(&owner.uid) {
            continue;
        }
        let (uid, size) = controller_scale(view, &pod.metadata, owner)?;
        sizes.insert(uid, size);
    }
    let total = sizes
        .values()
        .fold(0, |sum: i32, size| sum.saturating_add(*size));
    Ok((total, unmanaged))
}

/// Returns the UID and replica count of a pod's controller. For a ReplicaSet that belongs to a Deployment, returns
/// those of the Deployment, because during a rollout the Deployment's replicas are split across several ReplicaSets.
fn controller_scale(
    view: &View,
    pod: &ObjectMeta,
    owner: &OwnerReference,
) -> Result<(String, i32), UnknownScale> {
    let mut found = view.by_uid(&owner.uid);
    if let Some(Object::ReplicaSet(set)) = &found
        && let Some(parent) = controller_of(&set.metadata)
        && kinds::DEPLOYMENT.is_named_by(&parent.api_version, &parent.kind)
        && let Some(deployment) = view.by_uid(&parent.uid)
    {
        found = Some(deployment);
    }
    match found
        .as_ref()
        .and_then(|found| Some((found, scale(found)?)))
    {
        Some((found, size)) => Ok((found.metadata().uid.clone().unwrap_or_default(), size)),
        None => Err(unknown_scale_error(view, pod, owner)),
    }
}

/// The reason why the replica count of a pod's controller is unknown, worded as in Kubernetes.
#[derive(Debug, thiserror::Error)]
enum UnknownScale {
    #[error("no matches for kind {kind:?} in version {api_version:?}")]
    UnknownKind { kind: String, api_version: String },
    #[error("{resource} does not implement the scale subresource")]
    NotScalable { resource: String },
    #[error("found no controllers for pod {pod:?}")]
    ControllerNotFound { pod: String },
}

/// Returns the error for a controller whose replica count is unknown.
fn unknown_scale_error(view: &View, pod: &ObjectMeta, owner: &OwnerReference) -> UnknownScale {
    match view.kinds().find_kind(&owner.api_version, &owner.kind) {
        None => UnknownScale::UnknownKind {
            kind: owner.kind.clone(),
            api_version: owner.api_version.clone(),
        },
        Some(kind) if kind.subresource("scale").is_none() => UnknownScale::NotScalable {
            resource: kind.group_resource(),
        },
        Some(_) => UnknownScale::ControllerNotFound {
            pod: pod.name.clone().unwrap_or_default(),
        },
    }
}

/// Returns a workload's desired replica count, if it has one.
fn scale(object: &Object) -> Option<i32> {
    let replicas = match object {
        Object::Deployment(deployment) => deployment.spec.as_ref()?.replicas,
        Object::ReplicaSet(set) => set.spec.as_ref()?.replicas,
        Object::ReplicationController(controller) => controller.spec.as_ref()?.replicas,
        Object::StatefulSet(set) => set.spec.as_ref()?.replicas,
        Object::Other(other) => Some(other.scale.as_ref()?.replicas),
        _ => return None,
    };
    Some(replicas.unwrap_or(1))
}

/// Returns the entries of a PodDisruptionBudget's `status.disruptedPods` to keep. These are recently evicted pods that
/// the controllers' cache does not yet show as terminating.
fn disrupted(
    view: &View,
    key: &ObjectKey,
    old: &PodDisruptionBudgetStatus,
    pods: &[Arc<Pod>],
    plan: &mut Plan,
) -> BTreeMap<String, Time> {
    let mut pending = BTreeMap::new();
    let existing = old.disrupted_pods.as_ref();
    let Some(existing) = existing.filter(|_| !planted::is_on(Bug::EvictionForgotten)) else {
        return pending;
    };
    for pod in pods.iter().filter(|pod| !is_terminating(pod)) {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let Some(at) = existing.get(&name) else {
            continue;
        };
        let remaining = (at.0 + DELETION_TIMEOUT).duration_since(view.now());
        if remaining.is_positive() {
            plan.requeue(remaining);
            pending.insert(name, at.clone());
        } else {
            let text = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            let event = EventRecord::warning(kinds::POD, &pod.metadata, "NotDeleted", text);
            let reason = "an evicted pod was not deleted in time";
            plan.push(Intent::new(NAME, reason, Action::Record).with_event(event));
        }
    }
    pending
}

fn compute_status(
    view: &View,
    budget: &PodDisruptionBudget,
    old: &PodDisruptionBudgetStatus,
    pods: &[Arc<Pod>],
    counts: &ExpectedCounts,
    disrupted: BTreeMap<String, Time>,
) -> PodDisruptionBudgetStatus {
    let is_disrupted = |pod: &Pod| {
        let name = pod.metadata.name.as_ref();
        is_terminating(pod) || name.is_some_and(|name| disrupted.contains_key(name))
    };
    let healthy = pods
        .iter()
        .filter(|pod| is_ready(pod) && !is_disrupted(pod));
    let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);

    // If no pods are expected, allow no disruptions. The first pods may be created before the next reconciliation
    // counts them, and they must not be evictable in the meantime.
    let allowed = match counts.expected {
        0 => 0,
        _ => healthy.saturating_sub(counts.healthy).max(0),
    };
    let reason = match allowed {
        0 => "InsufficientPods",
        _ => "SufficientPods",
    };
    let generation = budget.metadata.generation;
    PodDisruptionBudgetStatus {
        conditions: Some(conditions(view, old, allowed > 0, reason, "", generation)),
        current_healthy: Some(healthy),
        desired_healthy: Some(counts.healthy),
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        disruptions_allowed: Some(allowed),
        expected_pods: Some(counts.expected),
        observed_generation: generation,
    }
}

/// Returns the PDB's conditions with `DisruptionAllowed` updated.
fn conditions(
    view: &View,
    old: &PodDisruptionBudgetStatus,
    allowed: bool,
    reason: &str,
    message: &str,
    generation: Option<i64>,
) -> Vec<Condition> {
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let status = if allowed { "True" } else { "False" };
    let existing = conditions
        .iter_mut()
        .find(|condition| condition.type_ == CONDITION);
    let since = match &existing {
        Some(existing) if existing.status == status => existing.last_transition_time.clone(),
        _ => Time(truncate_to_seconds(view.now())),
    };
    let condition = Condition {
        last_transition_time: since,
        message: message.to_owned(),
        observed_generation: generation.or(old.observed_generation),
        reason: reason.to_owned(),
        status: status.to_owned(),
        type_: CONDITION.to_owned(),
    };
    match existing {
        Some(existing) => *existing = condition,
        None => conditions.push(condition),
    }
    conditions
}

fn unmanaged(budget: &PodDisruptionBudget) -> EventRecord {
    EventRecord::warning(
        kinds::POD_DISRUPTION_BUDGET,
        &budget.metadata,
        "UnmanagedPods",
        "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a result, the status of the PDB \
         cannot be calculated correctly, which may result in undefined behavior. To account for these pods please set \
         \".spec.minAvailable\" field of the PDB to an integer value.",
    )
}
