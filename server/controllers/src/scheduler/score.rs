//! Score plugins: rank the feasible nodes as kube-scheduler does. Each plugin scores from 0 to 100, weighted by the
//! pod's scheduler profile.

use k8s_openapi::api::core::v1::Taint;
use trireme_model::scheduler::{Resource, Scheduler, Strategy};

use super::cluster::Cluster;
use super::cycle_state::CycleState;
use super::node_state::NodeState;
use super::score_scale::{MAX_SCORE, share};
use super::{dra, spread};
use crate::view::Resources;
use crate::{node_affinity, toleration};

/// The plugin names, in the order in which [`scores`] returns their results.
pub(super) const PLUGINS: [&str; 8] = [
    "TaintToleration",
    "NodeAffinity",
    "NodeResourcesFit",
    "NodeResourcesBalancedAllocation",
    "PodTopologySpread",
    "InterPodAffinity",
    "ImageLocality",
    dra::PLUGIN,
];

/// Returns one list of scores per plugin, with one score for each node in `nodes`. The DRA plugin's list is empty for a
/// pod without claims.
pub(super) fn scores(
    cluster: &Cluster<'_>,
    profile: &CycleState<'_>,
    nodes: &[usize],
) -> [Vec<i64>; PLUGINS.len()] {
    let each = |score: &dyn Fn(&NodeState<'_>) -> i64| -> Vec<i64> {
        nodes
            .iter()
            .map(|node| score(&cluster.nodes[*node]))
            .collect()
    };
    let (allocated, balanced) = cached_resource_scores(cluster, profile, nodes);
    [
        normalize_reverse(each(&|state| intolerable(profile, &state.soft_taints))),
        if profile.prefers_nodes {
            normalize(each(&|state| {
                node_affinity::preference(profile.spec, &profile.scheduler, state.node)
            }))
        } else {
            vec![0; nodes.len()]
        },
        allocated,
        balanced,
        spread::score(
            cluster,
            profile.spec,
            &profile.soft_spread,
            profile.spread_needs_all_labels,
            nodes,
        ),
        profile.pod_affinity.score(nodes),
        profile.images.score(nodes),
        profile.claims.as_ref().map_or_else(Vec::new, |claims| {
            let score = |node: &usize| claims.evaluate(&cluster.nodes[*node], *node).unwrap_or(0);
            normalize(nodes.iter().map(score).collect())
        }),
    ]
}

/// Returns the `NodeResourcesFit` scores and the `NodeResourcesBalancedAllocation` scores of `nodes`.
fn cached_resource_scores(
    cluster: &Cluster<'_>,
    profile: &CycleState<'_>,
    nodes: &[usize],
) -> (Vec<i64>, Vec<i64>) {
    let mut cache = cluster.score_cache.borrow_mut();
    cache.select_pod(&profile.scheduler, &profile.demand, cluster.nodes.len());

    let scores = nodes.iter().map(|node| {
        let state = &cluster.nodes[*node];
        cache.get_or_compute(*node, || {
            (
                resources_fit(profile, state),
                balanced_allocation(profile, state),
            )
        })
    });
    scores.unzip()
}

/// Returns the part of a node's total score that depends on its free resources: the weighted scores of
/// `NodeResourcesFit` and `NodeResourcesBalancedAllocation`.
pub(super) fn resource_score(profile: &CycleState<'_>, state: &NodeState<'_>) -> i64 {
    let weight = |plugin| profile.scheduler.weight(plugin);
    weight("NodeResourcesFit") * resources_fit(profile, state)
        + weight("NodeResourcesBalancedAllocation") * balanced_allocation(profile, state)
}

/// Returns the weighted sum of the scores for each node.
pub(super) fn totals(
    scheduler: &Scheduler,
    scores: &[Vec<i64>; PLUGINS.len()],
    nodes: usize,
) -> Vec<i64> {
    let mut totals = vec![0; nodes];
    for (plugin, scores) in PLUGINS.iter().zip(scores) {
        let weight = scheduler.weight(plugin);
        for (total, score) in totals.iter_mut().zip(scores) {
            *total += weight * score;
        }
    }
    totals
}

/// Normalizes counts so that the highest scores 100.
fn normalize(counts: Vec<i64>) -> Vec<i64> {
    let max = counts.iter().copied().max().unwrap_or(0);
    if max == 0 {
        return counts;
    }
    counts
        .into_iter()
        .map(|count| MAX_SCORE * count / max)
        .collect()
}

/// Normalizes counts in reverse, so that a count of zero scores 100.
fn normalize_reverse(counts: Vec<i64>) -> Vec<i64> {
    let max = counts.iter().copied().max().unwrap_or(0);
    let scaled = |count: i64| {
        if max == 0 {
            MAX_SCORE
        } else {
            MAX_SCORE - MAX_SCORE * count / max
        }
    };
    counts.into_iter().map(scaled).collect()
}

fn intolerable(profile: &CycleState<'_>, taints: &[&Taint]) -> i64 {
    let bad = taints
        .iter()
        .filter(|taint| !toleration::any_tolerates(profile.tolerations, taint));
    i64::try_from(bad.count()).unwrap_or(i64::MAX)
}

