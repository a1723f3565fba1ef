//! Reconciles PersistentVolumeClaims for the PersistentVolume controller. It binds unbound PVCs to PVs, and keeps the
//! status of bound PVCs up to date.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use serde_json::{Value, json};
use trireme_model::kinds;
use trireme_model::volumes::{LOCAL_PATH, PROVISIONED_BY};
use trireme_reconcile::{Absent, Action, EventRecord, Intent, ObjectKey, Plan, Subresource};

use super::{NAME, provision};
use crate::encoding::object_value;
use crate::pod::{is_finished, node_of};
use crate::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, annotation, candidates, capacity, class_name, class_of,
    default_class, is_reserved_for_claim, requested, reserve, reserved_uid, satisfies,
    selected_node, size, waits_for_consumer,
};
use crate::view::View;

/// The annotation on an expanded PV that records its capacity before the expansion. That value is still the size of the
/// volume's file system, until the file system is resized too.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";

pub(super) fn reconcile(view: &View, claim: &Arc<PersistentVolumeClaim>, plan: &mut Plan) {
    if annotation(&claim.metadata, BIND_COMPLETED).is_some() {
        sync_bound_claim(view, claim, plan);
    } else if claim.metadata.deletion_timestamp.is_none() {
        match volume_name(claim) {
            "" => bind_matching_volume(view, claim, plan),
            name => bind_named_volume(view, claim, name, plan),
        }
    }
}

fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    let name = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_deref());
    name.unwrap_or_default()
}

pub(super) fn normal(
    claim: &PersistentVolumeClaim,
    reason: &'static str,
    message: impl Into<String>,
) -> EventRecord {
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    EventRecord::normal(kind, &claim.metadata, reason, message)
}

pub(super) fn warning(
    claim: &PersistentVolumeClaim,
    reason: &'static str,
    message: impl Into<String>,
) -> EventRecord {
    let kind = kinds::PERSISTENT_VOLUME_CLAIM;
    EventRecord::warning(kind, &claim.metadata, reason, message)
}

/// Emits an event that explains why the PVC is not progressing.
pub(super) fn record_event(event: EventRecord, plan: &mut Plan) {
    let cause = event.message.clone();
    plan.push(Intent::new(NAME, cause, Action::Record).with_event(event));
}

pub(super) fn patch(claim: &PersistentVolumeClaim, mut patch: Value) -> Action {
    let metadata = &claim.metadata;
    patch["metadata"]["uid"] = json!(metadata.uid);
    patch["metadata"]["resourceVersion"] = json!(metadata.resource_version);
    Action::Patch {
        kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
        namespace: metadata.namespace.clone().unwrap_or_default(),
        name: metadata.name.clone().unwrap_or_default(),
        subresource: Subresource::Main,
        patch,
    }
}

/// Reconciles an unbound PVC that accepts any matching PV.
fn bind_matching_volume(view: &View, claim: &Arc<PersistentVolumeClaim>, plan: &mut Plan) {
    let class = class_of(view, claim);
    let is_delayed = class.is_some_and(|class| waits_for_consumer(class));
    // With `WaitForFirstConsumer`, the pod's node determines the PV, so bind only a PV that the scheduler has reserved
    // for this PVC.
    let found = candidates(view, claim)
        .into_iter()
        .find(|volume| !is_delayed || is_reserved_for_claim(volume, claim));
    if let Some(volume) = found {
        return bind(volume, claim, plan);
    }

    let Some(name) = class_name(claim) else {
        return match default_class(view) {
            Some(default) => plan.push(Intent::new(
                NAME,
                "the PVC has no storage class, so the default applies",
                patch(claim, json!({"spec": {"storageClassName": default}})),
            )),
            None => report_no_class(claim, plan),
        };
    };
    if name.is_empty() {
        report_no_class(claim, plan);
    } else if is_delayed && selected_node(claim).is_none() {
        let key = ObjectKey::of(&claim.metadata);
        let mut pods = view.pods_mounting(&key);
        let pod = pods.find(|pod| node_of(pod).is_none() && !is_finished(pod));
        let event = match pod.and_then(|pod| pod.metadata.name.as_deref()) {
            None => {
                let message = "waiting for first consumer to be created before binding";
                normal(claim, "WaitForFirstConsumer", message)
            }
            Some(pod) => {
                let message = format!("waiting for pod {pod} to be scheduled");
                normal(claim, "WaitForPodScheduled", message)
            }
        };
        provision::warn_if_unsupported(view, claim, class, plan);
        record_event(event, plan);
    } else {
        provision::provision(view, claim, name, class, plan);
    }
}

fn report_no_class(claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let message =
        "no persistent volumes available for this claim and no storage class is set".to_owned();
    record_event(normal(claim, "FailedBinding", message), plan);
}

