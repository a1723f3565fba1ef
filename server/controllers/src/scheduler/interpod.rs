//! The `InterPodAffinity` plugin: evaluates the affinity and anti-affinity terms of the incoming pod (the pod being
//! scheduled), and any terms of existing pods that select the incoming pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement;
use trireme_model::scheduler::Scheduler;

use super::affinity_terms::{preferred_terms, required_anti_affinity_terms, scope};
use super::cluster::Cluster;
use super::node_state::Domains;
use super::rejection::Rejection;
use super::tally::{Scope, TallyId};
use crate::pod::Pod;

/// The number of pods that match an affinity term, per topology domain.
pub(super) struct Term {
    pub domains: Arc<Domains>,
    counts: Vec<i64>,
    /// Identifies the cached per-node count (tally) of the pods that match this affinity term. It is `None` if the term
    /// comes from existing pods rather than from the pod being scheduled.
    tally: Option<TallyId>,
}

impl Term {
    fn at(&self, node: usize) -> Option<i64> {
        self.domains.of_node[node].map(|domain| self.counts[domain as usize])
    }

    /// Adds `by` to the count of the node's domain.
    fn adjust(&mut self, node: usize, by: i64) {
        if let Some(domain) = self.domains.of_node[node] {
            self.counts[domain as usize] += by;
        }
    }

    fn has_some(&self, node: usize) -> bool {
        self.at(node).is_some_and(|count| count > 0)
    }
}

/// The inter-pod affinity and anti-affinity terms that apply to the pod being scheduled, with their matching pods
/// already counted per topology domain.
#[derive(Default)]
pub(super) struct PodAffinityState {
    pub affinity: Vec<Term>,
    /// True if no existing pod matches the required affinity terms of the pod being scheduled, but the pod matches them
    /// itself. It is then the first of a group of pods with affinity to each other, so the terms do not restrict its
    /// placement.
    is_first: bool,
    pub anti_affinity: Vec<Term>,
    pub existing_anti_affinity: Vec<Term>,
    /// Preferred terms with their weights, which are negative for anti-affinity.
    preferred: Vec<(i64, Term)>,
}

/// Combines the namespaces and label selectors of several affinity terms into one `Scope` that selects the pods that
/// match all the terms. Only such a pod satisfies required pod affinity.
fn intersect_scopes(scopes: &[Scope]) -> Option<Scope> {
    let (first, rest) = scopes.split_first()?;
    let mut common = first.clone();
    for scope in rest {
        common
            .namespaces
            .retain(|namespace| scope.namespaces.contains(namespace));
        let labels = scope.selector.match_labels.iter().flatten();
        let as_expressions = labels.map(|(key, value)| LabelSelectorRequirement {
            key: key.clone(),
            operator: "In".to_owned(),
            values: Some(vec![value.clone()]),
        });
        let expressions = scope.selector.match_expressions.iter().flatten().cloned();
        common
            .selector
            .match_expressions
            .get_or_insert_default()
            .extend(as_expressions.chain(expressions));
    }
    Some(common)
}

fn count(cluster: &mut Cluster<'_>, key: &str, scope: Scope) -> (Term, u32) {
    let domains = cluster.domains(key);
    let id = cluster.tallies.find(cluster.view, &cluster.nodes, scope);
    let tally = cluster.tallies.get(id);
    let mut counts = vec![0i64; domains.count];
    for (node, count) in tally.present() {
        if let Some(domain) = domains.of_node[node] {
            counts[domain as usize] += i64::from(count);
        }
    }
    let term = Term {
        domains,
        counts,
        tally: Some(id),
    };
    (term, tally.total)
}

/// Sums per-node weights by topology domain.
fn sum_by_domain(cluster: &mut Cluster<'_>, key: &str, nodes: &BTreeMap<usize, i64>) -> Term {
    let domains = cluster.domains(key);
    let mut counts = vec![0i64; domains.count];
    for (node, weight) in nodes {
        if let Some(domain) = domains.of_node[*node] {
            counts[domain as usize] += weight;
        }
    }
    Term {
        domains,
        counts,
        tally: None,
    }
}

