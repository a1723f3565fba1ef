//! Why a pod fits nowhere, in kube-scheduler's words.

use std::collections::BTreeMap;

use super::filter::Refusal;

/// Whether others may go for a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preemption {
    Possible,
    /// The pod does not want it.
    Declined,
    /// Its scheduler does not do it.
    Off,
}

/// The refusals of all nodes, counted.
#[derive(Clone, Debug)]
pub(super) struct Diagnosis<'a> {
    nodes: usize,
    /// One for each reason. Words are made of them only when somebody asks: most pods find a node after some refusals.
    refusals: Vec<(Refusal<'a>, usize)>,
    curable: usize,
    preemption: Preemption,
    /// It waits for pods that may yet be placed near it.
    pub may_be_cured_by_company: bool,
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
            refusals: Vec::new(),
            curable: 0,
            preemption,
            may_be_cured_by_company: false,
        }
    }

    pub fn add(&mut self, refusal: Refusal<'a>) {
        self.curable += usize::from(refusal.is_curable());
        let mut known = self.refusals.iter_mut();
        match known.find(|(known, _)| known.says_the_same(&refusal)) {
            Some((_, count)) => *count += 1,
            None => self.refusals.push((refusal, 1)),
        }
    }

    /// What is wrong with the nodes as they are.
    pub fn reasons(&self) -> String {
        let nodes = self.nodes;
        if nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }
        // What keeps the pod from every node is not counted.
        let obstacle = self.refusals.iter().find_map(|(refusal, _)| match refusal {
            Refusal::Claim(why) => Some(why.to_string()),
            Refusal::Devices(lack) if lack.is_general => Some(lack.reason.clone()),
            _ => None,
        });
        let reasons = obstacle.unwrap_or_else(|| {
            let mut counts: BTreeMap<String, usize> = BTreeMap::new();
            for (refusal, count) in &self.refusals {
                for reason in refusal.reasons() {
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
            Preemption::Off => return reasons,
            Preemption::Declined => {
                return format!(
                    "{reasons} preemption: not eligible due to preemptionPolicy=Never."
                );
            }
        }
        let preemption = histogram(
            [
                (
                    "No preemption victims found for incoming pod".to_owned(),
                    self.curable,
                ),
                (
                    "Preemption is not helpful for scheduling".to_owned(),
                    nodes - self.curable,
                ),
            ]
            .into_iter(),
        );
        format!("{reasons} preemption: 0/{nodes} nodes are available: {preemption}.")
    }
}
