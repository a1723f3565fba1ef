//! Caches the resource scores of nodes between the pods of one scheduling pass.

use std::sync::Arc;

use trireme_model::scheduler::Scheduler;

use crate::view::PodDemand;

/// A cache of each node's resource scores for the most recently scored pod. The next pod usually has the same requests,
/// and the last placement changed only one node, so most scores can be reused.
#[derive(Default)]
pub(super) struct ResourceScoreCache {
    cached_for: Option<(Arc<Scheduler>, PodDemand)>,
    /// The `NodeResourcesFit` and `NodeResourcesBalancedAllocation` scores, by node index.
    scores: Vec<Option<(i64, i64)>>,
}

impl ResourceScoreCache {
    /// Invalidates a node's scores after its usage changed.
    pub fn invalidate(&mut self, node: usize) {
        if let Some(scores) = self.scores.get_mut(node) {
            *scores = None;
        }
    }

    /// Prepares the cache for a pod. Clears it unless the previous pod had the same profile and requests.
    pub fn select_pod(
        &mut self,
        scheduler: &Arc<Scheduler>,
        demand: &PodDemand,
        node_count: usize,
    ) {
        let is_same = self
            .cached_for
            .as_ref()
            .is_some_and(|(cached_scheduler, cached_demand)| {
                Arc::ptr_eq(cached_scheduler, scheduler) && cached_demand == demand
            });
        if !is_same {
            self.cached_for = Some((scheduler.clone(), demand.clone()));
            self.scores.clear();
            self.scores.resize(node_count, None);
        }
    }

    /// Returns a node's scores for the selected pod, and calls `compute` if they are not cached.
    pub fn get_or_compute(
        &mut self,
        node: usize,
        compute: impl FnOnce() -> (i64, i64),
    ) -> (i64, i64) {
        *self.scores[node].get_or_insert_with(compute)
    }
}