/// Reconciles an unbound PVC whose `spec.volumeName` requests a specific PV.
fn bind_named_volume(view: &View, claim: &Arc<PersistentVolumeClaim>, name: &str, plan: &mut Plan) {
    let Some(volume) = view.volume(name) else {
        let message = format!("persistentvolume {name:?} not found");
        return record_event(warning(claim, "FailedBinding", message), plan);
    };
    let unclaimed = volume
        .spec
        .as_ref()
        .is_some_and(|spec| spec.claim_ref.is_none());
    if unclaimed && let Err(cause) = satisfies(volume, claim) {
        let message = format!("Cannot bind to requested volume {name:?}: {cause}");
        record_event(warning(claim, "VolumeMismatch", message), plan);
    } else if unclaimed || is_reserved_for_claim(volume, claim) {
        bind(volume, claim, plan);
    } else {
        let message = format!("volume {name:?} already bound to a different claim.");
        record_event(warning(claim, "FailedBinding", message), plan);
    }
}

/// Reserves the PV for the PVC, and then marks the PVC as bound to it.
fn bind(volume: &PersistentVolume, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    if reserved_uid(volume).is_none() {
        let cause = format!(
            "the PV is being bound to PVC {}",
            ObjectKey::of(&claim.metadata)
        );
        plan.push(Intent::new(NAME, cause, reserve(volume, claim)));
    }
    let mut binding = json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}});
    if volume_name(claim).is_empty() {
        binding["metadata"]["annotations"][BOUND_BY_CONTROLLER] = "yes".into();
        binding["spec"] = json!({"volumeName": name});
    }
    let cause = format!("PV {name} is reserved for the PVC");
    plan.push(Intent::new(NAME, cause, patch(claim, binding)).in_wave(1));
}

/// Reconciles a bound PVC by updating its status from its PV.
fn sync_bound_claim(view: &View, claim: &Arc<PersistentVolumeClaim>, plan: &mut Plan) {
    let name = volume_name(claim);
    if name.is_empty() {
        let message =
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
        return mark_lost(claim, "ClaimLost", message, None, plan);
    }

    let Some(volume) = view.volume(name) else {
        let message = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
        let absent = Absent {
            kind: kinds::PERSISTENT_VOLUME.clone(),
            namespace: String::new(),
            name: name.to_owned(),
            uid: String::new(),
        };
        return mark_lost(claim, "ClaimLost", message, Some(absent), plan);
    };
    match reserved_uid(volume) {
        None => {
            let cause = format!("PVC {} is bound to the PV", ObjectKey::of(&claim.metadata));
            plan.push(Intent::new(NAME, cause, reserve(volume, claim)));
        }
        Some(uid) if claim.metadata.uid.as_deref() == Some(uid) => {
            if size(capacity(volume)) < size(requested(claim)) {
                provision::expand(volume, claim, plan);
            }
            status(volume, claim, plan);
        }
        Some(_) => {
            let message = "Two claims are bound to the same volume, this one is bound incorrectly";
            mark_lost(claim, "ClaimMisbound", message, None, plan);
        }
    }
}

fn status(volume: &PersistentVolume, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let mut updated = claim.clone();
    let status = updated.status.get_or_insert_default();
    let was_bound = status.phase.as_deref() == Some("Bound");
    status.phase = Some("Bound".to_owned());
    let spec = volume.spec.as_ref();
    status.access_modes = spec.and_then(|spec| spec.access_modes.clone());
    // Later changes of the class are reported by the CSI driver's resizer.
    if !was_bound {
        status.current_volume_attributes_class_name =
            spec.and_then(|spec| spec.volume_attributes_class_name.clone());
    }
    // Copy the PV's capacity to the PVC only on first binding or for local-path volumes. When a CSI volume is expanded,
    // it is the node that updates the PVC's capacity, after the node has resized the file system.
    if !was_bound || annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PATH) {
        status.capacity = capacity(volume).cloned();
        let before = annotation(&volume.metadata, PRE_RESIZE_CAPACITY);
        if let Some(amounts) = &mut status.capacity
            && let Some(before) = before
        {
            amounts.insert("storage".to_owned(), Amount(before.to_owned()));
        }
    }
    if updated.status != claim.status {
        plan.push(Intent::new(
            NAME,
            "the PVC is bound",
            Action::UpdateStatus {
                kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
                object: object_value(&updated),
            },
        ));
    }
}

fn mark_lost(
    claim: &PersistentVolumeClaim,
    reason: &'static str,
    message: &str,
    absent: Option<Absent>,
    plan: &mut Plan,
) {
    let mut updated = claim.clone();
    let status = updated.status.get_or_insert_default();
    status.phase = Some("Lost".to_owned());
    status.access_modes = None;
    status.capacity = None;
    if updated.status == claim.status {
        return;
    }
    let action = Action::UpdateStatus {
        kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
        object: object_value(&updated),
    };
    plan.push(
        Intent::new(NAME, message, action)
            .with_event(warning(claim, reason, message))
            .provided_absent(absent.into_iter().collect()),
    );
}
