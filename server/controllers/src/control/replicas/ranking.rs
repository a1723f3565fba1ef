//! Ranks pods for deletion on scale-down, in the order that Kubernetes documents: the least useful pods first
//! (unscheduled, pending or unready), then the youngest. Ages are compared on a logarithmic scale, so that pods of
//! similar age tie and are equally likely to be chosen.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::pod::{Pod, is_active, is_ready, node_of, phase_of, ready_since};
use crate::view::{View, controller_of};

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

fn deletion_cost(pod: &Pod) -> i32 {
    pod.annotation(DELETION_COST)
        .and_then(|cost| cost.parse().ok())
        .unwrap_or(0)
}

fn phase_rank(pod: &Pod) -> u8 {
    match phase_of(pod) {
        "Pending" | "" => 0,
        "Unknown" => 1,
        _ => 2,
    }
}

fn most_restarts(pod: &Pod) -> i32 {
    pod.shared_status()
        .into_iter()
        .flat_map(|status| status.container_statuses.iter().flatten())
        .map(|container| container.restart_count)
        .max()
        .unwrap_or(0)
}

/// Returns the base-2 logarithm of the nanoseconds from `since` to `now`, so that pods of similar age rank equally.
/// Returns 0, the youngest rank, if `since` is unknown.
fn age_magnitude(since: Option<Timestamp>, now: Timestamp) -> u32 {
    let Some(since) = since else {
        return 0;
    };
    let nanos = now.duration_since(since).as_nanos();
    u128::try_from(nanos)
        .ok()
        .and_then(u128::checked_ilog2)
        .unwrap_or(0)
}

/// The sort key that decides which pods are deleted first on scale-down. The fields are compared in order, and the pod
/// with the lower key is deleted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeletionRank {
    assigned: bool,
    phase: u8,
    ready: bool,
    deletion_cost: i32,
    /// Number of pods of the same owner on the same node. Pods on crowded nodes are deleted first.
    neighbours: Reverse<usize>,
    ready_magnitude: u32,
    restarts: Reverse<i32>,
    age_magnitude: u32,
    uid: String,
}

/// Returns the `count` pods of `active` to delete, in order of preference.
pub(in crate::control) fn pods_to_delete<'a>(
    view: &View,
    workload: &ObjectMeta,
    active: Vec<&'a Arc<Pod>>,
    count: usize,
) -> Vec<&'a Arc<Pod>> {
    if count >= active.len() {
        return active;
    }
    let neighbours = pods_per_node(view, workload);
    let now = view.now();
    let mut ranked: Vec<(DeletionRank, &Arc<Pod>)> = active
        .into_iter()
        .map(|pod| {
            let node = node_of(pod);
            let created = pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
            let rank = DeletionRank {
                assigned: node.is_some(),
                phase: phase_rank(pod),
                ready: is_ready(pod),
                deletion_cost: deletion_cost(pod),
                neighbours: Reverse(
                    node.and_then(|node| neighbours.get(node))
                        .copied()
                        .unwrap_or(0),
                ),
                ready_magnitude: age_magnitude(ready_since(pod), now),
                restarts: Reverse(most_restarts(pod)),
                age_magnitude: age_magnitude(created, now),
                uid: pod.metadata.uid.clone().unwrap_or_default(),
            };
            (rank, pod)
        })
        .collect();
    ranked.sort_by(|(one, _), (other, _)| -> Ordering { one.cmp(other) });
    ranked.truncate(count);
    ranked.into_iter().map(|(_, pod)| pod).collect()
}

/// Counts a workload's active pods on each node. For a ReplicaSet of a Deployment, the pods of all the Deployment's
/// ReplicaSets are counted, so that old and new pods together stay evenly spread during a rollout.
fn pods_per_node<'a>(view: &'a View, workload: &ObjectMeta) -> BTreeMap<&'a str, usize> {
    let mut sets: Vec<String> = vec![workload.uid.clone().unwrap_or_default()];
    if let Some(owner) = controller_of(workload) {
        sets = view
            .replica_sets_of(&owner.uid)
            .filter_map(|set| set.metadata.uid.clone())
            .collect();
    }
    let mut counts = BTreeMap::new();
    for uid in sets {
        for pod in view.pods_of(&uid).filter(|pod| is_active(pod)) {
            if let Some(node) = node_of(pod) {
                *counts.entry(node).or_default() += 1;
            }
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_ages_rank_equally() {
        let rank = |age_seconds: i64| {
            let now = Timestamp::from_second(age_seconds).unwrap();
            age_magnitude(Some(Timestamp::UNIX_EPOCH), now)
        };
        // One rank spans 2^36 to 2^37 nanoseconds, or about 69 to 137 seconds.
        assert_eq!(rank(70), rank(130));
        assert!(rank(130) < rank(140));
    }
}
