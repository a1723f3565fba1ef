//! Tallies, which are per-node counts of the pods that match a label selector. Each tally is computed once per
//! scheduling pass, and is then updated as the pass places pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::node_state::{NodeState, position};
use crate::labels::{Labels, selects};
use crate::pod::{Pod, is_finished, is_terminating, node_of};
use crate::view::View;

/// A label selector and the sorted namespaces to which it applies.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Scope {
    pub namespaces: Vec<String>,
    pub selector: LabelSelector,
}

impl Scope {
    pub fn matches(&self, pod: &Pod) -> bool {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        self.namespaces.iter().any(|other| other == namespace)
            && selects(&self.selector, pod.labels())
    }
}

struct Tally {
    scope: Scope,
    counts: Counts,
}

pub(super) struct Counts {
    /// Number of matching pods, by node index.
    on_node: Vec<u32>,
    /// The nodes with at least one matching pod.
    occupied: Vec<usize>,
    pub total: u32,
}

impl Counts {
    pub fn at(&self, node: usize) -> u32 {
        self.on_node[node]
    }

    /// Returns each node that has matching pods, with their number.
    pub fn present(&self) -> impl Iterator<Item = (usize, u32)> {
        self.occupied
            .iter()
            .map(|node| (*node, self.on_node[*node]))
    }

    fn add(&mut self, node: usize) {
        if self.on_node[node] == 0 {
            self.occupied.push(node);
        }
        self.on_node[node] += 1;
        self.total += 1;
    }

    fn subtract(&mut self, node: usize) {
        self.on_node[node] -= 1;
        if self.on_node[node] == 0
            && let Some(position) = self.occupied.iter().rposition(|occupied| *occupied == node)
        {
            self.occupied.remove(position);
        }
        self.total -= 1;
    }
}

/// The index of a tally within one scheduling pass. A tally is the per-node count of the pods that match a [`Scope`],
/// which is a label selector and a set of namespaces.
pub(super) type TallyId = usize;

#[derive(Default)]
pub(super) struct Tallies<'a> {
    /// The pods that the current scheduling pass has placed, each with its node index. The controllers' cache does not
    /// show these placements yet.
    placed: Vec<(&'a Arc<Pod>, usize)>,
    placed_by_label: BTreeMap<(&'a str, &'a str), Vec<usize>>,
    tallies: Vec<Tally>,
    /// The IDs of the per-node pod counts (tallies), keyed by the first label that each one's selector requires. With
    /// this index, a newly placed pod has to be checked against only a few selectors.
    by_label: BTreeMap<(String, String), Vec<TallyId>>,
    without_label: Vec<TallyId>,
}

fn is_counted(pod: &Pod) -> bool {
    !is_terminating(pod) && !is_finished(pod)
}

fn first_label(scope: &Scope) -> Option<(String, String)> {
    let labels = scope.selector.match_labels.as_ref()?;
    let (name, value) = labels.first_key_value()?;
    Some((name.clone(), value.clone()))
}

impl<'a> Tallies<'a> {
    pub fn get(&self, id: TallyId) -> &Counts {
        &self.tallies[id].counts
    }

    /// Returns true if the per-node pod count (tally) `id` includes this pod. The pod must match the tally's selector
    /// and be neither terminating nor finished.
    pub fn counts(&self, id: TallyId, pod: &Pod) -> bool {
        is_counted(pod) && self.tallies[id].scope.matches(pod)
    }

    /// Returns the ID of the per-node count (tally) of the pods that match `scope`. The count is computed on its first
    /// use in a scheduling pass. Terminating pods are not counted.
    pub fn find(&mut self, view: &View, nodes: &[NodeState<'_>], scope: Scope) -> TallyId {
        let label = first_label(&scope);
        let candidates = match &label {
            Some(label) => self.by_label.get(label),
            None => Some(&self.without_label),
        };
        let existing = candidates
            .into_iter()
            .flatten()
            .find(|id| self.tallies[**id].scope == scope);
        if let Some(id) = existing {
            return *id;
        }

        let mut counts = Counts {
            on_node: vec![0; nodes.len()],
            occupied: Vec::new(),
            total: 0,
        };
        let none = Labels::new();
        let labels = scope.selector.match_labels.as_ref().unwrap_or(&none);
        for namespace in &scope.namespaces {
            for pod in view.pods_labelled(namespace, labels) {
                if !is_counted(pod) || !scope.matches(pod) {
                    continue;
                }
                if let Some(node) = node_of(pod).and_then(|node| position(nodes, node)) {
                    counts.add(node);
                }
            }
        }

        let all: Vec<usize>;
        let placed: &[usize] = match &label {
            Some((name, value)) => self
                .placed_by_label
                .get(&(name.as_str(), value.as_str()))
                .map_or(&[], Vec::as_slice),
            None => {
                all = (0..self.placed.len()).collect();
                &all
            }
        };
        for index in placed {
            let (pod, node) = self.placed[*index];
            if scope.matches(pod) {
                counts.add(node);
            }
        }

        let id = self.tallies.len();
        self.tallies.push(Tally { scope, counts });
        match label {
            Some(label) => self.by_label.entry(label).or_default().push(id),
            None => self.without_label.push(id),
        }
        id
    }

    pub fn add(&mut self, pod: &'a Arc<Pod>, node: usize) {
        for (name, value) in pod.labels().into_iter().flatten() {
            let placed = self.placed_by_label.entry((name, value)).or_default();
            placed.push(self.placed.len());
        }
        self.placed.push((pod, node));
        for id in self.candidate_tallies(pod) {
            let tally = &mut self.tallies[id];
            if tally.scope.matches(pod) {
                tally.counts.add(node);
            }
        }
    }

    /// Removes the most recently placed pod from all per-node pod counts, when a tentative placement is rolled back.
    pub fn undo(&mut self) {
        let Some((pod, node)) = self.placed.pop() else {
            return;
        };
        for (name, value) in pod.labels().into_iter().flatten() {
            if let Some(placed) = self
                .placed_by_label
                .get_mut(&(name.as_str(), value.as_str()))
            {
                placed.pop();
            }
        }
        for id in self.candidate_tallies(pod) {
            let tally = &mut self.tallies[id];
            if tally.scope.matches(pod) {
                tally.counts.subtract(node);
            }
        }
    }

    fn candidate_tallies(&self, pod: &Pod) -> Vec<TallyId> {
        let labels = pod.labels().into_iter().flatten();
        let labelled =
            labels.filter_map(|(name, value)| self.by_label.get(&(name.clone(), value.clone())));
        let ids = labelled.flatten().chain(&self.without_label);
        ids.copied().collect()
    }
}
