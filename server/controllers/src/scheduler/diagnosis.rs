//! Why a pod fits nowhere, in kube-scheduler's words.

use std::collections::BTreeMap;

use super::filter::Rejection;

/// Whether others may go for a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preemption {
    Possible,
    /// The pod does not want it.
    Never,
    /// Its scheduler does not do it.
    Disabled,
}

/// The refusals of all nodes, counted.
#[derive(Clone, Debug)]
pub(super) struct Diagnosis<'a> {
    nodes: usize,
    /// One for each reason. Words are made of them only when somebody asks: most pods find a node after some refusals.
    rejections: Vec<(Rejection<'a>, usize)>,
    resolvable: usize,
    preemption: Preemption,
    /// It waits for pods that may yet be placed near it.
    pub has_pod_affinity: bool,
}

fn histogram(counts: impl Iterator<Item = (String, usize)>) -> String {
    let mut lines: Vec<String> = counts
        .filter(|(_, n)| *n > 0)
        .map(|(reason, n)| format!("{n} {reason}"))
        .collect();
    // By the whole text, number first, as kube-scheduler does.
    lines.sort();
    lines.join(", ")
}

impl<'a> Diagnosis<'a> {
    pub fn new(nodes: usize, preemption: Preemption) -> Self {
        Self {
            nodes,
            rejections: Vec::new(),
            resolvable: 0,
            preemption,
            has_pod_affinity: false,
        }
    }

    pub fn add(&mut self, rejection: Rejection<'a>) {
        self.resolvable += usize::from(rejection.is_resolvable());
        let mut known = self.rejections.iter_mut();
        match known.find(|(known, _)| known.has_same_reasons(&rejection)) {
            Some((_, count)) => *count += 1,
            None => self.rejections.push((rejection, 1)),
        }
    }

    /// What is wrong with the nodes as they are.
    pub fn reasons(&self) -> String {
        let nodes = self.nodes;
        if nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }
        // What keeps the pod from every node is not counted.
        let general_reason = self
            .rejections
            .iter()
            .find_map(|(rejection, _)| match rejection {
                Rejection::Claim(message) => Some(message.to_string()),
                Rejection::Devices(failure) if failure.is_general => Some(failure.reason.clone()),
                _ => None,
            });
        let reasons = general_reason.unwrap_or_else(|| {
            let mut counts: BTreeMap<String, usize> = BTreeMap::new();
            for (rejection, count) in &self.rejections {
                for reason in rejection.reasons() {
                    *counts.entry(reason).or_default() += count;
                }
            }
            histogram(counts.into_iter())
        });
        format!("0/{nodes} nodes are available: {reasons}.")
    }

    /// That, and why no pod can make room.
    pub fn message(&self) -> String {
        let nodes = self.nodes;
        let reasons = self.reasons();
        if nodes == 0 {
            return reasons;
        }
        match self.preemption {
            Preemption::Possible => {}
            Preemption::Disabled => return reasons,
            Preemption::Never => {
                return format!(
                    "{reasons} preemption: not eligible due to preemptionPolicy=Never."
                );
            }
        }
        let preemption = histogram(
            [
                (
                    "No preemption victims found for incoming pod".to_owned(),
                    self.resolvable,
                ),
                (
                    "Preemption is not helpful for scheduling".to_owned(),
                    nodes - self.resolvable,
                ),
            ]
            .into_iter(),
        );
        format!("{reasons} preemption: 0/{nodes} nodes are available: {preemption}.")
    }
}
