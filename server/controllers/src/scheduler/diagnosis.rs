//! Builds the `FailedScheduling` message for an unschedulable pod, worded as in kube-scheduler.

use std::collections::BTreeMap;

use super::rejection::Rejection;

/// Whether a pod is allowed to preempt others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preemption {
    Possible,
    /// The pod has `preemptionPolicy: Never`.
    Never,
    /// The pod's scheduler profile disables preemption.
    Disabled,
}

/// The filter rejections of all nodes for one pod, counted by reason.
#[derive(Clone, Debug)]
pub(super) struct Diagnosis<'a> {
    nodes: usize,
    /// Each distinct reason for which a node was rejected, with the number of such nodes. The reasons are formatted as
    /// messages only on demand, because most pods find a node after a few rejections and never need a message.
    rejections: Vec<(Rejection<'a>, usize)>,
    resolvable: usize,
    preemption: Preemption,
    /// True if the pod has required pod affinity. Such a pod may become schedulable once other pods are placed later in
    /// the same scheduling pass.
    pub has_pod_affinity: bool,
}

fn histogram(counts: impl Iterator<Item = (String, usize)>) -> String {
    let mut lines: Vec<String> = counts
        .filter(|(_, n)| *n > 0)
        .map(|(reason, n)| format!("{n} {reason}"))
        .collect();
    // Sort by the whole string, including the leading count, as kube-scheduler does.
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
        let mut existing = self.rejections.iter_mut();
        match existing.find(|(existing, _)| existing.has_same_reasons(&rejection)) {
            Some((_, count)) => *count += 1,
            None => self.rejections.push((rejection, 1)),
        }
    }

    /// Returns the summary of why the nodes were rejected, without the preemption result.
    pub fn reasons(&self) -> String {
        let nodes = self.nodes;
        if nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }
        // A reason that applies to all nodes is reported alone, without a node count.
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

    /// Returns the full message: why the nodes were rejected, and why preemption does not help.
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
