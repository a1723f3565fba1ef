//! The `DefaultPreemption` plugin: for an unschedulable pod, picks the node where evicting lower-priority pods costs
//! least, by kube-scheduler's criteria. Pods that block the incoming pod through anti-affinity can also be evicted, but
//! only if they run on the chosen node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::json;
use trireme_model::kinds;
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Propagation, Subresource};

use super::cluster::Cluster;
use super::cycle_state::CycleState;
use super::diagnosis::Preemption;
use super::node_state::NodeState;
use super::{SCHEDULER_NAME, filter, priority, scheduler_name_of};
use crate::control::{budget_covers, disruption_condition};
use crate::pod::{Pod, is_finished, is_terminating};

/// Maximum number of candidate nodes to compare. kube-scheduler examines the same number in a cluster of 1,000 nodes.
const MAX_CANDIDATES: usize = 100;

/// The UIDs of the pods that the current scheduling pass has already chosen to preempt.
pub(super) type PreemptedPods<'a> = BTreeSet<&'a str>;

/// A node on which preemption makes the pod fit.
pub(super) struct Candidate<'a> {
    pub node: usize,
    /// The pods to evict. Empty if the pods that are already terminating will free enough resources.
    pub victims: Vec<&'a Arc<Pod>>,
}

/// The cost of preempting pods on a node. Costs are compared field by field, in this order:
///
/// 1. The number of PodDisruptionBudget violations.
///
/// 2. The highest priority of any victim.
///
/// 3. The sum of the victims' priorities.
///
/// 4. The number of victims.
///
/// 5. The earliest start time among the highest-priority victims. A later time is cheaper.
///
/// 6. A flag that is false for the pod's nominated node, so that this node wins a tie.
type PreemptionCost = (
    usize,
    Option<i32>,
    i64,
    usize,
    Reverse<Option<Timestamp>>,
    bool,
);

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns whether the pod is allowed to preempt others.
pub(super) fn policy(cluster: &Cluster<'_>, pod: &Pod) -> Preemption {
    let spec = pod.spec.as_deref();
    let declined = spec.and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never");
    match cluster.schedulers.get(scheduler_name_of(pod)) {
        Some(scheduler) if !scheduler.preempts() => Preemption::Disabled,
        _ if declined => Preemption::Never,
        _ => Preemption::Possible,
    }
}

/// Returns the best preemption candidate, or `None` if there is none or the pod may not preempt.
pub(super) fn find<'a>(
    cluster: &mut Cluster<'a>,
    pod: &Arc<Pod>,
    preempted: &PreemptedPods<'a>,
) -> Option<Candidate<'a>> {
    let no_victims = cluster.lowest_priority() >= priority(pod) && cluster.yielding_pods.is_empty();
    if no_victims || policy(cluster, pod) != Preemption::Possible {
        return None;
    }
    let status = pod.shared_status();
    let nominated = status.and_then(|status| status.nominated_node_name.as_deref());
    let mut profile = CycleState::of(cluster, pod)?;
    let nodes = cluster.nodes.len();
    let mut best: Option<(PreemptionCost, Candidate<'a>)> = None;
    let mut candidates = 0;
    for offset in 0..nodes {
        let node = (cluster.next_start + offset) % nodes;
        let Some((mut cost, victims)) = select_victims(cluster, &mut profile, node, preempted)
        else {
            continue;
        };
        // Set the last field of the cost, which breaks ties in favor of the node that the pod is already nominated for.
        cost.5 = nominated != Some(cluster.nodes[node].name);
        if best.as_ref().is_none_or(|(best_cost, _)| cost < *best_cost) {
            best = Some((cost, Candidate { node, victims }));
        }
        candidates += 1;
        if candidates == MAX_CANDIDATES {
            break;
        }
    }
    best.map(|(_, candidate)| candidate)
}

