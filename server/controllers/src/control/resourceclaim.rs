//! ResourceClaim controller (DRA): creates a pod's ResourceClaims from their templates and records their names in the
//! pod's status. For a pod that was bound without the scheduler, it also reserves the claims that are already
//! allocated.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PodResourceClaimStatus;
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::dra::{
    MAX_CONSUMERS, POD_CLAIM_ANNOTATION, claims_of, is_controlled_by, is_reserved_for,
};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan};

use super::{Controller, is_namespace_terminating};
use crate::dra::{self, allocation_of};
use crate::encoding::object_value;
use crate::pod::{Pod, is_active, node_of};
use crate::references::{consumers, key_in_pod_namespace};
use crate::view::{Object, View, controller_of, in_namespace};

const NAME: &str = "resource-claim-controller";

pub(crate) struct ResourceClaimController;

impl Controller for ResourceClaimController {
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
        let key = |pod: &Arc<Pod>| ObjectKey::of(&pod.metadata);
        match after.or(before) {
            Some(Object::Pod(pod)) if claims_of(pod).next().is_some() => vec![key(pod)],
            Some(Object::ResourceClaim(claim)) => {
                let claim_key = ObjectKey::of(&claim.metadata);
                let owner = controller_of(&claim.metadata)
                    .map(|owner| ObjectKey::new(&*claim_key.namespace, &*owner.name));
                view.pods_claiming(&claim_key)
                    .into_iter()
                    .map(key)
                    .chain(owner)
                    .collect()
            }
            Some(Object::ResourceClaimTemplate(template)) => {
                let ObjectMeta {
                    namespace, name, ..
                } = &template.metadata;
                let pods =
                    in_namespace(&view.objects.pods, namespace.as_deref().unwrap_or_default());
                pods.filter(|(_, pod)| {
                    claims_of(*pod)
                        .any(|(pod_claim, _)| pod_claim.resource_claim_template_name == *name)
                })
                .map(|(key, _)| key.clone())
                .collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(pod) = view.pod(key).filter(|pod| is_active(pod)) else {
            return plan;
        };
        let mut created = Vec::new();
        for (entry, name) in claims_of(pod) {
            let template = entry.resource_claim_template_name.as_deref();
            let claim = name.and_then(|name| view.resource_claim(&key_in_pod_namespace(pod, name)));
            match (
                claim.filter(|claim| template.is_none() || is_controlled_by(claim, pod)),
                template,
            ) {
                (Some(claim), _) => plan.intents.extend(reserve(claim, pod)),
                (None, Some(template)) => {
                    created.extend(ensure_claim(view, pod, &entry.name, template, &mut plan))
                }
                (None, None) => {}
            }
        }

        if !created.is_empty() {
            let mut updated = pod.to_api();
            let existing = updated
                .status
                .get_or_insert_default()
                .resource_claim_statuses
                .get_or_insert_default();
            existing.retain(|existing| created.iter().all(|status| status.name != existing.name));
            existing.extend(created);
            let action = Action::UpdateStatus {
                kind: kinds::POD.clone(),
                object: object_value(&updated),
            };
            plan.push(Intent::new(
                NAME,
                "the pod's ResourceClaims were created",
                action,
            ));
        }
        plan
    }
}

fn reserve(claim: &ResourceClaim, pod: &Pod) -> Option<Intent> {
    let can_reserve = allocation_of(claim).is_some()
        && claim.metadata.deletion_timestamp.is_none()
        && consumers(claim).len() < MAX_CONSUMERS;
    (can_reserve && node_of(pod).is_some() && !is_reserved_for(claim, pod)).then(|| {
        let mut updated = claim.clone();
        dra::reserve(&mut updated, pod);
        Intent::new(
            NAME,
            "a pod that uses the ResourceClaim is already bound to a node",
            dra::write_status(&updated),
        )
    })
}

/// Creates the ResourceClaim for one entry of a pod's `resourceClaims`. Once the claim exists, returns the entry for
/// the pod's status.
fn ensure_claim(
    view: &View,
    pod: &Pod,
    entry: &str,
    template: &str,
    plan: &mut Plan,
) -> Option<PodResourceClaimStatus> {
    let existing = |metadata: &ObjectMeta| view.resource_claim(&ObjectKey::of(metadata));
    let attempts = 0..=view.objects.resource_claims.len();
    let mut names = attempts.map(|attempt| dra::metadata_for(pod, entry, &attempt.to_string()));
    let mut metadata = names
        .find(|metadata| existing(metadata).is_none_or(|claim| is_controlled_by(claim, pod)))?;
    if existing(&metadata).is_some() {
        return Some(PodResourceClaimStatus {
            name: entry.to_owned(),
            resource_claim_name: metadata.name,
        });
    }

    let key = key_in_pod_namespace(pod, template);
    if is_namespace_terminating(view, &key.namespace) {
        return None;
    }
    let failure = |error: &str| {
        EventRecord::warning(
            kinds::POD,
            &pod.metadata,
            "FailedResourceClaimCreation",
            format!("PodResourceClaim {entry}: {error}"),
        )
    };

    let Some(found) = view.objects.resource_claim_templates.get(&key) else {
        let error = format!("resource claim template {template:?} not found");
        plan.push(Intent::new(NAME, &error, Action::Record).with_event(failure(&error)));
        return None;
    };
    let template_metadata = found.spec.metadata.clone().unwrap_or_default();
    (metadata.labels, metadata.annotations) =
        (template_metadata.labels, template_metadata.annotations);
    metadata
        .annotations
        .get_or_insert_default()
        .insert(POD_CLAIM_ANNOTATION.to_owned(), entry.to_owned());

    let claim = ResourceClaim {
        metadata,
        spec: found.spec.spec.clone(),
        status: None,
    };
    let reason = format!("the pod references ResourceClaimTemplate {template}");
    plan.push(Intent::new(NAME, reason, dra::create(&claim)).with_failure_event(failure("")));
    None
}
