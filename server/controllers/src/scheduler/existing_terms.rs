//! The affinity terms of existing pods that select the pod being scheduled, cached for one scheduling pass for the
//! `InterPodAffinity` plugin.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::affinity_terms::{
    has_affinity_terms, preferred_terms, required_affinity_terms, required_anti_affinity_terms,
    scope,
};
use super::node_state::{NodeState, position};
use crate::labels::Labels;
use crate::pod::{Pod, node_of};
use crate::view::View;

/// Sums of affinity term weights. The outer key is the terms' topology key, and the inner key is the index of the node
/// whose pods have those terms.
pub(super) type NodeWeights = BTreeMap<String, BTreeMap<usize, i64>>;

/// The weights of the existing pods' affinity terms that select an incoming pod, summed per node.
#[derive(Clone, Default)]
pub(super) struct ExistingTerms {
    pub anti_affinity: NodeWeights,
    /// For each node, the number of required affinity terms of its pods that select the pod being scheduled.
    pub affinity: NodeWeights,
    pub preferred: NodeWeights,
}

impl ExistingTerms {
    /// Updates the per-node sums with those affinity terms of the pod `placed` that select the pod `incoming`. Pass
    /// `by` = 1 to add the terms, and `by` = -1 to remove them.
    fn record(&mut self, view: &View, placed: &Pod, node: usize, incoming: &Pod, by: i64) {
        let required = [
            (
                &mut self.anti_affinity,
                required_anti_affinity_terms(placed),
            ),
            (&mut self.affinity, required_affinity_terms(placed)),
        ];
        for (by_key, terms) in required {
            for term in terms {
                if scope(view, placed, term).matches(incoming) {
                    let nodes = by_key.entry(term.topology_key.clone()).or_default();
                    *nodes.entry(node).or_default() += by;
                }
            }
        }
        for (weight, term) in preferred_terms(placed) {
            if scope(view, placed, term).matches(incoming) {
                let nodes = self.preferred.entry(term.topology_key.clone()).or_default();
                *nodes.entry(node).or_default() += weight * by;
            }
        }
    }
}

/// A cache of the affinity terms of existing pods that select a pod being scheduled. It lives for one scheduling pass.
/// An entry is computed once for each combination of pod namespace and labels, and is updated as the pass places pods.
#[derive(Default)]
pub(super) struct ExistingTermsCache<'a> {
    by_incoming_pod: BTreeMap<(Option<String>, Option<Arc<Labels>>), (Pod, Arc<ExistingTerms>)>,
    placed: Vec<(&'a Arc<Pod>, usize)>,
}

impl<'a> ExistingTermsCache<'a> {
    /// Returns the terms of existing pods that select `pod`.
    pub fn matching(
        &mut self,
        view: &View,
        nodes: &[NodeState<'_>],
        pod: &Pod,
    ) -> Arc<ExistingTerms> {
        let with_affinity = &view.index.pods_with_affinity;
        if with_affinity.is_empty() && self.placed.is_empty() {
            return Arc::default();
        }
        let identity = (pod.metadata.namespace.clone(), pod.labels.clone());
        if let Some((_, existing)) = self.by_incoming_pod.get(&identity) {
            return existing.clone();
        }
        let mut existing = ExistingTerms::default();
        for placed in with_affinity.iter().filter_map(|key| view.pod(key)) {
            if let Some(node) = node_of(placed).and_then(|node| position(nodes, node)) {
                existing.record(view, placed, node, pod, 1);
            }
        }
        for (placed, node) in &self.placed {
            existing.record(view, placed, *node, pod, 1);
        }
        let existing = Arc::new(existing);
        self.by_incoming_pod
            .insert(identity, (pod.clone(), existing.clone()));
        existing
    }

    pub fn add(&mut self, view: &View, pod: &'a Arc<Pod>, node: usize) {
        if has_affinity_terms(pod) {
            self.placed.push((pod, node));
            self.record(view, pod, node, 1);
        }
    }

    /// Removes the affinity terms of a tentatively placed pod from the cache. `pod` must be the most recently placed
    /// pod.
    pub fn undo(&mut self, view: &View, pod: &Pod, node: usize) {
        if has_affinity_terms(pod) {
            self.placed.pop();
            self.record(view, pod, node, -1);
        }
    }

    fn record(&mut self, view: &View, pod: &Pod, node: usize, by: i64) {
        for (incoming, existing) in self.by_incoming_pod.values_mut() {
            Arc::make_mut(existing).record(view, pod, node, incoming, by);
        }
    }
}