/// Returns a minimal set of pods to evict from a node so that the incoming pod fits, and the cost of evicting them.
/// `profile` is modified during the search and restored before the function returns.
fn select_victims<'a>(
    cluster: &Cluster<'a>,
    profile: &mut CycleState<'_>,
    node: usize,
    preempted: &PreemptedPods<'a>,
) -> Option<(PreemptionCost, Vec<&'a Arc<Pod>>)> {
    let state = &cluster.nodes[node];
    let incoming_priority = priority(profile.pod);
    let lower = cluster.view.pods_on(state.name);
    let mut lower: Vec<&'a Arc<Pod>> = lower
        .filter(|pod| !is_finished(pod))
        .filter(|pod| priority(pod) < incoming_priority || cluster.yielding_pods.contains(uid(pod)))
        .collect();
    if lower.is_empty() {
        return None;
    }

    let mut trial = NodeState::clone(state);
    let demand = |pod: &Pod| cluster.demands.get(&ObjectKey::of(&pod.metadata));
    for pod in &lower {
        if let Some(demand) = demand(pod) {
            trial.usage.subtract(demand);
        }
        profile.adjust(cluster, pod, node, -1);
    }

    if filter::check(profile, &trial, node).is_err() {
        for pod in &lower {
            profile.adjust(cluster, pod, node, 1);
        }
        return None;
    }

    // The pod fits once all lower-priority pods are removed, so now add back as many of them as possible. Try the pods
    // whose eviction would violate a PodDisruptionBudget first. Within each group, try the highest-priority pod first.
    lower.sort_by_key(|pod| (Reverse(priority(pod)), pod.start_time(), uid(pod)));
    let violating = pdb_violations(cluster, &lower);
    let is_leaving = |pod: &Pod| is_terminating(pod) || preempted.contains(uid(pod));
    lower.sort_by_key(|pod| (is_leaving(pod), !violating.contains(uid(pod))));

    let mut evicted = Vec::new();
    for pod in lower {
        let Some(demand) = demand(pod) else { continue };
        trial.usage.add(demand);
        profile.adjust(cluster, pod, node, 1);
        if filter::check(profile, &trial, node).is_err() {
            trial.usage.subtract(demand);
            profile.adjust(cluster, pod, node, -1);
            evicted.push(pod);
        }
    }

    for pod in &evicted {
        profile.adjust(cluster, pod, node, 1);
    }
    let mut victims = evicted;
    victims.retain(|pod| !is_leaving(pod));

    let highest = victims.iter().map(|pod| priority(pod)).max();
    let of_highest = victims.iter().filter(|pod| Some(priority(pod)) == highest);
    let cost = (
        victims
            .iter()
            .filter(|pod| violating.contains(uid(pod)))
            .count(),
        highest,
        // Shift all priorities by a constant to make them non-negative. Otherwise, adding a victim with a negative
        // priority would lower the sum.
        victims
            .iter()
            .map(|pod| i64::from(priority(pod)) - i64::from(i32::MIN))
            .sum(),
        victims.len(),
        Reverse(of_highest.filter_map(|pod| pod.start_time()).min()),
        false,
    );
    Some((cost, victims))
}

/// Returns the UIDs of the pods whose eviction would violate a PDB if all of `pods` were evicted in the given order.
fn pdb_violations<'a>(cluster: &Cluster<'a>, pods: &[&'a Arc<Pod>]) -> BTreeSet<&'a str> {
    let mut remaining: BTreeMap<&ObjectKey, i32> = BTreeMap::new();
    let mut violating = BTreeSet::new();
    for pod in pods {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let budgets = cluster
            .view
            .objects
            .pod_disruption_budgets
            .in_namespace(namespace);
        for (key, budget) in budgets.filter(|(_, budget)| budget_covers(budget, pod.labels())) {
            let status = budget.status.as_ref();
            let allowed = status.and_then(|status| status.disruptions_allowed);
            let remaining = remaining.entry(key).or_insert(allowed.unwrap_or(0));
            *remaining -= 1;
            if *remaining < 0 {
                violating.insert(uid(pod));
            }
        }
    }
    violating
}

/// Returns the planned writes (intents) that preempt a pod. They set the `DisruptionTarget` condition of `victim` and
/// then delete it.
pub(super) fn evict(victim: &Pod, preemptor: &Pod, node: &str, now: Timestamp) -> Vec<Intent> {
    let key = ObjectKey::of(&victim.metadata);
    let event = EventRecord::normal(
        kinds::POD,
        &victim.metadata,
        "Preempted",
        format!("Preempted by pod {} on node {node}", uid(preemptor)),
    );
    let reason = format!("preempted by pod {}", ObjectKey::of(&preemptor.metadata));
    let mut intents = Vec::new();
    let mut status = victim.to_api().status.unwrap_or_default();
    let message = format!("{SCHEDULER_NAME}: preempting to accommodate a higher priority pod");
    let condition_added = disruption_condition::mark(
        &mut status,
        victim.metadata.generation,
        "PreemptionByScheduler",
        &message,
        now,
    );
    if condition_added {
        let metadata =
            json!({"uid": uid(victim), "resourceVersion": victim.metadata.resource_version});
        let action = Action::Patch {
            kind: kinds::POD.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            subresource: Subresource::Status,
            patch: json!({"metadata": metadata, "status": {"conditions": status.conditions}}),
        };
        intents.push(Intent::new(SCHEDULER_NAME, &reason, action));
    }

    let action = Action::Delete {
        kind: kinds::POD.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        uid: uid(victim).to_owned(),
        resource_version: None,
        grace_seconds: None,
        propagation: Propagation::Background,
    };
    intents.push(
        Intent::new(SCHEDULER_NAME, reason, action)
            .with_event(event)
            .in_wave(condition_added.into()),
    );
    intents
}
