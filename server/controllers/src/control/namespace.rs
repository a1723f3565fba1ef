//! Namespace controller: deletes the content of a terminating namespace, pods first, and then removes the namespace's
//! finalizer. The namespace's status conditions report what is blocking the deletion.

mod deletion_conditions;

use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use crate::encoding::object_value;
use crate::view::{Object, View};

use deletion_conditions::RemainingContent;

const NAME: &str = "namespace-controller";
const FINALIZER: &str = "kubernetes";
const TERMINATING: &str = "Terminating";

/// Maximum number of objects that one reconciliation deletes from a terminating namespace. The next reconciliation
/// continues once the controllers' cache shows these deletions.
const MAX_DELETIONS: usize = 500;

pub(crate) struct NamespaceController;

impl Controller for NamespaceController {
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
        if kind == kinds::NAMESPACE {
            return after.map(Object::key).into_iter().collect();
        }
        // Changes to namespaced objects matter only while their namespace is terminating.
        let namespace = before
            .or(after)
            .and_then(|object| object.metadata().namespace.clone())
            .and_then(|name| view.namespace(&name))
            .filter(|namespace| namespace.metadata.deletion_timestamp.is_some());
        namespace
            .map(|namespace| ObjectKey::of(&namespace.metadata))
            .into_iter()
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(namespace) = view.namespace(&key.name) else {
            return plan;
        };
        let finalizers = namespace
            .spec
            .as_ref()
            .and_then(|spec| spec.finalizers.clone())
            .unwrap_or_default();
        let terminating = namespace.metadata.deletion_timestamp.is_some();
        if !terminating || !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            return plan;
        }

        let status = namespace.status.clone().unwrap_or_default();
        if status.phase.as_deref() != Some(TERMINATING) {
            let mut updated = Namespace::clone(namespace);
            updated.status = Some(NamespaceStatus {
                phase: Some(TERMINATING.to_owned()),
                ..status
            });
            plan.push(Intent::new(
                NAME,
                "the namespace is being deleted",
                Action::UpdateStatus {
                    kind: kinds::NAMESPACE.clone(),
                    object: object_value(&updated),
                },
            ));
            return plan;
        }

        let remaining = delete_content(view, &key.name, &mut plan);
        if !remaining.is_empty() {
            if plan.is_empty() {
                update_deletion_conditions(view, namespace, &remaining, &mut plan);
            }
            return plan;
        }

        let mut updated = Namespace::clone(namespace);
        if let Some(spec) = updated.spec.as_mut() {
            spec.finalizers = Some(
                finalizers
                    .into_iter()
                    .filter(|finalizer| finalizer != FINALIZER)
                    .collect(),
            );
        }

        plan.push(Intent::new(
            NAME,
            "the namespace is empty",
            Action::FinalizeNamespace {
                name: key.name.clone(),
                object: object_value(&updated),
            },
        ));
        plan
    }
}

/// Updates the conditions of a namespace whose remaining objects are all terminating, to show what blocks its deletion.
fn update_deletion_conditions(
    view: &View,
    namespace: &Namespace,
    remaining: &RemainingContent,
    plan: &mut Plan,
) {
    let status = namespace.status.clone().unwrap_or_default();
    let old = status.conditions.as_deref().unwrap_or_default();
    let deleted = namespace.metadata.deletion_timestamp.as_ref();
    let since = deleted.map_or(view.now(), |at| at.0);
    match remaining.conditions(old, since, view.now()) {
        None => {}
        Some(Err(wait)) => plan.requeue(wait),
        Some(Ok(conditions)) => {
            let mut updated = namespace.clone();
            updated.status = Some(NamespaceStatus {
                conditions: Some(conditions),
                ..status
            });
            plan.push(Intent::new(
                NAME,
                "the namespace still has content",
                Action::UpdateStatus {
                    kind: kinds::NAMESPACE.clone(),
                    object: object_value(&updated),
                },
            ));
        }
    }
}

/// Deletes the objects in the namespace that are not already terminating. Returns the remaining content.
fn delete_content(view: &View, namespace: &str, plan: &mut Plan) -> RemainingContent {
    let mut remaining = RemainingContent::default();
    let watched = view.kinds().watchable();
    // Delete pods first. A pod must not outlive the policies that protect it, or the objects that it needs to shut down
    // gracefully.
    let has_pods = !view.keys(kinds::POD, Some(namespace)).is_empty();
    let is_due = |kind: &&Kind| kind.is_namespaced() && (!has_pods || *kind == kinds::POD);
    for kind in watched.iter().filter(is_due) {
        for key in view.keys(kind, Some(namespace)) {
            let Some(object) = view.get(kind, &key) else {
                continue;
            };
            let metadata = object.metadata();
            remaining.add(kind, metadata);
            if metadata.deletion_timestamp.is_some() || plan.intents.len() >= MAX_DELETIONS {
                continue;
            }
            plan.push(Intent::new(
                NAME,
                format!("namespace {namespace} is being deleted"),
                Action::Delete {
                    kind: kind.clone(),
                    namespace: key.namespace.clone(),
                    name: key.name.clone(),
                    uid: metadata.uid.clone().unwrap_or_default(),
                    resource_version: None,
                    grace_seconds: None,
                    propagation: Propagation::Background,
                },
            ));
        }
    }
    remaining
}
