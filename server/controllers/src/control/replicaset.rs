//! ReplicaSet controller: maintains the desired number of active pods.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use super::ownership::matching_workloads;
use super::pod_control::Parent;
use super::replicas::{Counts, ReplicatedWorkload, manage_replicas, workloads_for_pod};
use crate::encoding::{object_value, truncate_to_seconds};
use crate::view::{Object, ReplicaSet, TemplateRef, View};

const NAME: &str = "replicaset-controller";

pub(crate) struct ReplicaSetController;

impl Controller for ReplicaSetController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::REPLICA_SET {
            return after.map(Object::key).into_iter().collect();
        }
        if kind != kinds::POD {
            return Vec::new();
        }
        workloads_for_pod(kinds::REPLICA_SET, before, after, |pod| {
            matching_workloads(&view.objects.replica_sets, pod, |set| {
                Some(Cow::Borrowed(&set.spec.as_ref()?.selector))
            })
        })
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan {
        let Some(set) = view.replica_set(key) else {
            return Plan::default();
        };
        let Some(spec) = set.spec.as_ref() else {
            return Plan::default();
        };
        let workload = ReplicatedWorkload {
            parent: Parent {
                controller: NAME,
                kind: kinds::REPLICA_SET,
                metadata: &set.metadata,
            },
            replicas: spec.replicas.unwrap_or(1),
            selector: &spec.selector,
            template: set.template().map(TemplateRef::Compact),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        };
        manage_replicas(view, &workload, seed, |counts| status(view, set, counts))
    }
}

fn status(view: &View, set: &Arc<ReplicaSet>, counts: Counts<'_>) -> Option<Intent> {
    let old = set.status.as_ref();
    let old_conditions = old.and_then(|old| old.conditions.as_deref());
    let status = ReplicaSetStatus {
        replicas: counts.active,
        fully_labeled_replicas: counts.labelled,
        ready_replicas: counts.ready,
        available_replicas: counts.available,
        terminating_replicas: Some(counts.terminating),
        observed_generation: set.metadata.generation,
        conditions: conditions(old_conditions, counts.create_error, view),
    };
    if old == Some(&status) {
        return None;
    }
    // A status update ignores the spec, which is most of the object.
    let updated = ReplicaSet {
        metadata: set.metadata.clone(),
        spec: None,
        status: Some(status),
    };
    Some(Intent::new(
        NAME,
        "the status of the ReplicaSet's pods changed",
        Action::UpdateStatus {
            kind: kinds::REPLICA_SET.clone(),
            object: object_value(&updated),
        },
    ))
}

/// Returns the ReplicaSet's conditions, which include `ReplicaFailure` for as long as the API server rejects pod
/// creation. Other conditions are unchanged.
fn conditions(
    old: Option<&[ReplicaSetCondition]>,
    create_error: Option<&str>,
    view: &View,
) -> Option<Vec<ReplicaSetCondition>> {
    let old = old.unwrap_or_default();
    let existing = old
        .iter()
        .find(|condition| condition.type_ == "ReplicaFailure");
    let mut conditions: Vec<ReplicaSetCondition> = old
        .iter()
        .filter(|condition| condition.type_ != "ReplicaFailure")
        .cloned()
        .collect();
    if let Some(create_error) = create_error {
        conditions.push(match existing {
            Some(existing) => existing.clone(),
            None => ReplicaSetCondition {
                type_: "ReplicaFailure".to_owned(),
                status: "True".to_owned(),
                reason: Some("FailedCreate".to_owned()),
                message: Some(create_error.to_owned()),
                last_transition_time: Some(Time(truncate_to_seconds(view.now()))),
            },
        });
    }
    (!conditions.is_empty()).then_some(conditions)
}
