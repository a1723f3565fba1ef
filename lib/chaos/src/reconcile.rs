//! The experiment controller, as a function from the current state to writes.
//!
//! The finalizer is stored before pods are chosen, and the choice is stored before any pod changes. A new leader
//! therefore continues with the same pods, and deleting an experiment always ends its faults.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use trireme_model::meta;

use crate::annotations::{self, FAULT_PREFIX, INJECTED, RESULT_PREFIX};
use crate::experiment::Experiment;
use crate::fault::{Action, Fault};
use crate::network::NetworkFault;
use crate::peers::Peers;
use crate::plan::{Plan, Write};
use crate::status::{ExperimentStatus, MAX_PODS, Problem, Record, Role};

const FINALIZER: &str = "chaos-mesh/records";
/// The time that the nodes get to remove the faults of a deleted experiment before `kubectl delete` returns. Waiting for
/// their confirmation would let an unreachable node block the deletion. The deletion time is rounded down to a second.
const RECOVERY_TIME: SignedDuration = SignedDuration::from_secs(2);

/// The state from which [`reconcile`] decides.
pub struct Inputs<'a> {
    /// The experiment object, with its status.
    pub experiment: &'a Value,
    /// True if the experiment's namespace [allows experiments](crate::is_enabled).
    pub is_enabled: bool,
    /// The existing pods among those that [`chosen_pods`](crate::chosen_pods) names.
    ///
    /// If it names none, these are all pods of the namespace. The caller can then pass `None`, and list the pods only
    /// if the plan [needs them](Plan::needs_pods).
    pub pods: Option<&'a [Value]>,
    /// Returns the Node object with the given name, if it exists.
    pub get_node: &'a dyn Fn(&str) -> Option<Value>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the next writes for an experiment. Execute them and call the function again, until the plan
/// [is finished](Plan::is_finished).
pub fn reconcile(inputs: &Inputs) -> Plan {
    let object = inputs.experiment;
    let mut plan = Plan::default();

    let is_deleted = meta::deletion_timestamp(object).is_some();
    if !is_deleted && !has_finalizer(object) {
        plan.writes.push(add_finalizer(object));
        return plan;
    }

    let (spec, mut problem) = match Experiment::parse(object) {
        Ok(spec) => (Some(spec), None),
        Err(error) => (None, Some(Problem::InvalidSpec(error))),
    };
    let until = end_time(object, spec.as_ref());
    let is_paused = annotations::is_paused(object);
    let should_run = !is_deleted && !is_paused && inputs.now < until;
    if should_run && !inputs.is_enabled {
        problem.get_or_insert(Problem::NamespaceNotEnabled);
    }

    let running_spec = spec.as_ref().filter(|_| should_run && inputs.is_enabled);
    let mut status = ExperimentStatus {
        records: Record::all_of(object),
        is_running: running_spec.is_some(),
        is_paused,
        problem,
    };

    if let Some(spec) = running_spec
        && status.records.is_empty()
    {
        let Some(pods) = inputs.pods else {
            plan.needs_pods = true;
            return plan;
        };
        match choose_pods(spec, inputs, pods) {
            Ok(records) => status.records = records,
            Err(problem) => status.problem = Some(problem),
        }
    } else {
        let pods = pods_by_uid(inputs.pods.unwrap_or_default());
        let injection = Injection {
            experiment: object,
            until,
            is_one_shot: spec.as_ref().is_some_and(|spec| spec.action.is_one_shot()),
            actions: match running_spec {
                Some(spec) => pending_actions(spec, &status.records, &pods),
                None => BTreeMap::new(),
            },
            pods,
        };
        plan.writes = injection.sync_pods(&mut status);

        let has_fired = injection.is_one_shot && status.is_running && injection.actions.is_empty();
        plan.is_finished = !should_run || has_fired;
    }

    if !is_deleted {
        plan.writes.extend(status.writes(object));
    } else if is_recovering(object, inputs.now) {
        plan.is_finished = false;
    } else if has_finalizer(object) {
        plan.writes.push(remove_finalizer(object));
    }
    plan.is_finished &= plan.writes.is_empty();
    plan
}

/// Returns the time at which an experiment's faults end. For an invalid experiment, that is the Unix epoch.
fn end_time(object: &Value, spec: Option<&Experiment>) -> Timestamp {
    let created: Timestamp = meta::creation_timestamp(object).parse().unwrap_or_default();
    spec.and_then(|spec| created.checked_add(spec.duration).ok())
        .unwrap_or_default()
}

