//! The inputs and the timeline of a failed run, as the diagnosis rules read them.

use serde_json::Value;

use super::Suspect;
use crate::{
    Manifests, Millis, PlannedFault, Run, Scenario, Second, Symptom, SymptomKind, Timeline, mesh,
};

pub(super) struct Evidence<'a> {
    pub(super) manifests: &'a Manifests,
    pub(super) scenario: &'a Scenario,
    pub(super) faults: &'a [PlannedFault],
    pub(super) timeline: &'a Timeline,
    /// The timeline without faults from which this one continues.
    pub(super) steady: Option<&'a Timeline>,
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

    /// Returns true if a Service or an entry point did not recover while the lost nodes stayed away.
    pub(super) fn needs_lost_node(&self, service: &str) -> bool {
        self.symptoms_of(service)
            .any(|symptom| symptom.kind == SymptomKind::NeedsLostNode)
    }

    /// Returns the symptoms of workloads, Jobs and CronJobs.
    pub(super) fn workload_symptoms(&self) -> impl Iterator<Item = (Suspect<'_>, &Symptom)> {
        self.timeline.symptoms.iter().filter_map(|symptom| {
            let owner = self.manifests.pod_owner(&symptom.subject)?;
            Some((Suspect::new(self, owner), symptom))
        })
    }

    /// Returns the workloads behind a Service or an entry point.
    pub(super) fn workloads_behind(&self, service: &str) -> impl Iterator<Item = Suspect<'_>> {
        let workloads = self.manifests.workloads_behind(service).into_iter();
        workloads.map(|workload| Suspect::new(self, workload))
    }

    /// Returns the Service with this ID, or the route of the entry point with this URL.
    pub(super) fn destination(&self, id: &str) -> &'a Value {
        let object = match self.manifests.entry_point(id) {
            Some(entry) => self.manifests.object(&entry.route_kind, &entry.route),
            None => self.manifests.object("Service", id),
        };
        object.unwrap_or(&Value::Null)
    }

    /// Returns true if requests may fail during one of the run's faults.
    pub(super) fn allows_outage(&self) -> bool {
        self.faults.iter().any(|fault| fault.allows_outage)
    }

    /// Returns true if the run has no faults other than drains and rollouts.
    pub(super) fn has_only_maintenance(&self) -> bool {
        self.faults
            .iter()
            .all(|fault| fault.fault_type.is_maintenance())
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
}
