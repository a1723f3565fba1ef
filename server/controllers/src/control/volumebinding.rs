//! PersistentVolume controller: binds PVCs to PVs and provisions volumes.
//!
//! The reconciliation key is `<namespace>/<claim>` or a PV name. Each reconciliation performs one step, and all
//! progress is recorded in the stored objects, so a leader failure between steps loses nothing. Binding first reserves
//! the PV for the PVC, and only then updates the PVC to reference the PV. If two PVCs compete for a PV, only one
//! reservation succeeds.

mod claim;
mod provision;
mod volume;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use trireme_model::kinds::{self, Kind};
use trireme_model::local_path_provisioner;
use trireme_model::volumes::NODE_LABEL;
use trireme_reconcile::{ObjectKey, Plan};

use super::Controller;
use crate::references::claim_of_volume;
use crate::storage::{
    bound_volume, class_name, class_of, satisfies, selected_node, waits_for_consumer,
};
use crate::view::{Object, View};

const NAME: &str = "persistentvolume-binder";

pub(crate) struct PersistentVolumeController;

/// Returns the name of the node that stores a local-path PV, which is a directory on that node.
fn host_node(volume: &PersistentVolume) -> Option<&str> {
    let labels = volume.metadata.labels.as_ref()?;
    labels.get(NODE_LABEL).map(String::as_str)
}

/// Returns the unbound PVCs that match a predicate.
fn unbound(view: &View, predicate: impl Fn(&PersistentVolumeClaim) -> bool) -> Vec<ObjectKey> {
    let claims = view.objects.persistent_volume_claims.iter();
    claims
        .filter(|(_, claim)| bound_volume(claim).is_none() && predicate(claim))
        .map(|(key, _)| key.clone())
        .collect()
}

impl Controller for PersistentVolumeController {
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
        let Some(changed) = before.or(after) else {
            return Vec::new();
        };
        if kind == kinds::PERSISTENT_VOLUME_CLAIM {
            let key = changed.key();
            let mut keys: Vec<ObjectKey> = view
                .volumes_for(&key)
                .map(|volume| ObjectKey::of(&volume.metadata))
                .collect();
            keys.push(key);
            return keys;
        }

        if kind == kinds::PERSISTENT_VOLUME {
            let mut keys = vec![changed.key()];
            for side in [before, after].into_iter().flatten() {
                if let Object::PersistentVolume(volume) = side {
                    keys.extend(claim_of_volume(volume));
                }
            }
            // An available PV may satisfy a pending PVC. Skip PVCs that use `WaitForFirstConsumer`, because the
            // scheduler picks their PVs.
            if let Some(Object::PersistentVolume(volume)) = after
                && claim_of_volume(volume).is_none()
            {
                let binds_immediately = |claim: &PersistentVolumeClaim| {
                    class_of(view, claim).is_none_or(|class| !waits_for_consumer(class))
                };
                let predicate =
                    |claim: &_| binds_immediately(claim) && satisfies(volume, claim).is_ok();
                keys.extend(unbound(view, predicate));
            }
            return keys;
        }

        if kind == kinds::STORAGE_CLASS && after.is_some() {
            let name = changed.key().name.clone();
            return unbound(view, |claim| {
                class_name(claim).is_none_or(|class| class == name)
            });
        }

        if kind == kinds::DEPLOYMENT
            && after.is_none()
            && changed.key().name == local_path_provisioner::DEPLOYMENT
        {
            // The built-in provisioner takes over its claims and volumes.
            let volumes = view.objects.persistent_volumes.iter();
            let mut keys: Vec<ObjectKey> = volumes.map(|(key, _)| key.clone()).collect();
            keys.extend(unbound(view, |_| true));
            return keys;
        }

        if kind == kinds::NODE && after.is_none() {
            let name = changed.key().name.clone();
            let volumes = view.objects.persistent_volumes.iter();
            let mut keys: Vec<ObjectKey> = volumes
                .filter(|(_, volume)| host_node(volume) == Some(&name))
                .map(|(key, _)| key.clone())
                .collect();
            let selected = |claim: &_| selected_node(claim) == Some(&name);
            keys.extend(unbound(view, selected));
            return keys;
        }
        Vec::new()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        if key.namespace.is_empty() {
            if let Some(volume) = view.volume(&key.name) {
                volume::reconcile(view, volume, &mut plan);
            }
        } else if let Some(claim) = view.claim(key) {
            claim::reconcile(view, claim, &mut plan);
        }
        plan
    }
}
