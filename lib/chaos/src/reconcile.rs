//! The experiment controller, as a function from the current state to writes.
//!
//! The finalizer is stored before pods are chosen, and the choice is stored before any pod changes. A new leader
//! therefore continues with the same pods, and deleting an experiment always ends its faults.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_model::meta;

use crate::{
    Action, Experiment, FAULT_PREFIX, Fault, INJECTED, NetworkFault, PAUSE_ANNOTATION,
    RESULT_PREFIX,
};

const FINALIZER: &str = "chaos-mesh/records";
/// Bounds the size of an experiment's status, and of the peer lists in a pod's annotation.
const MAX_PODS: usize = 500;
const SELECTOR_KEYS: [&str; 2] = [".", ".Target"];
const NOT_INJECTED: &str = "Not Injected";

pub struct Inputs<'a> {
    pub experiment: &'a Value,
    /// Whether the namespace allows experiments.
    pub is_enabled: bool,
    /// The pods that [`chosen_pods`] names. If it names none, all pods of the namespace, or `None` to ask for them.
    pub pods: Option<&'a [Value]>,
    pub get_node: &'a dyn Fn(&str) -> Option<Value>,
    pub now: Timestamp,
}

/// A write in the experiment's namespace. Patches are JSON merge patches that contain their precondition.
#[derive(Debug, PartialEq)]
pub enum Write {
    PatchPod {
        name: String,
        patch: Value,
    },
    DeletePod {
        name: String,
        uid: String,
        grace_period_s: u64,
    },
    PatchExperiment {
        subresource: &'static str,
        patch: Value,
    },
    Event {
        warning: bool,
        reason: &'static str,
        message: String,
    },
}

#[derive(Debug, Default)]
pub struct Plan {
    /// The writes of the pods come first. The others must be skipped if one of those fails.
    pub writes: Vec<Write>,
    /// True if the experiment must be reconciled again with all pods of its namespace.
    pub needs_pods: bool,
    /// True if nothing more happens until the experiment is changed.
    pub is_finished: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    id: String,
    uid: String,
    selector_key: String,
    phase: String,
    injected_count: u64,
    recovered_count: u64,
}

fn records(experiment: &Value) -> Vec<Record> {
    Vec::deserialize(&experiment["status"]["experiment"]["containerRecords"]).unwrap_or_default()
}

/// Returns the names of the pods that an experiment has chosen.
pub fn chosen_pods(experiment: &Value) -> Vec<String> {
    records(experiment)
        .iter()
        .filter_map(|it| Some(it.id.split('/').nth(1)?.to_owned()))
        .take(MAX_PODS)
        .collect()
}

fn choose(spec: &Experiment, inputs: &Inputs, pods: &[Value]) -> Result<Vec<Record>, String> {
    let selectors = [
        Some(&spec.selector),
        spec.scope.as_ref().and_then(|it| it.target.as_ref()),
    ];
    let mut records = Vec::new();
    for (selector, key) in selectors.into_iter().flatten().zip(SELECTOR_KEYS) {
        let chosen = selector.choose(
            pods,
            inputs.get_node,
            &format!("{}{key}", meta::uid(inputs.experiment)),
        );
        if chosen.is_empty() {
            return Err("no pod matches the selector".into());
        }
        records.extend(chosen.into_iter().map(|pod| Record {
            id: format!("{}/{}", meta::namespace(pod), meta::name(pod)),
            uid: meta::uid(pod).into(),
            selector_key: key.into(),
            phase: NOT_INJECTED.into(),
            ..Record::default()
        }));
    }
    match records.len() {
        count if count > MAX_PODS => Err(format!(
            "{count} pods are selected, but the limit is {MAX_PODS}"
        )),
        _ => Ok(records),
    }
}

