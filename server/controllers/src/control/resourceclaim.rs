//! Gives a pod the claims for devices that it wants from templates, and names them in its status. For a pod that came to its
//! node without the scheduler it reserves those claims that have their devices.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodResourceClaimStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::devices::{
    CONSUMERS_MAX, POD_CLAIM_ANNOTATION, claims_of, is_made_for, is_reserved_for,
};
use trireme_model::kinds::{self, Kind};

use super::{Controller, leaving_namespace, object_value};
use crate::devices::{self, allocation_of, beside, consumers};
use crate::intent::{Action, EventRecord, Intent, Plan};
use crate::key::ObjectKey;
use crate::pod::{is_active, node_of};
use crate::view::{Object, View, controller_of, in_namespace};

const NAME: &str = "resource-claim-controller";

pub(crate) struct ResourceClaims;

impl Controller for ResourceClaims {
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
                let own = ObjectKey::of(&claim.metadata);
                let owner = controller_of(&claim.metadata)
                    .map(|it| ObjectKey::new(&*own.namespace, &*it.name));
                view.pods_claiming(&own)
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
                    claims_of(pod).any(|(it, _)| it.resource_claim_template_name == *name)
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
        let mut made = Vec::new();
        for (entry, name) in claims_of(pod) {
            let template = entry.resource_claim_template_name.as_deref();
            let claim = name.and_then(|name| view.resource_claim(&beside(pod, name)));
            match (
                claim.filter(|it| template.is_none() || is_made_for(it, pod)),
                template,
            ) {
                (Some(claim), _) => plan.intents.extend(reserve(claim, pod)),
                (None, Some(template)) => {
                    made.extend(make(view, pod, &entry.name, template, &mut plan))
                }
                (None, None) => {}
            }
        }
        if !made.is_empty() {
            let mut updated = Pod::clone(pod);
            let known = updated
                .status
                .get_or_insert_default()
                .resource_claim_statuses
                .get_or_insert_default();
            known.retain(|known| made.iter().all(|it| it.name != known.name));
            known.extend(made);
            let action = Action::UpdateStatus {
                kind: kinds::POD.clone(),
                object: object_value(&updated),
            };
            plan.push(Intent::new(NAME, "its claims were made", action));
        }
        plan
    }
}

fn reserve(claim: &ResourceClaim, pod: &Pod) -> Option<Intent> {
    let is_open = allocation_of(claim).is_some()
        && claim.metadata.deletion_timestamp.is_none()
        && consumers(claim).len() < CONSUMERS_MAX;
    (is_open && node_of(pod).is_some() && !is_reserved_for(claim, pod)).then(|| {
        let mut updated = claim.clone();
        devices::reserve(&mut updated, pod);
        Intent::new(
            NAME,
            "a pod that uses it has a node already",
            devices::write_status(&updated),
        )
    })
}

/// Plans the claim for one entry of a pod; once it is there, answers what the pod's status has to say.
fn make(
    view: &View,
    pod: &Pod,
    entry: &str,
    template: &str,
    plan: &mut Plan,
) -> Option<PodResourceClaimStatus> {
    let known = |metadata: &ObjectMeta| view.resource_claim(&ObjectKey::of(metadata));
    let attempts = 0..=view.objects.resource_claims.len();
    let mut names = attempts.map(|attempt| devices::metadata_for(pod, entry, &attempt.to_string()));
    let mut metadata = names.find(|it| known(it).is_none_or(|claim| is_made_for(claim, pod)))?;
    if known(&metadata).is_some() {
        return Some(PodResourceClaimStatus {
            name: entry.to_owned(),
            resource_claim_name: metadata.name,
        });
    }
    let key = beside(pod, template);
    if leaving_namespace(view, &key.namespace) {
        return None;
    }
    let failure = |why: &str| {
        EventRecord::warning(
            kinds::POD,
            &pod.metadata,
            "FailedResourceClaimCreation",
            format!("PodResourceClaim {entry}: {why}"),
        )
    };
    let Some(found) = view.objects.resource_claim_templates.get(&key) else {
        let why = format!("resource claim template {template:?} not found");
        plan.push(Intent::new(NAME, &why, Action::Record).with_event(failure(&why)));
        return None;
    };
    let marks = found.spec.metadata.clone().unwrap_or_default();
    (metadata.labels, metadata.annotations) = (marks.labels, marks.annotations);
    metadata
        .annotations
        .get_or_insert_default()
        .insert(POD_CLAIM_ANNOTATION.to_owned(), entry.to_owned());
    let claim = ResourceClaim {
        metadata,
        spec: found.spec.spec.clone(),
        status: None,
    };
    let reason = format!("its pod names the template {template}");
    plan.push(Intent::new(NAME, reason, devices::create(&claim)).with_failure_event(failure("")));
    None
}
