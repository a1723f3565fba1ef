//! A scheduler fast path for a run of consecutive pods in the queue that have the same scheduling requirements, such as
//! the pods of a large Job. The nodes are ranked only once for the whole run.
//!
//! If no affinity or spread constraint applies, placing a pod changes only the free resources of one node. The best
//! node for the next pod is then either the second-best node or the same node with its updated score.

use std::collections::BinaryHeap;
use std::sync::Arc;

use super::cluster::Cluster;
use super::cycle_state::CycleState;
use super::round::are_equivalent;
use super::{filter, score};
use crate::digest::mix;
use crate::pod::Pod;

/// After this many consecutive pods with the same scheduling requirements, the scheduler ranks all nodes once and
/// reuses the ranking for further such pods. Ranking all nodes costs about as much as placing ten pods in the normal
/// way, which examines only a sample of the nodes.
const RANKING_THRESHOLD: usize = 16;

#[derive(Default)]
pub(super) struct EquivalentPods<'a> {
    last: Option<&'a Arc<Pod>>,
    length: usize,
    ranking: Option<Ranking<'a>>,
}

struct Ranking<'a> {
    profile: CycleState<'a>,
    /// The feasible nodes, by score.
    nodes: BinaryHeap<Ranked>,
    /// The most recently chosen node, whose score must be recomputed.
    chosen: Option<Ranked>,
}

/// A ranked node, ordered by score and then by a random tie-breaker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ranked {
    total: i64,
    tie_breaker: u64,
    node: usize,
    /// The part of the score that does not depend on free resources.
    fixed: i64,
}

fn images(pod: &Pod) -> Vec<Option<&str>> {
    let spec = pod.spec.as_deref();
    let init = spec.and_then(|spec| spec.init_containers.as_deref());
    let containers = spec.map(|spec| spec.containers.as_slice());
    let all = [init, containers].into_iter().flatten().flatten();
    all.map(|container| container.image.as_deref()).collect()
}

impl<'a> EquivalentPods<'a> {
    /// Picks a node for `pod` from a cached node ranking. Returns `None` if there is no usable ranking, which exists
    /// only after enough consecutive pods with the same scheduling requirements.
    pub fn place(&mut self, cluster: &mut Cluster<'a>, pod: &'a Arc<Pod>) -> Option<usize> {
        let continues = self
            .last
            .is_some_and(|last| images(last) == images(pod) && are_equivalent(cluster, last, pod));
        let nominated = pod
            .shared_status()
            .map(|status| &status.nominated_node_name);
        if !continues || nominated.is_some_and(Option::is_some) {
            self.reset();
        }
        self.last = Some(pod);
        self.length += 1;
        if self.length == RANKING_THRESHOLD {
            self.ranking = Ranking::of(cluster, pod);
        }
        self.ranking.as_mut()?.next(cluster)
    }

    /// Discards the cached node ranking and restarts the count of consecutive equivalent pods. This is needed when, for
    /// example, another placement has changed the nodes' usage.
    pub fn reset(&mut self) {
        *self = EquivalentPods::default();
    }
}

impl<'a> Ranking<'a> {
    fn of(cluster: &mut Cluster<'a>, pod: &'a Arc<Pod>) -> Option<Ranking<'a>> {
        let profile = CycleState::of(cluster, pod)?;
        if !profile.depends_only_on_resources() {
            return None;
        }
        let all = 0..cluster.nodes.len();
        let fits = |node: &usize| filter::check(&profile, &cluster.nodes[*node], *node).is_ok();
        let feasible: Vec<usize> = all.filter(fits).collect();
        let scores = score::scores(cluster, &profile, &feasible);
        let totals = score::totals(&profile.scheduler, &scores, feasible.len());
        let ranked = feasible.iter().zip(totals).map(|(node, total)| Ranked {
            total,
            tie_breaker: mix(cluster.seed ^ *node as u64),
            node: *node,
            fixed: total - score::resource_score(&profile, &cluster.nodes[*node]),
        });
        let nodes = ranked.collect();
        Some(Ranking {
            profile,
            nodes,
            chosen: None,
        })
    }

    fn next(&mut self, cluster: &Cluster<'_>) -> Option<usize> {
        if let Some(last) = self.chosen.take() {
            let resource_score = score::resource_score(&self.profile, &cluster.nodes[last.node]);
            self.nodes.push(Ranked {
                total: last.fixed + resource_score,
                ..last
            });
        }
        while let Some(best) = self.nodes.pop() {
            let state = &cluster.nodes[best.node];
            // Use the best node if the pod still fits on it. Otherwise, drop the node from the ranking for good,
            // because a scheduling pass never frees resources.
            if filter::check(&self.profile, state, best.node).is_ok() {
                self.chosen = Some(best);
                return Some(best.node);
            }
        }
        None
    }
}