/// Returns two amounts of a resource on the node: the total requested, including the pod's request, and the allocatable
/// amount. Returns `None` if the node does not have the resource, or if the resource is an extended resource that the
/// pod does not request.
fn amounts(
    profile: &CycleState<'_>,
    state: &NodeState<'_>,
    resource: &Resource,
) -> Option<(i64, i64)> {
    let all = [
        &state.usage.requested,
        &profile.demand.requests,
        state.allocatable,
    ];
    let [used, request, allocatable] = match resource {
        Resource::Cpu => all.map(|resources| resources.cpu_milli),
        Resource::Memory => all.map(|resources| resources.memory_bytes),
        Resource::EphemeralStorage => all.map(|resources| resources.ephemeral_storage_bytes),
        Resource::Extended(name) => {
            let of = |resources: &Resources| resources.extended.get(name).copied().unwrap_or(0);
            let [used, request, allocatable] = all.map(of);
            [used, request, if request == 0 { 0 } else { allocatable }]
        }
    };
    (allocatable > 0).then(|| (used.saturating_add(request), allocatable))
}

/// Returns the total requested amount and the allocatable amount of a resource on the node, for scoring. Unlike
/// [`amounts`], it assumes default requests for containers that request no CPU or memory.
fn scored_amounts(
    profile: &CycleState<'_>,
    state: &NodeState<'_>,
    resource: &Resource,
) -> Option<(i64, i64)> {
    let usage = &state.usage;
    let demand = &profile.demand;
    let (used, request, allocatable) = match resource {
        Resource::Cpu => (
            usage.scored_cpu_milli,
            demand.scored_cpu_milli,
            state.allocatable.cpu_milli,
        ),
        Resource::Memory => (
            usage.scored_memory_bytes,
            demand.scored_memory_bytes,
            state.allocatable.memory_bytes,
        ),
        other => return amounts(profile, state, other),
    };
    (allocatable > 0).then(|| (used.saturating_add(request), allocatable))
}

/// Returns the `NodeResourcesFit` score: the weighted average over the resources, by the profile's scoring strategy.
fn resources_fit(profile: &CycleState<'_>, state: &NodeState<'_>) -> i64 {
    let fit = &profile.scheduler.fit;
    let mut sum = 0;
    let mut weights = 0;
    for (resource, weight) in &fit.resources {
        let Some((used, allocatable)) = scored_amounts(profile, state, resource) else {
            continue;
        };
        let score = match &fit.strategy {
            Strategy::LeastAllocated if used > allocatable => 0,
            Strategy::LeastAllocated => share(allocatable - used, allocatable, MAX_SCORE),
            Strategy::MostAllocated => share(used.min(allocatable), allocatable, MAX_SCORE),
            Strategy::RequestedToCapacityRatio(shape) => {
                match interpolate(shape, share(used.min(allocatable), allocatable, 100)) {
                    // With the `RequestedToCapacityRatio` strategy, a resource that scores 0 is left out of the node's
                    // weighted average.
                    0 => continue,
                    score => score,
                }
            }
        };
        sum += weight * score;
        weights += weight;
    }
    match fit.strategy {
        _ if weights == 0 => 0,
        Strategy::RequestedToCapacityRatio(_) => (2 * sum + weights) / (2 * weights),
        _ => sum / weights,
    }
}

/// Evaluates a piecewise linear function through `points`, which are sorted by x. It is constant before the first point
/// and after the last.
fn interpolate(points: &[(i64, i64)], at: i64) -> i64 {
    let right = points.partition_point(|(x, _)| *x < at);
    match (
        right.checked_sub(1).map(|left| points[left]),
        points.get(right),
    ) {
        (Some((x0, y0)), Some((x1, y1))) => y0 + (y1 - y0) * (at - x0) / (x1 - x0),
        (None, Some((_, y))) => *y,
        (Some((_, y)), None) => y,
        (None, None) => 0,
    }
}

/// Returns the `NodeResourcesBalancedAllocation` score: 100 minus the standard deviation of the resources' utilization
/// in percent.
fn balanced_allocation(profile: &CycleState<'_>, state: &NodeState<'_>) -> i64 {
    const UNIT: i64 = 1_000_000;
    let resources = profile.scheduler.balanced.iter();
    let amounts = resources.filter_map(|resource| amounts(profile, state, resource));
    let mut count = 0i32;
    let mut sum = 0i64;
    let mut squares = 0i64;
    let mut min = UNIT;
    let mut max = 0;
    for (used, allocatable) in amounts {
        let share = share(used, allocatable, UNIT).min(UNIT);
        count += 1;
        sum += share;
        squares += share * share;
        min = min.min(share);
        max = max.max(share);
    }
    let deviation = match count {
        0 | 1 => 0,
        2 => (max - min) / 2,
        _ => {
            let mean = sum as f64 / f64::from(count);
            let variance = squares as f64 / f64::from(count) - mean * mean;
            variance.max(0.0).sqrt() as i64
        }
    };
    MAX_SCORE * (UNIT - deviation) / UNIT
}

#[cfg(test)]
mod tests {
    use super::interpolate;

    #[test]
    fn interpolates_linearly_between_points() {
        let shape = [(20, 0), (60, 100), (100, 40)];
        let heights = [0, 20, 30, 60, 80, 100].map(|at| interpolate(&shape, at));
        assert_eq!(heights, [0, 0, 25, 100, 70, 40]);
        assert_eq!(interpolate(&[(50, 7)], 80), 7);
    }
}