/// Returns true if an experiment has no faults, and cannot inject any even if it is resumed.
pub(crate) fn has_ended(object: &Value, now: Timestamp) -> bool {
    let spec = Experiment::parse(object).ok();
    let has_expired = now >= end_time(object, spec.as_ref());
    let records = Record::all_of(object);

    if spec.is_some_and(|spec| spec.action.is_one_shot()) {
        has_expired || (!records.is_empty() && records.iter().all(Record::is_injected))
    } else {
        has_expired && !records.iter().any(Record::is_injected)
    }
}

/// Returns true if an experiment has just been deleted while it had faults.
fn is_recovering(object: &Value, now: Timestamp) -> bool {
    let deleted = meta::deletion_timestamp(object).and_then(|text| text.parse().ok());
    deleted.is_some_and(|time| now.duration_since(time).abs() < RECOVERY_TIME)
        && !has_ended(object, now)
        && Record::all_of(object).iter().any(Record::is_injected)
}

fn has_finalizer(experiment: &Value) -> bool {
    meta::finalizers(experiment)
        .iter()
        .any(|finalizer| finalizer == FINALIZER)
}

fn add_finalizer(experiment: &Value) -> Write {
    let mut finalizers = meta::finalizers(experiment);
    finalizers.push(FINALIZER.to_owned());
    set_finalizers(experiment, finalizers)
}

fn remove_finalizer(experiment: &Value) -> Write {
    let mut finalizers = meta::finalizers(experiment);
    finalizers.retain(|finalizer| finalizer != FINALIZER);
    set_finalizers(experiment, finalizers)
}

fn set_finalizers(experiment: &Value, finalizers: Vec<String>) -> Write {
    let patch = json!({"metadata": {"finalizers": finalizers}});
    Write::patch_object(experiment, "", patch)
}

/// Chooses the pods of `spec.selector`, and those of `spec.target` if the experiment has one.
fn choose_pods(spec: &Experiment, inputs: &Inputs, pods: &[Value]) -> Result<Vec<Record>, Problem> {
    let mut selectors = vec![(Role::Source, &spec.selector)];
    if let Some(target) = spec.peers.as_ref().and_then(|peers| peers.target.as_ref()) {
        selectors.push((Role::Target, target));
    }

    let mut records = Vec::new();
    for (role, selector) in selectors {
        let seed = format!("{}{}", meta::uid(inputs.experiment), role.selector_key());
        let mut chosen = selector.choose(pods, inputs.get_node, &seed);
        if chosen.is_empty() {
            return Err(match role {
                Role::Source => Problem::NoMatchingPod,
                Role::Target => Problem::NoMatchingTarget,
            });
        }

        chosen.retain(|pod| spec.matches_containers(pod));
        if chosen.is_empty() {
            return Err(Problem::NoMatchingContainer);
        }
        records.extend(chosen.into_iter().map(|pod| Record::new(pod, role)));
    }

    if records.len() > MAX_PODS {
        return Err(Problem::TooManyPods(records.len()));
    }
    Ok(records)
}

type PodsByUid<'a> = BTreeMap<&'a str, &'a Value>;

fn pods_by_uid(pods: &[Value]) -> PodsByUid<'_> {
    pods.iter().map(|pod| (meta::uid(pod), pod)).collect()
}

/// Returns the action for each chosen pod that needs one, by the pod's UID.
fn pending_actions(
    spec: &Experiment,
    records: &[Record],
    pods: &PodsByUid,
) -> BTreeMap<String, Action> {
    if let Action::Network(fault) = &spec.action
        && let Some(peers) = &spec.peers
    {
        return network_actions(fault, peers, records, pods);
    }

    records
        .iter()
        .filter(|record| !(spec.action.is_one_shot() && record.was_ever_injected()))
        .map(|record| {
            let action = match pods.get(record.uid.as_str()) {
                Some(pod) => spec.action_for(pod),
                None => spec.action.clone(),
            };
            (record.uid.clone(), action)
        })
        .collect()
}

/// Returns the action for each pod whose packets a NetworkChaos affects, by the pod's UID.
fn network_actions(
    fault: &NetworkFault,
    peers: &Peers,
    records: &[Record],
    pods: &PodsByUid,
) -> BTreeMap<String, Action> {
    let sources = pods_with_role(Role::Source, records, pods);
    let targets = pods_with_role(Role::Target, records, pods);
    let sides = [
        (&sources, peers.fault_for_sources(fault, &targets)),
        (&targets, peers.fault_for_targets(fault, &sources)),
    ];

    // A pod that both selectors have chosen gets the peers of both sides.
    let mut faults = BTreeMap::<String, NetworkFault>::new();
    for (side_pods, side_fault) in sides {
        if !side_fault.has_peers() {
            continue;
        }
        for pod in side_pods {
            let uid = meta::uid(pod).to_owned();
            let merged = faults.entry(uid).or_insert_with(|| fault.clone());
            merged.egress.extend_from_slice(&side_fault.egress);
            merged.ingress.extend_from_slice(&side_fault.ingress);
        }
    }

    faults
        .into_iter()
        .map(|(uid, fault)| (uid, Action::Network(fault)))
        .collect()
}

