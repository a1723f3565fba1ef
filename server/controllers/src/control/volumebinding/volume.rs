//! The PV side of volume binding: maintains the PV's phase, and reclaims the PV after its PVC is deleted.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use trireme_model::kinds;
use trireme_model::volumes::{
    LOCAL_PATH, NODE_LABEL, PROVISIONED_BY, VOLUME_PROTECTION, is_directory_of,
};
use trireme_reconcile::{Absent, Action, EventRecord, Intent, Plan, Propagation, Subresource};

use super::{NAME, host_node};
use crate::encoding::{object_value, truncate_to_seconds};
use crate::local_path;
use crate::references::claim_of_volume;
use crate::storage::is_accessible_from;
use crate::storage::{BOUND_BY_CONTROLLER, annotation, reserved_uid};
use crate::view::View;

pub(super) fn reconcile(view: &View, volume: &Arc<PersistentVolume>, plan: &mut Plan) {
    let Some((key, uid)) = claim_of_volume(volume).zip(reserved_uid(volume)) else {
        // The PV is unreserved, or pre-bound to a PVC that does not exist yet.
        set_phase(view, volume, "Available", None, plan);
        return finalize_if_node_deleted(view, volume, plan);
    };
    let claim = view
        .claim(&key)
        .filter(|claim| claim.metadata.uid.as_deref() == Some(uid));
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let Some(claim) = claim else {
        // The PV's PVC is missing from the controllers' cache, but the cache may be stale. Reclaiming the PV is
        // irreversible, so do it only on the precondition that the PVC does not exist in the API server.
        let absent = Absent {
            kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: uid.to_owned(),
        };
        release(view, volume, Some(absent), plan);
        return finalize_if_node_deleted(view, volume, plan);
    };
    match volume_name(claim) {
        // The PV is reserved for the PVC, but the PVC does not reference it yet. Do nothing here, because the PVC's own
        // reconciliation completes the binding.
        "" => {}
        bound_name if bound_name == name => set_phase(view, volume, "Bound", None, plan),
        _ => unbind(view, volume, plan),
    }
}

fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    let name = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_deref());
    name.unwrap_or_default()
}

fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let policy = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

fn phase_of(volume: &PersistentVolume) -> &str {
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    phase.unwrap_or_default()
}

/// Updates the PV's phase if it differs, with a warning event if `failure` is set.
fn set_phase(
    view: &View,
    volume: &PersistentVolume,
    phase: &str,
    failure: Option<(&'static str, String)>,
    plan: &mut Plan,
) {
    if phase_of(volume) == phase {
        return;
    }
    let mut updated = volume.clone();
    let status = updated.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.last_phase_transition_time = Some(Time(truncate_to_seconds(view.now())));
    status.message = failure.as_ref().map(|(_, message)| message.clone());
    let action = Action::UpdateStatus {
        kind: kinds::PERSISTENT_VOLUME.clone(),
        object: object_value(&updated),
    };
    let mut intent = Intent::new(NAME, format!("the PV is {phase}"), action);
    if let Some((reason, message)) = failure {
        let kind = kinds::PERSISTENT_VOLUME;
        let event = EventRecord::warning(kind, &volume.metadata, reason, message);
        intent = intent.with_event(event);
    }
    plan.push(intent);
}

/// Handles a PV without a PVC: marks it `Released` first, and then applies its reclaim policy.
fn release(view: &View, volume: &PersistentVolume, absent: Option<Absent>, plan: &mut Plan) {
    let before = plan.intents.len();
    if !matches!(phase_of(volume), "Released" | "Failed") {
        set_phase(view, volume, "Released", None, plan);
    } else if volume.metadata.deletion_timestamp.is_none() {
        reclaim(view, volume, plan);
    }
    for intent in &mut plan.intents[before..] {
        intent.absent.extend(absent.clone());
    }
}

fn reclaim(view: &View, volume: &PersistentVolume, plan: &mut Plan) {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    match (
        reclaim_policy(volume),
        annotation(&volume.metadata, PROVISIONED_BY),
    ) {
        ("Delete", Some(provisioner))
            if local_path::is_built_in(view, provisioner)
                && let Some(other) = other_user_of_directory(view, volume) =>
        {
            let message = format!(
                "volume {other} uses the same directory; set the reclaim policy of this volume to Retain"
            );
            let failure = Some(("VolumeFailedDelete", message));
            set_phase(view, volume, "Failed", failure, plan);
        }
        ("Delete", Some(LOCAL_PATH)) => plan.push(Intent::new(
            NAME,
            "the PV is released and its reclaim policy is Delete",
            Action::Delete {
                kind: kinds::PERSISTENT_VOLUME.clone(),
                namespace: String::new(),
                name: name.to_owned(),
                uid: volume.metadata.uid.clone().unwrap_or_default(),
                // Use the PV's resource version as a precondition of the deletion, because its reclaim policy may just
                // have been changed to `Retain`.
                resource_version: volume.metadata.resource_version.clone(),
                grace_seconds: None,
                propagation: Propagation::Background,
            },
        )),
        ("Delete", Some(provisioner)) if local_path::is_built_in(view, provisioner) => {
            take_over(view, volume, plan)
        }
        // An external provisioner created this PV and is responsible for deleting it, so there is nothing to do here.
        ("Delete", Some(_)) => {}
        ("Delete", None) => {
            let message = format!(
                "error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched"
            );
            let failure = Some(("VolumeFailedDelete", message));
            set_phase(view, volume, "Failed", failure, plan);
        }
        ("Recycle", _) => {
            let message = "No recycler plugin found for the volume!".to_owned();
            let failure = Some(("VolumeFailedRecycle", message));
            set_phase(view, volume, "Failed", failure, plan);
        }
        _ => {}
    }
}

fn directory_of(volume: &PersistentVolume) -> Option<&str> {
    let spec = volume.spec.as_ref()?;
    let local = spec.local.as_ref().map(|local| &local.path);
    let host_path = spec.host_path.as_ref().map(|host_path| &host_path.path);
    local.or(host_path).map(String::as_str)
}

fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}

