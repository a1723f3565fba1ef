//! ControllerRevision history for StatefulSets and DaemonSets: one revision per pod template, in the format that
//! `kubectl rollout` reads.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::{Value, json};
use trireme_model::kinds;
use trireme_model::typed::{Typed, Written};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::ownership::{Claim, adopt, claim, controller_reference};
use super::pod_control::Parent;
use crate::digest::{encode_safe, fnv1a};
use crate::encoding::object_value;
use crate::view::View;

/// Label on pods and ControllerRevisions that identifies the template.
pub(super) const HASH_LABEL: &str = "controller-revision-hash";

/// One revision of the pod template.
pub(super) struct Revision {
    pub name: String,
    /// A hash of the pod template, which distinguishes this revision from the other revisions of the same StatefulSet
    /// or DaemonSet.
    pub hash: String,
    pub template: PodTemplateSpec,
    stored: Option<Arc<ControllerRevision>>,
}

pub(super) struct History {
    pub current: Revision,
    /// Previous revisions, oldest first.
    pub old: Vec<Revision>,
}

/// The error returned when two different pod templates hash to the same ControllerRevision name. The StatefulSet or
/// DaemonSet must then increment its `collisionCount`.
pub(super) struct Collision;

/// Returns the `data` of a ControllerRevision: the patch that `kubectl rollout undo` applies to a StatefulSet or
/// DaemonSet to restore this pod template.
fn data(template: &PodTemplateSpec) -> Value {
    let mut template = template.write().unwrap_or_default();
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

fn template(data: &Value) -> PodTemplateSpec {
    let mut template = data["spec"]["template"].clone();
    if let Some(template) = template.as_object_mut() {
        template.remove("$patch");
    }
    PodTemplateSpec::read(template).unwrap_or_default()
}

fn revision(stored: &Arc<ControllerRevision>) -> Revision {
    let name = stored.metadata.name.clone().unwrap_or_default();
    let labels = stored.metadata.labels.as_ref();
    let hash = labels.and_then(|labels| labels.get(HASH_LABEL)).cloned();
    Revision {
        hash: hash.unwrap_or_else(|| name.rsplit('-').next().unwrap_or_default().to_owned()),
        template: stored
            .data
            .as_ref()
            .map(|data| template(&data.0))
            .unwrap_or_default(),
        stored: Some(stored.clone()),
        name,
    }
}

/// Returns the revisions of `parent`, including the matching orphans that it adopts through `plan`. Orphans remain after
/// `kubectl delete --cascade=orphan`. A workload that is then created again must keep their names, or it would replace
/// all of the pods that it adopts.
fn claim_revisions(
    view: &View,
    parent: &Parent<'_>,
    selector: &LabelSelector,
    plan: &mut Plan,
) -> Vec<Arc<ControllerRevision>> {
    let mut claimed = Vec::new();
    let uid = parent.metadata.uid.as_deref().unwrap_or_default();
    for revision in view.claimable_revisions(parent.namespace(), uid) {
        let metadata = &revision.metadata;
        let labels = metadata.labels.as_ref();
        match claim(
            parent.metadata,
            parent.is_terminating(),
            selector,
            metadata,
            labels,
        ) {
            Claim::Ignore => continue,
            // A revision that no longer matches is kept, because pods may still use it.
            Claim::Owned | Claim::Release => {}
            Claim::Adopt => plan.push(adopt(
                parent.controller,
                parent.kind,
                parent.metadata,
                kinds::CONTROLLER_REVISION,
                metadata,
            )),
        }
        claimed.push(revision.clone());
    }
    claimed
}

/// Returns the ControllerRevision history of the StatefulSet or DaemonSet `parent`. Also adds to `plan` the writes that
/// make the pod template `desired` its latest revision.
pub(super) fn history(
    view: &View,
    parent: &Parent<'_>,
    selector: &LabelSelector,
    desired: &PodTemplateSpec,
    collisions: i32,
    plan: &mut Plan,
) -> Result<History, Collision> {
    let mut stored = claim_revisions(view, parent, selector, plan);
    stored.sort_by_key(|revision| (revision.revision, revision.metadata.name.clone()));

    let data = data(desired);
    let is_desired = |revision: &Arc<ControllerRevision>| {
        revision
            .data
            .as_ref()
            .is_some_and(|stored_data| stored_data.0 == data)
    };
    // A revision that Kubernetes wrote can encode the same template differently, such as with `creationTimestamp: null`.
    let is_equivalent = |revision: &Arc<ControllerRevision>| {
        let stored_data = revision.data.as_ref();
        stored_data.is_some_and(|stored_data| template(&stored_data.0) == *desired)
    };
    let existing = stored
        .iter()
        .rposition(is_desired)
        .or_else(|| stored.iter().rposition(is_equivalent))
        .map(|at| stored.remove(at));
    let number = stored.last().map_or(0, |revision| revision.revision) + 1;
    let old = stored.iter().map(revision).collect();
    if let Some(existing) = existing {
        if existing.revision < number && !parent.is_terminating() {
            let mut newest = ControllerRevision::clone(&existing);
            newest.revision = number;
            plan.push(Intent::new(
                parent.controller,
                "the template was rolled back to an earlier revision",
                Action::Update {
                    kind: kinds::CONTROLLER_REVISION.clone(),
                    object: object_value(&newest),
                },
            ));
        }
        let current = revision(&existing);
        return Ok(History { current, old });
    }

    let salted = format!("{data}{collisions}");
    let hash = encode_safe(fnv1a(salted.as_bytes()));
    let name = format!("{}-{hash}", parent.name());
    let key = ObjectKey::new(parent.namespace(), name.clone());
    if view.objects.controller_revisions.contains_key(&key) {
        return Err(Collision);
    }

    let template_labels = desired
        .metadata
        .as_ref()
        .and_then(|metadata| metadata.labels.clone());
    let mut labels = template_labels.unwrap_or_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let object = ControllerRevision {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(parent.namespace().to_owned()),
            labels: Some(labels),
            // `kubectl rollout history` reads the change cause from here.
            annotations: parent.metadata.annotations.clone(),
            owner_references: Some(vec![controller_reference(parent.kind, parent.metadata)]),
            ..ObjectMeta::default()
        },
        data: Some(RawExtension(data)),
        revision: number,
    };
    if !parent.is_terminating() {
        plan.push(Intent::new(
            parent.controller,
            "the template has no ControllerRevision yet",
            Action::Create {
                kind: kinds::CONTROLLER_REVISION.clone(),
                namespace: key.namespace.clone(),
                object: object_value(&object),
            },
        ));
    }

    let current = Revision {
        name,
        hash,
        template: desired.clone(),
        stored: None,
    };
    Ok(History { current, old })
}

impl History {
    /// Deletes the oldest unused revisions, so that at most `limit` unused revisions remain.
    pub fn truncate_history(
        &self,
        parent: &Parent<'_>,
        limit: Option<i32>,
        is_live: impl Fn(&Revision) -> bool,
        plan: &mut Plan,
    ) {
        // `revisionHistoryLimit` defaults to 10. A negative value keeps all revisions.
        let limit = usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX);
        let unused: Vec<&Revision> = self
            .old
            .iter()
            .filter(|revision| !is_live(revision))
            .collect();
        let surplus = unused.len().saturating_sub(limit);
        for stored in unused
            .iter()
            .take(surplus)
            .filter_map(|revision| revision.stored.as_ref())
        {
            let key = ObjectKey::of(&stored.metadata);
            plan.push(Intent::new(
                parent.controller,
                "the revision exceeds the history limit",
                Action::Delete {
                    kind: kinds::CONTROLLER_REVISION.clone(),
                    namespace: key.namespace.clone(),
                    name: key.name.clone(),
                    uid: stored.metadata.uid.clone().unwrap_or_default(),
                    resource_version: stored.metadata.resource_version.clone(),
                    grace_seconds: None,
                    propagation: Propagation::Background,
                },
            ));
        }
    }
}
