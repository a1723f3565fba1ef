//! PodGroup status controller. For the built-in PodGroup, reports whether its pods are scheduled. For the
//! scheduler-plugins (coscheduling) PodGroup, reports its phase and pod counts. The scheduler itself reports why a pod
//! is unschedulable, in the pod's conditions.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use crate::encoding::truncate_to_seconds;
use crate::pod::{Pod, condition, node_of, phase_of};
use crate::pod_group::placed_in_group;
use crate::view::{Object, PodGroup, View, group_of};

const NAME: &str = "pod-group-controller";
const SCHEDULED: &str = "PodGroupScheduled";

const KINDS: [&Kind; 2] = [kinds::POD_GROUP, kinds::COSCHEDULING_POD_GROUP];

pub(crate) struct PodGroupController;

impl Controller for PodGroupController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if KINDS.contains(&kind) {
            return after.map(Object::key).into_iter().collect();
        }
        let pods = [before, after].into_iter().flatten();
        let groups = pods.filter_map(|object| group_of(object.pod()?));
        let mut keys: Vec<ObjectKey> = groups.map(|(_, key)| key).collect();
        keys.dedup();
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        for kind in KINDS {
            let Some(group) = view.pod_group(kind, key) else {
                continue;
            };
            let old = &group.object["status"];
            let new = match kind == kinds::POD_GROUP {
                true => scheduling_status(view, key, group, old),
                false => coscheduling_status(view, key, group, old),
            };
            if new != *old {
                let mut object = group.object.clone();
                object["apiVersion"] = kind.api_version().into();
                object["kind"] = kind.kind().into();
                object["status"] = new;
                let action = Action::UpdateStatus {
                    kind: kind.clone(),
                    object,
                };
                plan.push(Intent::new(
                    NAME,
                    "the status of the PodGroup's pods changed",
                    action,
                ));
            }
        }
        plan
    }
}

/// Returns the status with the `PodGroupScheduled` condition updated. Once true, the condition stays true.
fn scheduling_status(view: &View, key: &ObjectKey, group: &PodGroup, old: &Value) -> Value {
    let mut conditions = old["conditions"].as_array().cloned().unwrap_or_default();
    let existing = conditions
        .iter()
        .position(|condition| condition["type"] == SCHEDULED);
    let existing_status = existing.map(|at| &conditions[at]["status"]);
    if existing_status.is_some_and(|status| status == "True") {
        return old.clone();
    }

    let placed = placed_in_group(view, kinds::POD_GROUP, key);
    let (status, reason, message) = if placed >= group.min_members {
        let message = format!(
            "{placed} pods of the group are scheduled, and the required minimum is {}",
            group.min_members
        );
        ("True", "Scheduled", message)
    } else if let Some(message) = unschedulable_message(view, key) {
        ("False", "Unschedulable", message)
    } else {
        return old.clone();
    };

    let since = match existing {
        Some(at) if conditions[at]["status"] == status => {
            conditions[at]["lastTransitionTime"].clone()
        }
        _ => time(view.now()),
    };
    let condition = json!({
        "type": SCHEDULED, "status": status, "reason": reason, "message": message, "lastTransitionTime": since,
    });
    match existing {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }

    let mut new = old.clone();
    new["conditions"] = conditions.into();
    new
}

/// Returns the `PodScheduled` message of the group's first unschedulable pod.
fn unschedulable_message(view: &View, key: &ObjectKey) -> Option<String> {
    let pods = view.pods_in(kinds::POD_GROUP, key);
    let mut waiting = pods.filter(|pod| node_of(pod).is_none());
    waiting.find_map(|pod| {
        let scheduled = condition(pod, "PodScheduled")?;
        let waits = scheduled.reason == Some("Unschedulable");
        waits.then(|| scheduled.message.unwrap_or_default().to_owned())
    })
}

/// Returns the status of a coscheduling PodGroup, with the phases that the scheduler-plugins controller uses.
fn coscheduling_status(view: &View, key: &ObjectKey, group: &PodGroup, old: &Value) -> Value {
    let phase = old["phase"].as_str().unwrap_or_default();
    if ["Finished", "Failed"].contains(&phase) {
        return old.clone();
    }
    let pods: Vec<&Arc<Pod>> = view.pods_in(kinds::COSCHEDULING_POD_GROUP, key).collect();
    let count = |phase: &str| pods.iter().filter(|pod| phase_of(pod) == phase).count();
    let running = count("Running");
    let succeeded = count("Succeeded");
    let failed = count("Failed");
    let min_members = group.min_members;
    let phase = if pods.len() < min_members {
        "Pending"
    } else if succeeded >= min_members {
        "Finished"
    } else if failed > 0 && failed + running + succeeded >= min_members {
        "Failed"
    } else if running + succeeded >= min_members {
        "Running"
    } else {
        "Scheduling"
    };

    let mut status = json!({"phase": phase});
    for (field, count) in [
        ("running", running),
        ("succeeded", succeeded),
        ("failed", failed),
    ] {
        if count > 0 {
            status[field] = count.into();
        }
    }

    let mut owners: Vec<String> = pods
        .first()
        .into_iter()
        .flat_map(|pod| owners(pod))
        .collect();
    owners.sort();

    let existing = &old["occupiedBy"];
    if phase != "Pending" && existing.is_null() && !owners.is_empty() {
        status["occupiedBy"] = owners.join(",").into();
    } else if !existing.is_null() {
        status["occupiedBy"] = existing.clone();
    }

    let start_time = &old["scheduleStartTime"];
    if !start_time.is_null() {
        status["scheduleStartTime"] = start_time.clone();
    } else if pods.iter().any(|pod| node_of(pod).is_some()) {
        status["scheduleStartTime"] = time(view.now());
    }
    status
}

fn owners(pod: &Pod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let owners = pod.metadata.owner_references.iter().flatten();
    owners
        .map(|owner| format!("{namespace}/{}", owner.name))
        .collect()
}

/// Formats a timestamp for a status field, in whole seconds.
fn time(at: Timestamp) -> Value {
    truncate_to_seconds(at).to_string().into()
}
