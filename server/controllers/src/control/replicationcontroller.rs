//! ReplicationController controller. It shares its logic with the ReplicaSet controller, but the selector is a plain
//! label map.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ReplicationController, ReplicationControllerCondition, ReplicationControllerSpec,
    ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use super::ownership::matching_workloads;
use super::pod_control::Parent;
use super::replicas::{Counts, ReplicatedWorkload, manage_replicas, workloads_for_pod};
use crate::encoding::{object_value, truncate_to_seconds};
use crate::view::{Object, TemplateRef, View};

const NAME: &str = "replication-controller";
const FAILURE: &str = "ReplicaFailure";

pub(crate) struct ReplicationManager;

fn selector(spec: &ReplicationControllerSpec) -> LabelSelector {
    LabelSelector {
        match_labels: spec.selector.clone(),
        match_expressions: None,
    }
}

impl Controller for ReplicationManager {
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
        if kind == kinds::REPLICATION_CONTROLLER {
            return after.map(Object::key).into_iter().collect();
        }
        if kind != kinds::POD {
            return Vec::new();
        }
        let owner_kind = kinds::REPLICATION_CONTROLLER;
        workloads_for_pod(owner_kind, before, after, |pod| {
            let controllers = &view.objects.replication_controllers;
            matching_workloads(controllers, pod, |controller| {
                controller.spec.as_ref().map(selector).map(Cow::Owned)
            })
        })
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan {
        let Some(controller) = view.replication_controller(key) else {
            return Plan::default();
        };
        let Some(spec) = controller.spec.as_ref() else {
            return Plan::default();
        };
        let workload = ReplicatedWorkload {
            parent: Parent {
                controller: NAME,
                kind: kinds::REPLICATION_CONTROLLER,
                metadata: &controller.metadata,
            },
            replicas: spec.replicas.unwrap_or(1),
            selector: &selector(spec),
            template: spec.template.as_ref().map(TemplateRef::Typed),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        };
        manage_replicas(view, &workload, seed, |counts| {
            status(view, controller, counts)
        })
    }
}

fn status(
    view: &View,
    controller: &Arc<ReplicationController>,
    counts: Counts<'_>,
) -> Option<Intent> {
    let old = controller.status.as_ref();
    let old_conditions = old.and_then(|old| old.conditions.as_deref());
    let status = ReplicationControllerStatus {
        replicas: counts.active,
        fully_labeled_replicas: counts.labelled,
        ready_replicas: counts.ready,
        available_replicas: counts.available,
        observed_generation: controller.metadata.generation,
        conditions: conditions(old_conditions, counts.create_error, view),
    };
    if old == Some(&status) {
        return None;
    }
    let mut updated = ReplicationController::clone(controller);
    updated.status = Some(status);
    Some(Intent::new(
        NAME,
        "the status of the ReplicationController's pods changed",
        Action::UpdateStatus {
            kind: kinds::REPLICATION_CONTROLLER.clone(),
            object: object_value(&updated),
        },
    ))
}

/// Returns the ReplicationController's conditions, which include `ReplicaFailure` for as long as the API server rejects
/// pod creation. Other conditions are unchanged.
fn conditions(
    old: Option<&[ReplicationControllerCondition]>,
    create_error: Option<&str>,
    view: &View,
) -> Option<Vec<ReplicationControllerCondition>> {
    let old = old.unwrap_or_default();
    let (existing, mut conditions): (Vec<_>, Vec<_>) = old
        .iter()
        .cloned()
        .partition(|condition| condition.type_ == FAILURE);
    conditions.extend(create_error.map(|create_error| {
        existing
            .into_iter()
            .next()
            .unwrap_or_else(|| ReplicationControllerCondition {
                type_: FAILURE.to_owned(),
                status: "True".to_owned(),
                reason: Some("FailedCreate".to_owned()),
                message: Some(create_error.to_owned()),
                last_transition_time: Some(Time(truncate_to_seconds(view.now()))),
            })
    }));
    (!conditions.is_empty()).then_some(conditions)
}