/// Returns the action for each chosen pod that needs one, by the pod's UID.
fn actions(
    spec: &Experiment,
    records: &[Record],
    pods: &BTreeMap<&str, &Value>,
) -> BTreeMap<String, Action> {
    let (Action::Network(fault), Some(scope)) = (&spec.action, &spec.scope) else {
        let pending = records
            .iter()
            .filter(|it| !spec.action.is_one_shot() || it.injected_count == 0);
        return pending
            .map(|it| (it.uid.clone(), spec.action.clone()))
            .collect();
    };

    let members = SELECTOR_KEYS.map(|key| {
        let side = records.iter().filter(|it| it.selector_key == key);
        side.filter_map(|it| pods.get(it.uid.as_str()).copied())
            .collect::<Vec<_>>()
    });
    let mut faults = BTreeMap::<String, NetworkFault>::new();
    for (side, pods) in scope
        .sides(fault, &members[0], &members[1])
        .iter()
        .zip(members)
    {
        for pod in pods
            .iter()
            .filter(|_| !(side.egress.is_empty() && side.ingress.is_empty()))
        {
            let merged = faults
                .entry(meta::uid(pod).into())
                .or_insert_with(|| fault.clone());
            merged.egress.extend_from_slice(&side.egress);
            merged.ingress.extend_from_slice(&side.ingress);
        }
    }

    faults
        .into_iter()
        .map(|(uid, it)| (uid, Action::Network(it)))
        .collect()
}

/// Plans the write that gives a pod its fault, or removes it. Returns the result of the fault, if it is known.
fn sync_pod<'a>(
    pod: &'a Value,
    id: &str,
    fault: Option<Fault>,
    writes: &mut Vec<Write>,
) -> Option<&'a str> {
    let name = meta::name(pod).to_owned();
    let uid = meta::uid(pod).to_owned();
    if let Some(Action::PodKill { grace_period_s }) = fault.as_ref().map(|it| &it.action) {
        writes.push(Write::DeletePod {
            name,
            uid,
            grace_period_s: *grace_period_s,
        });
        return Some(INJECTED);
    }
    let [fault_key, result_key] =
        [FAULT_PREFIX, RESULT_PREFIX].map(|prefix| format!("{prefix}{id}"));
    let desired = fault.map(|it| json!(it).to_string());
    let result = meta::annotation(pod, &result_key);
    if meta::annotation(pod, &fault_key) != desired.as_deref() {
        let patch = json!({"metadata": {"uid": uid, "annotations": {fault_key: desired, result_key: null}}});
        writes.push(Write::PatchPod { name, patch });
    }
    result
}

fn patch_experiment(experiment: &Value, subresource: &'static str, mut patch: Value) -> Write {
    patch["metadata"]["resourceVersion"] = meta::resource_version(experiment).into();
    Write::PatchExperiment { subresource, patch }
}

fn set_finalizer(experiment: &Value, is_needed: bool) -> Option<Write> {
    let (own, mut finalizers): (Vec<_>, Vec<_>) = meta::finalizers(experiment)
        .into_iter()
        .partition(|it| it == FINALIZER);
    finalizers.extend(is_needed.then(|| FINALIZER.to_owned()));
    (own.is_empty() == is_needed).then(|| {
        patch_experiment(
            experiment,
            "",
            json!({"metadata": {"finalizers": finalizers}}),
        )
    })
}

/// The contents of an experiment's status.
struct Progress {
    records: Vec<Record>,
    is_running: bool,
    is_paused: bool,
    /// Why the experiment does not have its effect.
    problem: Option<String>,
}

impl Progress {
    /// Plans the status update and the events for the conditions that change.
    fn publish(&self, experiment: &Value, writes: &mut Vec<Write>) {
        let all =
            |phase| !self.records.is_empty() && self.records.iter().all(|it| it.phase == phase);
        let condition =
            |name, holds| json!({"type": name, "status": if holds { "True" } else { "False" }});
        let is_injected = all(INJECTED);
        let is_recovered = all(NOT_INJECTED) && !self.is_running;
        let mut injected = condition("AllInjected", is_injected);
        let recovered = condition("AllRecovered", is_recovered);
        if let Some(problem) = &self.problem {
            injected["reason"] = json!(problem);
        }

        let mut status = json!({
            "conditions": [condition("Selected", !self.records.is_empty()), injected, recovered, condition("Paused", self.is_paused)],
            "experiment": {"desiredPhase": if self.is_running { "Run" } else { "Stop" }},
        });
        if !self.records.is_empty() {
            status["experiment"]["containerRecords"] = json!(self.records);
        }

        let old = &experiment["status"];
        if *old == status {
            return;
        }
        writes.push(patch_experiment(
            experiment,
            "status",
            json!({"status": status}),
        ));

        let count = self.records.len();
        for (condition, reason, message) in [
            (&injected, "Failed", self.problem.clone()),
            (
                &injected,
                "Applied",
                is_injected.then(|| format!("Injected the fault into {count} pod(s)")),
            ),
            (
                &recovered,
                "Recovered",
                is_recovered.then(|| format!("Removed the fault from {count} pod(s)")),
            ),
        ] {
            if let Some(message) = message.filter(|_| {
                !old["conditions"]
                    .as_array()
                    .is_some_and(|all| all.contains(condition))
            }) {
                writes.push(Write::Event {
                    warning: reason == "Failed",
                    reason,
                    message,
                });
            }
        }
    }
}

