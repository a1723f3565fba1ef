//! A workload under diagnosis, with the observations of a run about it.

use std::ops::Deref;

use super::evidence::Evidence;
use crate::cause::Unschedulable;
use crate::manifests::{Autoscaler, Container};
use crate::{Application, FaultType, Impact, PlannedFault, Symptom, SymptomKind, Workload};

/// A workload, Job or CronJob that may have caused a failure. It dereferences to its manifest.
pub(super) struct Suspect<'a> {
    workload: Workload<'a>,
    /// The scenario's model of the workload.
    pub(super) application: Application,
    pub(super) evidence: &'a Evidence<'a>,
}

/// A fault, and its effect on one workload.
pub(super) struct Disruption<'a> {
    pub(super) fault: &'a PlannedFault,
    pub(super) impact: &'a Impact,
}

impl<'a> Deref for Suspect<'a> {
    type Target = Workload<'a>;

    fn deref(&self) -> &Workload<'a> {
        &self.workload
    }
}

impl<'a> Suspect<'a> {
    pub(super) fn new(evidence: &'a Evidence<'a>, workload: Workload<'a>) -> Suspect<'a> {
        Suspect {
            application: evidence.scenario.application(&workload.id),
            workload,
            evidence,
        }
    }

    pub(super) fn symptoms(&self) -> impl Iterator<Item = &'a Symptom> {
        self.evidence.symptoms_of(&self.id)
    }

    pub(super) fn symptom(&self, kind: &SymptomKind) -> Option<&'a Symptom> {
        self.symptoms().find(|symptom| symptom.kind == *kind)
    }

    pub(super) fn has_symptom(&self, kind: &SymptomKind) -> bool {
        self.symptom(kind).is_some()
    }

    /// Returns the scheduler's reasons, if a pod was unschedulable.
    pub(super) fn unschedulable(&self) -> Option<Unschedulable> {
        let message = self.evidence.timeline.unschedulable.get(&self.id)?;
        Some(Unschedulable::parse(message))
    }

    /// Returns true if requests had to wait for the workload's capacity or its CPU quota.
    pub(super) fn is_overloaded(&self) -> bool {
        self.evidence.timeline.queued.contains_key(&self.id)
            || self.has_symptom(&SymptomKind::Throttled)
    }

    /// Returns the IDs of the Services that the workload calls for each request.
    pub(super) fn called_services(&self) -> impl Iterator<Item = String> {
        let calls = self.application.calls.iter();
        let targets = calls.flat_map(|call| self.evidence.manifests.target(call));
        targets.map(|target| target.service)
    }

    pub(super) fn main_container(&self) -> Container<'a> {
        self.container(&self.application.container)
    }

    pub(super) fn autoscaler(&self) -> Option<Autoscaler<'a>> {
        self.evidence.manifests.autoscaler_of(self)
    }

    /// Returns true if the run has a fault of this type in the workload.
    pub(super) fn has_fault(&self, fault_type: FaultType) -> bool {
        let mut faults = self.evidence.faults.iter();
        faults.any(|fault| fault.fault_type == fault_type && fault.target == self.id)
    }

    /// Returns the faults that hit ready pods, in time order.
    pub(super) fn disruptions(&self) -> impl Iterator<Item = Disruption<'a>> {
        let faults = self.evidence.faults;
        let impacts = self.evidence.timeline.impacts.iter();
        impacts
            .filter(|impact| impact.workload == self.id)
            .filter_map(|impact| {
                let fault = faults.iter().find(|fault| fault.number == impact.fault)?;
                Some(Disruption { fault, impact })
            })
    }

    /// Returns the drains and rollouts that hit ready pods, in time order.
    pub(super) fn maintenance(&self) -> impl Iterator<Item = &'a PlannedFault> {
        self.disruptions()
            .map(|disruption| disruption.fault)
            .filter(|fault| fault.fault_type.is_maintenance())
    }
}
