//! The inputs and the timeline of a failed run, as the diagnosis rules read them.

use crate::{Impact, Manifests, PlannedFault, Scenario, Timeline, mesh};

pub(super) struct Evidence<'a> {
    pub(super) manifests: &'a Manifests,
    pub(super) scenario: &'a Scenario,
    pub(super) faults: &'a [PlannedFault],
    pub(super) timeline: &'a Timeline,
}

/// A fault, and its effect on one workload.
pub(super) struct Disruption<'a> {
    pub(super) fault: &'a PlannedFault,
    pub(super) impact: &'a Impact,
}

impl<'a> Evidence<'a> {
    /// Adds up the named proxy statistics of a Service over the whole run.
    pub(super) fn mesh_total(&self, service: &str, names: &[&str]) -> u64 {
        mesh::total(&self.timeline.seconds, service, names)
    }

    /// Returns the faults that hit ready pods of a workload, in time order.
    pub(super) fn disruptions(&self, workload: &str) -> Vec<Disruption<'a>> {
        self.timeline
            .impacts
            .iter()
            .filter(|impact| impact.workload == workload)
            .filter_map(|impact| {
                let fault = self
                    .faults
                    .iter()
                    .find(|fault| fault.number == impact.fault)?;
                Some(Disruption { fault, impact })
            })
            .collect()
    }
}