pub fn reconcile(inputs: &Inputs) -> Plan {
    let object = inputs.experiment;
    let mut plan = Plan::default();
    let is_deleted = meta::deletion_timestamp(object).is_some();
    if !is_deleted && let Some(write) = set_finalizer(object, true) {
        plan.writes.push(write);
        return plan;
    }

    let parsed = Experiment::parse(object);
    let spec = parsed.as_ref().ok();
    let created = meta::creation_timestamp(object)
        .parse::<Timestamp>()
        .unwrap_or_default();
    let until = spec
        .and_then(|it| created.checked_add(it.duration).ok())
        .unwrap_or_default();
    let is_paused = meta::annotation(object, PAUSE_ANNOTATION) == Some("true");
    let is_due = !is_deleted && !is_paused && inputs.now < until;
    let running = spec.filter(|_| is_due && inputs.is_enabled);
    let mut progress = Progress {
        records: records(object),
        is_running: running.is_some(),
        is_paused,
        problem: match &parsed {
            Err(error) => Some(error.to_string()),
            Ok(_) => (is_due && !inputs.is_enabled)
                .then(|| "chaos experiments are not enabled in this namespace".into()),
        },
    };

    let is_one_shot = spec.is_some_and(|it| it.action.is_one_shot());
    if let Some(spec) = running.filter(|_| progress.records.is_empty()) {
        match inputs.pods.map(|pods| choose(spec, inputs, pods)) {
            None => {
                return Plan {
                    needs_pods: true,
                    ..plan
                };
            }
            Some(Ok(records)) => progress.records = records,
            Some(Err(problem)) => progress.problem = Some(problem),
        }
    } else {
        let pods: BTreeMap<_, _> = inputs
            .pods
            .into_iter()
            .flatten()
            .map(|it| (meta::uid(it), it))
            .collect();
        let actions = running
            .map(|it| actions(it, &progress.records, &pods))
            .unwrap_or_default();
        for record in &mut progress.records {
            let experiment = format!("{}/{}", meta::kind(object), meta::name(object));
            let fault = actions.get(&record.uid).cloned().map(|action| Fault {
                experiment,
                until,
                action,
            });
            let is_affected = fault.is_some();
            let result = match pods.get(record.uid.as_str()) {
                Some(pod) => sync_pod(pod, meta::uid(object), fault, &mut plan.writes),
                None if is_one_shot => Some(INJECTED),
                None => Some("the pod no longer exists"),
            };
            let was_injected = record.phase == INJECTED;
            let is_injected = was_injected && is_one_shot
                || running.is_some() && (!is_affected || result == Some(INJECTED));
            if let Some(error) = result.filter(|_| running.is_some() && !is_injected) {
                progress
                    .problem
                    .get_or_insert(format!("{}: {error:.500}", record.id));
            }
            record.injected_count += u64::from(is_injected && !was_injected);
            record.recovered_count += u64::from(was_injected && !is_injected);
            record.phase = if is_injected { INJECTED } else { NOT_INJECTED }.into();
        }
        plan.is_finished = !is_due || is_one_shot && running.is_some() && actions.is_empty();
    }

    match is_deleted {
        true => plan.writes.extend(set_finalizer(object, false)),
        false => progress.publish(object, &mut plan.writes),
    }
    plan.is_finished &= plan.writes.is_empty();
    plan
}
