//! Ephemeral volume controller: creates a PVC for each generic ephemeral volume of a pod. The pod owns the PVC, so the
//! garbage collector deletes it with the pod.

use serde_json::json;
use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::ephemeral_claim;
use trireme_reconcile::{Action, Intent, ObjectKey, Plan};

use super::Controller;
use crate::pod::{is_finished, is_terminating};
use crate::view::{Object, View, controller_of};

const NAME: &str = "ephemeral-volume-controller";

pub(crate) struct EphemeralVolumeController;

impl Controller for EphemeralVolumeController {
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
        // A PVC was deleted. Enqueue the pod that owned it, because the pod may still need the PVC.
        if kind == kinds::PERSISTENT_VOLUME_CLAIM && after.is_none() {
            let claim = before.map(Object::metadata);
            let owner = claim
                .and_then(controller_of)
                .filter(|owner| owner.kind == "Pod");
            let namespace = claim.and_then(|claim| claim.namespace.clone());
            let pod = owner.zip(namespace);
            let pod = pod.map(|(owner, namespace)| ObjectKey::new(namespace, &*owner.name));
            return pod.into_iter().collect();
        }
        let Some(Object::Pod(pod)) = after else {
            return Vec::new();
        };
        let mut volumes = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        match volumes.any(|volume| volume.ephemeral.is_some()) {
            true => vec![ObjectKey::of(&pod.metadata)],
            false => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let pod = view.pod(key);
        let Some(pod) = pod.filter(|pod| !is_terminating(pod) && !is_finished(pod)) else {
            return plan;
        };
        for volume in pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
        {
            let ephemeral = volume.ephemeral.as_ref();
            let Some(template) =
                ephemeral.and_then(|ephemeral| ephemeral.volume_claim_template.as_ref())
            else {
                continue;
            };
            let name = ephemeral_claim(&key.name, &volume.name);

            // Leave an existing PVC alone. If the pod does not own that PVC, the scheduler reports the conflict.
            if view
                .claim(&ObjectKey::new(&*key.namespace, &*name))
                .is_some()
            {
                continue;
            }

            let metadata = template.metadata.as_ref();
            let claim = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": {
                    "name": name,
                    "namespace": key.namespace,
                    "labels": metadata.and_then(|metadata| metadata.labels.clone()),
                    "annotations": metadata.and_then(|metadata| metadata.annotations.clone()),
                    "ownerReferences": [{
                        "apiVersion": "v1",
                        "kind": "Pod",
                        "name": key.name,
                        "uid": pod.metadata.uid,
                        "controller": true,
                        "blockOwnerDeletion": true,
                    }],
                },
                "spec": template.spec,
            });
            plan.push(Intent::new(
                NAME,
                format!(
                    "pod {key} needs a PVC for ephemeral volume {:?}",
                    volume.name
                ),
                Action::Create {
                    kind: kinds::PERSISTENT_VOLUME_CLAIM.clone(),
                    namespace: key.namespace.clone(),
                    object: claim,
                },
            ));
        }
        plan
    }
}