/// Returns the name of another PV whose path is in this volume's directory. Users create one to recover a released volume.
fn other_user_of_directory<'a>(view: &'a View, volume: &PersistentVolume) -> Option<&'a str> {
    let directory = directory_of(volume)?;
    let is_inside = |path: &str| {
        let mut path = components(path);
        components(directory).all(|component| path.next() == Some(component))
    };
    let volumes = view.objects.persistent_volumes.values();
    volumes
        .filter(|other| other.metadata.name != volume.metadata.name)
        .find(|other| directory_of(other).is_some_and(is_inside))
        .and_then(|other| other.metadata.name.as_deref())
}

/// Makes a volume of local-path-provisioner one of the built-in provisioner, so that its node deletes the directory.
fn take_over(view: &View, volume: &PersistentVolume, plan: &mut Plan) {
    let node = match node_with_directory(view, volume) {
        Ok(node) => node,
        Err(cause) => {
            let message = format!("{cause}; delete the directory and this volume yourself");
            return set_phase(
                view,
                volume,
                "Failed",
                Some(("VolumeFailedDelete", message)),
                plan,
            );
        }
    };

    let mut finalizers = volume.metadata.finalizers.clone().unwrap_or_default();
    finalizers.push(LOCAL_PATH.to_owned());
    let patch = json!({"metadata": {
        "labels": {NODE_LABEL: node},
        "annotations": {PROVISIONED_BY: LOCAL_PATH},
        "finalizers": finalizers,
    }});
    write(volume, "the PV's provisioner is not installed", patch, plan);
}

/// Returns the node that has a volume's directory, or the reason why no node may delete it.
fn node_with_directory<'a>(
    view: &'a View,
    volume: &PersistentVolume,
) -> Result<&'a str, &'static str> {
    let spec = volume.spec.as_ref();
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    if !directory_of(volume).is_some_and(|path| is_directory_of(name, path)) {
        return Err("the directory is not named after the volume");
    }

    let nodes = view.objects.nodes.iter();
    let mut matching = nodes.filter(|(_, node)| is_accessible_from(volume, node));
    let has_affinity = spec.is_some_and(|spec| spec.node_affinity.is_some());
    match (matching.next(), matching.next()) {
        (Some((key, _)), None) if has_affinity => Ok(&key.name),
        _ => Err("the volume's node affinity does not select exactly one node"),
    }
}

/// Handles a PV whose `claimRef` names a PVC that is already bound to a different PV. Unbinds this PV, or deletes it if
/// it was dynamically provisioned for that PVC.
fn unbind(view: &View, volume: &PersistentVolume, plan: &mut Plan) {
    let metadata = &volume.metadata;
    if annotation(metadata, PROVISIONED_BY).is_some() && reclaim_policy(volume) == "Delete" {
        return release(view, volume, None, plan);
    }
    // If the controller set the PV's `claimRef`, remove it. If a user set it to pre-bind the PV, keep it and clear only
    // its UID.
    let patch = match annotation(metadata, BOUND_BY_CONTROLLER) {
        Some(_) => json!({
            "metadata": {"annotations": {BOUND_BY_CONTROLLER: null}},
            "spec": {"claimRef": null},
        }),
        None => json!({"spec": {"claimRef": {"uid": null}}}),
    };
    write(
        volume,
        "the PVC that this PV is reserved for is bound to another PV",
        patch,
        plan,
    );
}

fn write(volume: &PersistentVolume, reason: &str, mut patch: serde_json::Value, plan: &mut Plan) {
    patch["metadata"]["uid"] = json!(volume.metadata.uid);
    patch["metadata"]["resourceVersion"] = json!(volume.metadata.resource_version);
    let action = Action::Patch {
        kind: kinds::PERSISTENT_VOLUME.clone(),
        namespace: String::new(),
        name: volume.metadata.name.clone().unwrap_or_default(),
        subresource: Subresource::Main,
        patch,
    };
    plan.push(Intent::new(NAME, reason, action));
}

/// Removes the local-path finalizer if the PV's node was deleted, because no node agent remains to remove the
/// directory.
fn finalize_if_node_deleted(view: &View, volume: &PersistentVolume, plan: &mut Plan) {
    let metadata = &volume.metadata;
    let mut finalizers = metadata.finalizers.clone().unwrap_or_default();
    let waits = metadata.deletion_timestamp.is_some()
        && finalizers.iter().any(|finalizer| finalizer == LOCAL_PATH)
        && !finalizers
            .iter()
            .any(|finalizer| finalizer == VOLUME_PROTECTION);
    let Some(node) = host_node(volume).filter(|node| waits && view.node(node).is_none()) else {
        return;
    };
    finalizers.retain(|finalizer| finalizer != LOCAL_PATH);
    let patch = json!({"metadata": {"finalizers": finalizers}});
    write(volume, "the PV's node no longer exists", patch, plan);
    if let Some(intent) = plan.intents.last_mut() {
        intent.absent.push(Absent {
            kind: kinds::NODE.clone(),
            namespace: String::new(),
            name: node.to_owned(),
            uid: String::new(),
        });
    }
}
