//! Device taint eviction controller for Dynamic Resource Allocation (DRA). It evicts a pod that uses a device with a
//! `NoExecute` taint, if the pod's ResourceClaim does not tolerate the taint or the toleration has expired.

use trireme_model::dra::is_reserved_for;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Propagation};

use super::{Controller, disruption_condition};
use crate::dra::eviction;
use crate::encoding::object_value;
use crate::pod::{Pod, is_active, node_of};
use crate::references::used_by;
use crate::view::{Object, View};

const NAME: &str = "device-taint-eviction-controller";

pub(crate) struct DeviceTaintEvictionController;

impl Controller for DeviceTaintEvictionController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        _kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        match after.or(before) {
            Some(Object::Pod(pod)) => used_by(pod).collect(),
            Some(Object::ResourceClaim(claim)) => vec![ObjectKey::of(&claim.metadata)],
            Some(Object::ResourceSlice(slice)) => view
                .claims_in(&slice.pool())
                .iter()
                .map(|claim| ObjectKey::of(&claim.metadata))
                .collect(),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(claim) = view.resource_claim(key) else {
            return plan;
        };
        match eviction(view, claim) {
            None => {}
            Some((at, _)) if at > view.now() => plan.requeue(at.duration_since(view.now())),
            Some((_, reason)) => {
                for pod in view.pods_claiming(key) {
                    if is_active(pod) && node_of(pod).is_some() && is_reserved_for(claim, pod) {
                        evict(view, pod, &reason, &mut plan);
                    }
                }
            }
        }
        plan
    }
}

fn evict(view: &View, pod: &Pod, reason: &str, plan: &mut Plan) {
    let mut updated = pod.to_api();
    if disruption_condition::mark(
        updated.status.get_or_insert_default(),
        pod.metadata.generation,
        "DeletionByDeviceTaintManager",
        reason,
        view.now(),
    ) {
        let action = Action::UpdateStatus {
            kind: kinds::POD.clone(),
            object: object_value(&updated),
        };
        plan.push(Intent::new(NAME, reason, action));
    }

    let key = ObjectKey::of(&pod.metadata);
    let action = Action::Delete {
        kind: kinds::POD.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        resource_version: None,
        grace_seconds: None,
        propagation: Propagation::Background,
    };
    let event = EventRecord::normal(
        kinds::POD,
        &pod.metadata,
        "DeviceTaintManagerEviction",
        format!("Marking for deletion: {reason}"),
    );
    plan.push(
        Intent::new(NAME, reason, action)
            .with_event(event)
            .in_wave(1),
    );
}
