//! The inputs and the timeline of a failed run, as the diagnosis rules read them.

use serde_json::Value;

use crate::manifests::Container;
use crate::{
    Application, FaultType, Impact, Manifests, Millis, PlannedFault, Run, Scenario, Second,
    Symptom, SymptomKind, Timeline, Workload, mesh,
};

pub(super) struct Evidence<'a> {
    pub(super) manifests: &'a Manifests,
    pub(super) scenario: &'a Scenario,
    pub(super) faults: &'a [PlannedFault],
    pub(super) timeline: &'a Timeline,
    /// The timeline without faults from which this one continues.
    pub(super) steady: Option<&'a Timeline>,
}

/// A fault, and its effect on one workload.
pub(super) struct Disruption<'a> {
    pub(super) fault: &'a PlannedFault,
    pub(super) impact: &'a Impact,
}

/// Returns the index of the second that contains a time.
pub(super) fn second_of(time: Millis) -> usize {
    (time.0 / 1000) as usize
}

impl<'a> Evidence<'a> {
    pub(super) fn new(
        manifests: &'a Manifests,
        scenario: &'a Scenario,
        run: &'a Run,
        steady: Option<&'a Run>,
    ) -> Self {
        Evidence {
            manifests,
            scenario,
            faults: &run.faults,
            timeline: &run.timeline,
            steady: steady.map(|run| &run.timeline),
        }
    }

    pub(super) fn symptoms_of(&self, subject: &str) -> impl Iterator<Item = &'a Symptom> {
        self.timeline
            .symptoms
            .iter()
            .filter(move |symptom| symptom.subject == subject)
    }

    pub(super) fn symptom(&self, subject: &str, kind: &SymptomKind) -> Option<&'a Symptom> {
        self.symptoms_of(subject)
            .find(|symptom| symptom.kind == *kind)
    }

    pub(super) fn has_symptom(&self, subject: &str, kind: &SymptomKind) -> bool {
        self.symptom(subject, kind).is_some()
    }

    /// Returns true if a Service or an entry point did not recover while the lost nodes stayed away.
    pub(super) fn needs_lost_node(&self, service: &str) -> bool {
        self.has_symptom(service, &SymptomKind::NeedsLostNode)
    }

    /// Returns the symptoms of workloads, Jobs and CronJobs.
    pub(super) fn workload_symptoms(&self) -> impl Iterator<Item = (Workload<'a>, &'a Symptom)> {
        let symptoms = self.timeline.symptoms.iter();
        symptoms.filter_map(|symptom| Some((self.manifests.pod_owner(&symptom.subject)?, symptom)))
    }

    /// Returns true if requests to a workload had to wait for its capacity or its CPU quota.
    pub(super) fn is_overloaded(&self, workload: &str) -> bool {
        self.timeline.queued.contains_key(workload)
            || self.has_symptom(workload, &SymptomKind::Throttled)
    }

    pub(super) fn application(&self, workload: &Workload) -> Application {
        self.scenario.application(&workload.id)
    }

    /// Returns the IDs of the Services that a workload calls for each request.
    pub(super) fn called_services(&self, workload: &Workload) -> Vec<String> {
        let calls = self.application(workload).calls;
        let targets = calls.iter().flat_map(|call| self.manifests.target(call));
        targets.map(|target| target.service).collect()
    }

    pub(super) fn main_container<'w>(&self, workload: &Workload<'w>) -> Container<'w> {
        workload.container(&self.application(workload).container)
    }

    /// Returns the Service with this ID, or the route of the entry point with this URL.
    pub(super) fn destination(&self, id: &str) -> &'a Value {
        let object = match self.manifests.entry_point(id) {
            Some(entry) => self.manifests.object(&entry.route_kind, &entry.route),
            None => self.manifests.object("Service", id),
        };
        object.unwrap_or(&Value::Null)
    }

    /// Returns true if the run has a fault of this type in a workload.
    pub(super) fn has_fault(&self, fault_type: FaultType, workload: &Workload) -> bool {
        self.faults
            .iter()
            .any(|fault| fault.fault_type == fault_type && fault.target == workload.id)
    }

    /// Returns true if the run has no faults other than drains and rollouts.
    pub(super) fn has_only_maintenance(&self) -> bool {
        self.faults
            .iter()
            .all(|fault| fault.fault_type.is_maintenance())
    }

    /// Returns the drains and rollouts that hit ready pods of a workload, in time order.
    pub(super) fn maintenance_of(
        &self,
        workload: &Workload,
    ) -> impl Iterator<Item = &'a PlannedFault> + use<'a> {
        self.disruptions(&workload.id)
            .into_iter()
            .map(|disruption| disruption.fault)
            .filter(|fault| fault.fault_type.is_maintenance())
    }

    /// Returns a phrase that names the run's only fault, with a leading space. It is empty if there are several.
    pub(super) fn occasion(&self) -> String {
        match self.faults {
            [] => " without a fault".into(),
            [fault] => format!(" during the {fault}"),
            _ => String::new(),
        }
    }

    /// Returns the seconds before the first fault, and at least the first second.
    pub(super) fn seconds_before_faults(&self) -> &'a [Second] {
        let seconds = &self.timeline.seconds;
        let end = self
            .faults
            .first()
            .map_or(usize::MAX, |fault| second_of(fault.at).max(1));
        &seconds[..end.min(seconds.len())]
    }

    /// Returns the seconds from the start of a drain or a rollout until the next fault that is neither.
    pub(super) fn seconds_of(&self, fault: &PlannedFault) -> &'a [Second] {
        let seconds = &self.timeline.seconds;
        let next = self
            .faults
            .iter()
            .find(|other| other.at > fault.at && !other.fault_type.is_maintenance());
        let end = next
            .map_or(usize::MAX, |next| second_of(next.at))
            .min(seconds.len());
        seconds.get(second_of(fault.at)..end).unwrap_or_default()
    }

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

/// Returns the number of ready pods of a workload in each second.
pub(super) fn ready_counts(seconds: &[Second], workload: &str) -> impl Iterator<Item = u64> {
    seconds
        .iter()
        .filter_map(move |second| second.ready.get(workload).copied())
}
