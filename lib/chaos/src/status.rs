//! The status of an experiment, in Chaos Mesh's format: the chosen pods, the conditions, and the Events for them.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::status::FieldError;

use crate::annotations::INJECTED;
use crate::plan::Write;

/// Bounds the size of an experiment's status, and of the peer lists in a pod's annotation.
pub(crate) const MAX_PODS: usize = 500;
/// The phase of a record whose pod does not have the fault. The other phase is [`INJECTED`].
const NOT_INJECTED: &str = "Not Injected";

/// The selector that has chosen a pod.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// The pod was chosen by `spec.selector`.
    Source,
    /// The pod was chosen by the `spec.target` of a NetworkChaos.
    Target,
}

impl Role {
    /// Returns the value of `selectorKey` in a record.
    pub fn selector_key(self) -> &'static str {
        match self {
            Role::Source => ".",
            Role::Target => ".Target",
        }
    }
}

/// A chosen pod: an item of `status.experiment.containerRecords`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    /// The pod, as `NAMESPACE/NAME`.
    pub id: String,
    pub uid: String,
    selector_key: String,
    phase: String,
    injected_count: u64,
    recovered_count: u64,
}

impl Record {
    pub fn new(pod: &Value, role: Role) -> Record {
        Record {
            id: format!("{}/{}", meta::namespace(pod), meta::name(pod)),
            uid: meta::uid(pod).to_owned(),
            selector_key: role.selector_key().to_owned(),
            phase: NOT_INJECTED.to_owned(),
            injected_count: 0,
            recovered_count: 0,
        }
    }

    /// Returns the records in an experiment's status. There are none until the experiment has chosen its pods.
    pub fn all_of(experiment: &Value) -> Vec<Record> {
        Vec::deserialize(&experiment["status"]["experiment"]["containerRecords"])
            .unwrap_or_default()
    }

    fn pod_name(&self) -> Option<&str> {
        self.id.split('/').nth(1)
    }

    pub fn has_role(&self, role: Role) -> bool {
        self.selector_key == role.selector_key()
    }

    pub fn is_injected(&self) -> bool {
        self.phase == INJECTED
    }

    pub fn was_ever_injected(&self) -> bool {
        self.injected_count > 0
    }

    /// Sets the phase, and counts the injection or the recovery if the phase changes.
    pub fn set_injected(&mut self, is_injected: bool) {
        if is_injected && !self.is_injected() {
            self.injected_count += 1;
        } else if !is_injected && self.is_injected() {
            self.recovered_count += 1;
        }

        let phase = if is_injected { INJECTED } else { NOT_INJECTED };
        self.phase = phase.to_owned();
    }
}

/// Returns the names of the pods that an experiment has chosen, according to its status.
pub fn chosen_pods(experiment: &Value) -> Vec<String> {
    Record::all_of(experiment)
        .iter()
        .filter_map(Record::pod_name)
        .map(str::to_owned)
        .take(MAX_PODS)
        .collect()
}

/// The reason that an experiment does not have its effect. The message is the reason of the `AllInjected` condition.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    #[error("{0}")]
    InvalidSpec(Box<FieldError>),
    #[error("chaos experiments are not enabled in this namespace")]
    NamespaceNotEnabled,
    #[error("no pod matches the selector")]
    NoMatchingPod,
    #[error("no pod matches spec.target.selector")]
    NoMatchingTarget,
    #[error("no chosen pod has one of the containers in containerNames")]
    NoMatchingContainer,
    #[error("the pods at one end of the traffic have no IP address or no longer exist")]
    NoPeerAddress,
    #[error("{0} pods are selected, but the limit is {MAX_PODS}")]
    TooManyPods(usize),
    #[error("{pod}: the pod no longer exists")]
    PodGone { pod: String },
    /// The message comes from a pod annotation, so it is truncated.
    #[error("{pod}: {message:.500}")]
    InjectionFailed { pod: String, message: String },
}

/// The state of an experiment that its status reports.
pub(crate) struct ExperimentStatus {
    pub records: Vec<Record>,
    pub is_running: bool,
    pub is_paused: bool,
    pub problem: Option<Problem>,
}

impl ExperimentStatus {
    /// Returns the status update and the Events for the conditions that change, or nothing if the status is current.
    pub fn writes(&self, experiment: &Value) -> Vec<Write> {
        let stored = &experiment["status"];
        let status = self.to_json();
        if *stored == status {
            return Vec::new();
        }

        let patch = json!({"status": status});
        let mut writes = vec![Write::patch_object(experiment, "status", patch)];
        writes.extend(self.events(stored));
        writes
    }

    fn to_json(&self) -> Value {
        let has_records = !self.records.is_empty();
        let desired_phase = if self.is_running { "Run" } else { "Stop" };

        let mut status = json!({
            "conditions": [
                condition("Selected", has_records),
                self.injected_condition(),
                self.recovered_condition(),
                condition("Paused", self.is_paused),
            ],
            "experiment": {"desiredPhase": desired_phase},
        });
        if has_records {
            status["experiment"]["containerRecords"] = json!(self.records);
        }
        status
    }

    /// Returns the Events for the conditions that the stored status does not have yet.
    fn events(&self, stored: &Value) -> Vec<Write> {
        let is_new = |condition: Value| {
            let stored_conditions = stored["conditions"].as_array();
            stored_conditions.is_none_or(|conditions| !conditions.contains(&condition))
        };
        let count = self.records.len();
        let mut events = Vec::new();

        if is_new(self.injected_condition()) {
            if let Some(problem) = &self.problem {
                events.push(Write::Event {
                    warning: true,
                    reason: "Failed",
                    message: problem.to_string(),
                });
            }
            if self.are_all_injected() {
                events.push(Write::Event {
                    warning: false,
                    reason: "Applied",
                    message: format!("Injected the fault into {count} pod(s)"),
                });
            }
        }

        if self.are_all_recovered() && is_new(self.recovered_condition()) {
            events.push(Write::Event {
                warning: false,
                reason: "Recovered",
                message: format!("Removed the fault from {count} pod(s)"),
            });
        }
        events
    }

    fn injected_condition(&self) -> Value {
        let mut injected = condition("AllInjected", self.are_all_injected());
        if let Some(problem) = &self.problem {
            injected["reason"] = problem.to_string().into();
        }
        injected
    }

    fn recovered_condition(&self) -> Value {
        condition("AllRecovered", self.are_all_recovered())
    }

    fn are_all_injected(&self) -> bool {
        self.are_all_in_phase(INJECTED)
    }

    fn are_all_recovered(&self) -> bool {
        !self.is_running && self.are_all_in_phase(NOT_INJECTED)
    }

    fn are_all_in_phase(&self, phase: &str) -> bool {
        !self.records.is_empty() && self.records.iter().all(|record| record.phase == phase)
    }
}

fn condition(name: &str, is_true: bool) -> Value {
    let status = if is_true { "True" } else { "False" };
    json!({"type": name, "status": status})
}