fn pods_with_role<'a>(role: Role, records: &[Record], pods: &PodsByUid<'a>) -> Vec<&'a Value> {
    records
        .iter()
        .filter(|record| record.has_role(role))
        .filter_map(|record| pods.get(record.uid.as_str()).copied())
        .collect()
}

/// The result of injecting a fault into one pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome<'a> {
    /// The node has not reported a result yet.
    Pending,
    Injected,
    /// The node has reported this error message.
    Failed(&'a str),
    PodGone,
}

impl Outcome<'_> {
    fn problem(self, record: &Record) -> Option<Problem> {
        match self {
            Outcome::Pending | Outcome::Injected => None,
            Outcome::Failed(message) => Some(Problem::InjectionFailed {
                pod: record.id.clone(),
                message: message.to_owned(),
            }),
            Outcome::PodGone => Some(Problem::PodGone {
                pod: record.id.clone(),
            }),
        }
    }
}

/// The faults that the chosen pods of an experiment should have now.
struct Injection<'a> {
    experiment: &'a Value,
    until: Timestamp,
    is_one_shot: bool,
    /// The actions by pod UID. A chosen pod that has no action must not have the fault.
    actions: BTreeMap<String, Action>,
    pods: PodsByUid<'a>,
}

impl<'a> Injection<'a> {
    /// Returns the writes that add or remove the fault of each chosen pod, and updates `status` with the nodes'
    /// results.
    fn sync_pods(&self, status: &mut ExperimentStatus) -> Vec<Write> {
        // A NetworkChaos can need no fault at one end of the traffic, but it has no effect without any fault.
        let has_effect = self.is_one_shot || !self.actions.is_empty();
        if status.is_running && !has_effect {
            status.problem = Some(Problem::NoPeerAddress);
        }

        let mut writes = Vec::new();
        for record in &mut status.records {
            let action = self.actions.get(&record.uid);
            let outcome = match self.pods.get(record.uid.as_str()) {
                Some(pod) => self.sync_pod(pod, action, &mut writes),
                // A one-shot action has nothing left to kill.
                None if self.is_one_shot => Outcome::Injected,
                None => Outcome::PodGone,
            };

            let has_fired = self.is_one_shot && record.is_injected();
            let is_in_effect = has_effect && (action.is_none() || outcome == Outcome::Injected);
            record.set_injected(has_fired || (status.is_running && is_in_effect));

            if status.is_running && !record.is_injected() && status.problem.is_none() {
                status.problem = outcome.problem(record);
            }
        }
        writes
    }

    /// Plans the write that applies `action` to a pod, or that removes the pod's fault if there is no action.
    fn sync_pod(
        &self,
        pod: &'a Value,
        action: Option<&Action>,
        writes: &mut Vec<Write>,
    ) -> Outcome<'a> {
        let name = meta::name(pod).to_owned();
        let uid = meta::uid(pod).to_owned();
        if let Some(&Action::PodKill { grace_period_s }) = action {
            writes.push(Write::DeletePod {
                name,
                uid,
                grace_period_s,
            });
            return Outcome::Injected;
        }

        let experiment_uid = meta::uid(self.experiment);
        let fault_key = format!("{FAULT_PREFIX}{experiment_uid}");
        let result_key = format!("{RESULT_PREFIX}{experiment_uid}");
        let outcome = match meta::annotation(pod, &result_key) {
            None => Outcome::Pending,
            Some(INJECTED) => Outcome::Injected,
            Some(message) => Outcome::Failed(message),
        };

        let desired = action.map(|action| self.fault_annotation(action));
        if meta::annotation(pod, &fault_key) != desired.as_deref() {
            let annotations = json!({fault_key: desired, result_key: null});
            let patch = json!({"metadata": {"uid": uid, "annotations": annotations}});
            writes.push(Write::PatchPod { name, patch });
        }
        outcome
    }

    fn fault_annotation(&self, action: &Action) -> String {
        let kind = meta::kind(self.experiment);
        let name = meta::name(self.experiment);
        let fault = Fault {
            experiment: format!("{kind}/{name}"),
            until: self.until,
            action: action.clone(),
        };
        json!(fault).to_string()
    }
}
