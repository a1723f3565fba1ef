//! ResourceClaim release controller for Dynamic Resource Allocation (DRA): cleans up after pods that have stopped, one
//! step per reconciliation. It removes those pods' reservations from a claim, and deallocates the claim when the last
//! reservation is removed. It then deletes the claim if the claim was generated for a single pod, and removes the
//! claim's finalizer.

use k8s_openapi::api::resource::v1::ResourceClaim;
use trireme_model::dra::EXTENDED_ANNOTATION;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Absent, Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::dra::{self, allocation_of, is_protected};
use crate::pod::{Pod, is_finished, is_terminating, node_of};
use crate::references::{consumers, used_by};
use crate::view::{Object, View, controller_of};

const NAME: &str = "resource-claim-release-controller";

pub(crate) struct ResourceClaimReleaseController;

impl Controller for ResourceClaimReleaseController {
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
        let mut keys = Vec::new();
        if view.objects.resource_claims.is_empty() {
            return keys;
        }
        for object in before.into_iter().chain(after) {
            match object {
                Object::ResourceClaim(_) => keys.push(object.key()),
                Object::Pod(pod) => {
                    keys.extend(used_by(pod));
                    keys.extend(
                        view.claims_reserved_for(pod)
                            .iter()
                            .map(|claim| ObjectKey::of(&claim.metadata)),
                    );
                    let owned = view.dependents_of(pod.metadata.uid.as_deref().unwrap_or_default());
                    keys.extend(
                        owned
                            .filter(|object| object.kind() == kinds::RESOURCE_CLAIM)
                            .map(|object| object.key()),
                    );
                }
                _ => {}
            }
        }
        keys
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let step = view
            .resource_claim(key)
            .and_then(|claim| release(view, key, claim).or_else(|| clean_up(view, key, claim)));
        Plan {
            intents: step.into_iter().collect(),
            ..Plan::default()
        }
    }
}

/// Returns true if the pod will never use the claim again.
fn is_done_with(pod: &Pod, claim: &ResourceClaim) -> bool {
    if is_finished(pod) || node_of(pod).is_none() {
        return is_finished(pod) || is_terminating(pod);
    }
    // The scheduler generates a claim for a pod's extended resources when it selects a node without device plugins.
    // That claim is unused if the pod was later bound to a different node, which provides the resources through device
    // plugins.
    let annotations = claim.metadata.annotations.as_ref();
    annotations.is_some_and(|annotations| annotations.contains_key(EXTENDED_ANNOTATION))
        && used_by(pod).all(|used| used != ObjectKey::of(&claim.metadata))
}

fn release(view: &View, key: &ObjectKey, claim: &ResourceClaim) -> Option<Intent> {
    let mut done = Vec::new();
    let mut absent = Vec::new();
    for consumer in consumers(claim) {
        if consumer.resource != kinds::POD.plural()
            || consumer
                .api_group
                .as_ref()
                .is_some_and(|group| !group.is_empty())
        {
            continue;
        }
        match view.by_uid(&consumer.uid) {
            Some(Object::Pod(pod)) if is_done_with(&pod, claim) => {}
            Some(_) => continue,
            None => absent.push(Absent {
                kind: kinds::POD.clone(),
                namespace: key.namespace.clone(),
                name: consumer.name.clone(),
                uid: consumer.uid.clone(),
            }),
        }
        done.push(consumer.uid.as_str());
    }
    (!done.is_empty()).then(|| {
        Intent::new(
            NAME,
            "the ResourceClaim is reserved for pods that no longer use it",
            dra::release(claim, &done),
        )
        .provided_absent(absent)
    })
}

fn clean_up(view: &View, key: &ObjectKey, claim: &ResourceClaim) -> Option<Intent> {
    if !consumers(claim).is_empty() {
        return None;
    }
    let is_deleted = claim.metadata.deletion_timestamp.is_some();
    let owner = controller_of(&claim.metadata)
        .filter(|owner| kinds::POD.is_named_by(&owner.api_version, &owner.kind));

    // Delete a ResourceClaim that was generated for a pod that still exists but no longer needs it. If the pod itself
    // was deleted, the garbage collector deletes the claim instead.
    if let Some(Object::Pod(pod)) = owner.and_then(|owner| view.by_uid(&owner.uid))
        && !is_deleted
        && is_done_with(&pod, claim)
    {
        let action = Action::Delete {
            kind: kinds::RESOURCE_CLAIM.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: claim.metadata.uid.clone().unwrap_or_default(),
            resource_version: None,
            grace_seconds: None,
            propagation: Propagation::Background,
        };
        return Some(Intent::new(
            NAME,
            "the owning pod no longer uses the ResourceClaim",
            action,
        ));
    }

    if !is_protected(claim) {
        return None;
    }
    if allocation_of(claim).is_some() {
        return is_deleted.then(|| {
            Intent::new(
                NAME,
                "the ResourceClaim is being deleted",
                dra::release(claim, &[]),
            )
        });
    }

    // Keep the ResourceClaim's finalizer while a pod may still need the claim. The scheduler adds the finalizer first
    // and allocates devices afterwards. Removing the finalizer from an unallocated claim could therefore undo
    // scheduling that is in progress.
    let is_awaited = owner.is_some()
        || view
            .pods_claiming(key)
            .iter()
            .any(|pod| !is_done_with(pod, claim));
    (is_deleted || !is_awaited).then(|| {
        Intent::new(
            NAME,
            "the ResourceClaim is not allocated",
            dra::set_finalizer(claim, false),
        )
    })
}