impl PodAffinityState {
    pub fn of(
        cluster: &mut Cluster<'_>,
        scheduler: &Scheduler,
        pod: &Arc<Pod>,
        spec: &PodSpec,
    ) -> PodAffinityState {
        let mut state = PodAffinityState::default();
        let existing = cluster
            .existing_affinity
            .matching(cluster.view, &cluster.nodes, pod);
        for (key, nodes) in &existing.anti_affinity {
            state
                .existing_anti_affinity
                .push(sum_by_domain(cluster, key, nodes));
        }

        if !scheduler.ignore_existing_preferred_terms || !preferred_terms(pod).is_empty() {
            let weights = [scheduler.hard_pod_affinity_weight, 1];
            for (term_weight, by_key) in weights
                .into_iter()
                .zip([&existing.affinity, &existing.preferred])
            {
                for (key, nodes) in by_key {
                    state
                        .preferred
                        .push((term_weight, sum_by_domain(cluster, key, nodes)));
                }
            }
        }

        let Some(affinity) = spec.affinity.as_ref() else {
            return state;
        };
        let view = cluster.view;
        if let Some(pod_affinity) = affinity.pod_affinity.as_ref() {
            let required = pod_affinity
                .required_during_scheduling_ignored_during_execution
                .as_deref();
            let required = required.unwrap_or_default();
            let scopes: Vec<Scope> = required.iter().map(|term| scope(view, pod, term)).collect();
            if let Some(common) = intersect_scopes(&scopes) {
                let mut total = 0;
                for term in required {
                    let (term, found) = count(cluster, &term.topology_key, common.clone());
                    total += found;
                    state.affinity.push(term);
                }
                state.is_first = total == 0 && scopes.iter().all(|scope| scope.matches(pod));
            }
            let preferred = pod_affinity
                .preferred_during_scheduling_ignored_during_execution
                .iter();
            for weighted in preferred.flatten() {
                let term = &weighted.pod_affinity_term;
                let (term, _) = count(cluster, &term.topology_key, scope(view, pod, term));
                state.preferred.push((i64::from(weighted.weight), term));
            }
        }

        if let Some(pod_anti_affinity) = affinity.pod_anti_affinity.as_ref() {
            let required = pod_anti_affinity
                .required_during_scheduling_ignored_during_execution
                .iter();
            for term in required.flatten() {
                let (term, _) = count(cluster, &term.topology_key, scope(view, pod, term));
                state.anti_affinity.push(term);
            }
            let preferred = pod_anti_affinity
                .preferred_during_scheduling_ignored_during_execution
                .iter();
            for weighted in preferred.flatten() {
                let term = &weighted.pod_affinity_term;
                let (term, _) = count(cluster, &term.topology_key, scope(view, pod, term));
                state.preferred.push((-i64::from(weighted.weight), term));
            }
        }
        state
    }

    /// Updates the counts of pods that match the affinity terms of `incoming`, to simulate the preemption of `pod` on
    /// `node`. Pass `by` = -1 to remove the pod, and `by` = 1 to add it back.
    pub fn adjust(
        &mut self,
        cluster: &Cluster<'_>,
        incoming: &Pod,
        pod: &Pod,
        node: usize,
        by: i64,
    ) {
        for term in self.affinity.iter_mut().chain(&mut self.anti_affinity) {
            if term
                .tally
                .is_some_and(|tally| cluster.tallies.counts(tally, pod))
            {
                term.adjust(node, by);
            }
        }
        if self.existing_anti_affinity.is_empty() {
            return;
        }
        for anti_term in required_anti_affinity_terms(pod) {
            let key = &anti_term.topology_key;
            let term = self
                .existing_anti_affinity
                .iter_mut()
                .find(|existing| existing.domains.key == *key);
            if let Some(term) = term
                && scope(cluster.view, pod, anti_term).matches(incoming)
            {
                term.adjust(node, by);
            }
        }
    }

    /// Returns true if any required term applies, whether the pod's own or an existing pod's.
    pub fn has_terms(&self) -> bool {
        !(self.affinity.is_empty()
            && self.anti_affinity.is_empty()
            && self.existing_anti_affinity.is_empty())
    }

    /// Returns true if no required or preferred term applies to the pod.
    pub fn is_unconstrained(&self) -> bool {
        !self.has_terms() && self.preferred.is_empty()
    }

    pub fn has_required_affinity(&self) -> bool {
        !self.affinity.is_empty()
    }

    /// Returns a rejection for each required term that the node violates.
    pub fn rejections(&self, node: usize) -> impl Iterator<Item = Rejection<'static>> {
        let lacks = move |term: &Term| match term.at(node) {
            None => true,
            Some(count) => count == 0 && !self.is_first,
        };
        let seeks = self.affinity.iter().enumerate();
        let avoids = self.anti_affinity.iter().enumerate();
        let avoided_by = self.existing_anti_affinity.iter().enumerate();
        let has_match = move |(_, term): &(usize, &Term)| term.has_some(node);
        seeks
            .filter(move |(_, term)| lacks(term))
            .map(|(number, _)| Rejection::PodAffinity(number))
            .chain(
                avoids
                    .filter(has_match)
                    .map(|(number, _)| Rejection::PodAntiAffinity(number)),
            )
            .chain(
                avoided_by
                    .filter(has_match)
                    .map(|(number, _)| Rejection::ExistingAntiAffinity(number)),
            )
    }

    /// Returns the score of each node, normalized from 0 for the least preferred to 100 for the most preferred.
    pub fn score(&self, nodes: &[usize]) -> Vec<i64> {
        if self.preferred.is_empty() {
            return vec![0; nodes.len()];
        }
        let sum = |node: &usize| -> i64 {
            let terms = self.preferred.iter();
            terms
                .map(|(weight, term)| weight * term.at(*node).unwrap_or(0))
                .sum()
        };
        let sums: Vec<i64> = nodes.iter().map(sum).collect();
        let max = sums.iter().copied().max().unwrap_or(0);
        let min = sums.iter().copied().min().unwrap_or(0);
        let scaled = |sum: &i64| {
            if max == min {
                0
            } else {
                100 * (sum - min) / (max - min)
            }
        };
        sums.iter().map(scaled).collect()
    }
}
