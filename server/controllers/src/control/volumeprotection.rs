//! Storage protection controller. It blocks the deletion of three kinds of object: PVCs that pods use, bound PVs, and
//! VolumeAttributesClasses that are referenced by a PVC or PV.
//!
//! The reconciliation key is `<namespace>/<claim>`, or the name of a PV or class. The API server adds the protection
//! finalizer when an object is created. This controller adds it to objects that older releases created. The controller
//! removes the finalizer once an object is terminating and unused.

use std::sync::Arc;

use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::{ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION};
use trireme_reconcile::{ObjectKey, Plan};

use super::Controller;
use super::ownership::protect;
use crate::pod::{Pod, node_of};
use crate::references::claims_of;
use crate::view::{Object, View};

const NAME: &str = "persistentvolume-protection";

pub(crate) struct VolumeProtectionController;

/// Returns true if the pod blocks the PVC's deletion. An unscheduled pod does not block the deletion, because the pod
/// cannot be scheduled while the PVC is terminating.
fn uses(pod: &Pod, claim: &ObjectKey) -> bool {
    let metadata = &pod.metadata;
    // When a pod is deleted in the foreground, the PVC of its ephemeral volume must be deleted before the pod. A
    // stopped pod must therefore not block the deletion of that PVC.
    let has_stopped =
        metadata.deletion_timestamp.is_some() && metadata.deletion_grace_period_seconds == Some(0);
    node_of(pod).is_some()
        && claims_of(pod).any(|(key, ephemeral)| key == *claim && !(ephemeral && has_stopped))
}

/// Returns the VolumeAttributesClasses that a PVC or PV references.
fn classes(object: &Object) -> Vec<ObjectKey> {
    let names = match object {
        Object::PersistentVolumeClaim(claim) => {
            let spec = claim.spec.as_ref();
            let status = claim.status.as_ref();
            [
                spec.and_then(|spec| spec.volume_attributes_class_name.as_deref()),
                status.and_then(|status| status.current_volume_attributes_class_name.as_deref()),
            ]
        }
        Object::PersistentVolume(volume) => {
            let spec = volume.spec.as_ref();
            let name = spec.and_then(|spec| spec.volume_attributes_class_name.as_deref());
            [name, None]
        }
        _ => [None, None],
    };
    let names = names.into_iter().flatten();
    names.map(|name| ObjectKey::new("", name)).collect()
}

fn is_class_in_use(view: &View, class: &ObjectKey) -> bool {
    let claims = view.objects.persistent_volume_claims.values().cloned();
    let volumes = view.objects.persistent_volumes.values().cloned();
    let mut all = claims
        .map(Object::PersistentVolumeClaim)
        .chain(volumes.map(Object::PersistentVolume));
    all.any(|object| classes(&object).contains(class))
}

impl Controller for VolumeProtectionController {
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
        if kind == kinds::PERSISTENT_VOLUME_CLAIM || kind == kinds::PERSISTENT_VOLUME {
            let both = [before, after].into_iter().flatten();
            let changed = after.map(Object::key).into_iter();
            return changed.chain(both.flat_map(classes)).collect();
        }
        if kind == kinds::VOLUME_ATTRIBUTES_CLASS {
            return after.map(Object::key).into_iter().collect();
        }
        let pods = [before, after].into_iter().flatten();
        pods.filter_map(Object::pod)
            .flat_map(|pod: &Arc<Pod>| claims_of(pod).map(|(claim, _)| claim))
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        if !key.namespace.is_empty() {
            if let Some(claim) = view.claim(key) {
                let used = view.pods_mounting(key).any(|pod| uses(pod, key));
                let kind = kinds::PERSISTENT_VOLUME_CLAIM;
                protect(
                    NAME,
                    kind,
                    &claim.metadata,
                    CLAIM_PROTECTION,
                    used,
                    &mut plan,
                );
            }
            return plan;
        }

        if let Some(volume) = view.volume(&key.name) {
            let phase = volume
                .status
                .as_ref()
                .and_then(|status| status.phase.as_deref());
            let used = phase == Some("Bound");
            let kind = kinds::PERSISTENT_VOLUME;
            protect(
                NAME,
                kind,
                &volume.metadata,
                VOLUME_PROTECTION,
                used,
                &mut plan,
            );
        }

        let kind = kinds::VOLUME_ATTRIBUTES_CLASS;
        if let Some(class) = view.get(kind, key) {
            let used = is_class_in_use(view, key);
            protect(
                NAME,
                kind,
                class.metadata(),
                ATTRIBUTES_PROTECTION,
                used,
                &mut plan,
            );
        }
        plan
    }
}
