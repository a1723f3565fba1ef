//! CRD finalizer controller: when a CustomResourceDefinition is deleted, deletes its custom resources and then removes
//! its cleanup finalizer.

use jiff::SignedDuration;
use serde_json::{Value, json};
use trireme_model::kinds::{DEFINITION_FINALIZER, Kind, set_definition_condition};
use trireme_reconcile::{Action, Intent, ObjectKey, Plan, Propagation};

use super::Controller;
use super::customresourcedefinition::set_status;
use crate::view::{CrdSummary, Object, View};

const NAME: &str = "customresource-cleanup-controller";
/// Maximum number of custom resources that one reconciliation deletes. The next reconciliation continues once the
/// controllers' cache shows these deletions.
const MAX_DELETIONS: usize = 500;
/// How long the controller waits for the API server to start serving the kind of an established CRD. This normally
/// takes milliseconds. If the kind is still not served after the timeout, it cannot be served and has no objects to
/// delete.
const KIND_REGISTRATION_TIMEOUT: SignedDuration = SignedDuration::from_secs(10);

pub(crate) struct CrdFinalizerController;

fn needs_finalizing(definition: &CrdSummary) -> bool {
    let metadata = &definition.metadata;
    let mut finalizers = metadata.finalizers.iter().flatten();
    metadata.deletion_timestamp.is_some()
        && finalizers.any(|finalizer| finalizer == DEFINITION_FINALIZER)
}

impl Controller for CrdFinalizerController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        _before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        let key = match (after, kind.crd_name()) {
            (Some(Object::Definition(_)), _) => after.map(Object::key),
            // Changes to custom resources matter only while their CRD is terminating.
            (_, Some(name)) => Some(ObjectKey::cluster(name)),
            _ => None,
        };
        let definitions = &view.objects.definitions;
        key.into_iter()
            .filter(|key| {
                definitions
                    .get(key)
                    .is_some_and(|crd| needs_finalizing(crd))
            })
            .collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(definition) = view
            .objects
            .definitions
            .get(key)
            .filter(|crd| needs_finalizing(crd))
        else {
            return plan;
        };
        let overlaps = overlaps(view, definition);
        let watched = view.kinds().watchable();
        let custom_kind = watched
            .iter()
            .find(|kind| !overlaps && kind.crd_name() == Some(key.name.as_str()));
        let remaining = custom_kind
            .map(|kind| view.keys(kind, None))
            .unwrap_or_default();
        if let Some(kind) = custom_kind {
            delete(view, kind, &remaining, &mut plan);
        }
        let established = definition.is_condition_true("Established");

        let deleted = definition.metadata.deletion_timestamp.as_ref();
        let since = deleted.map_or(view.now(), |at| at.0);
        let (status, reason, message) = if !remaining.is_empty() {
            (
                "True",
                "InstanceDeletionInProgress",
                "CustomResource deletion is in progress",
            )
        } else if overlaps {
            (
                "False",
                "OverlappingBuiltInResource",
                "instances overlap with built-in resources in storage",
            )
        } else if established
            && custom_kind.is_none()
            && view.now() < since + KIND_REGISTRATION_TIMEOUT
        {
            plan.requeue((since + KIND_REGISTRATION_TIMEOUT).duration_since(view.now()));
            return plan;
        } else if established {
            (
                "False",
                "InstanceDeletionCompleted",
                "removed all instances",
            )
        } else {
            (
                "False",
                "NeverEstablished",
                "resource was never established",
            )
        };
        let finalizers = definition.metadata.finalizers.iter().flatten();
        let others: Vec<&String> = finalizers
            .filter(|finalizer| *finalizer != DEFINITION_FINALIZER)
            .collect();
        // Set the CRD's `Terminating` condition only if custom resources or other finalizers remain. Otherwise, the CRD
        // is about to be removed anyway.
        let reported = definition
            .condition("Terminating")
            .is_some_and(|condition| condition["reason"] == reason);
        if !reported && (!remaining.is_empty() || !others.is_empty()) {
            let mut object = json!({"status": {"conditions": definition.status["conditions"]}});
            let now = view.now();
            set_definition_condition(&mut object, "Terminating", status, reason, message, now);
            let intent_reason = "the CRD's custom resources are being deleted";
            plan.push(set_status(
                NAME,
                intent_reason,
                definition,
                object["status"].take(),
            ));
        } else if remaining.is_empty() {
            plan.push(finalize(definition, custom_kind, &others));
        }
        plan
    }
}

/// Returns true if the CRD has the same group and plural name as a built-in resource. The objects of that resource must
/// not be deleted with the CRD.
fn overlaps(view: &View, definition: &CrdSummary) -> bool {
    let plural = definition.names["plural"].as_str().unwrap_or_default();
    view.kinds().is_built_in(&definition.group, plural)
}

/// Deletes the custom resources that are not already terminating.
fn delete(view: &View, kind: &Kind, objects: &[ObjectKey], plan: &mut Plan) {
    let objects = objects.iter().filter_map(|key| view.get(kind, key));
    let not_terminating = objects.filter(|object| object.metadata().deletion_timestamp.is_none());
    for object in not_terminating.take(MAX_DELETIONS) {
        let metadata = object.metadata();
        let action = Action::Delete {
            kind: kind.clone(),
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: None,
            grace_seconds: None,
            propagation: Propagation::Background,
        };
        plan.push(Intent::new(
            NAME,
            "the CRD that defines this custom resource is being deleted",
            action,
        ));
    }
}

/// Returns a planned write (intent) that removes the cleanup finalizer from a CRD. `others` lists the finalizers to
/// keep.
fn finalize(definition: &CrdSummary, custom_kind: Option<&Kind>, others: &[&String]) -> Intent {
    let metadata = &definition.metadata;
    let finalizers = match others.is_empty() {
        true => Value::Null,
        false => json!(others),
    };
    let identity = json!({"uid": metadata.uid, "resourceVersion": metadata.resource_version, "finalizers": finalizers});
    let action = Action::FinalizeCrd {
        objects: custom_kind.cloned(),
        name: metadata.name.clone().unwrap_or_default(),
        patch: json!({ "metadata": identity }),
    };
    Intent::new(
        NAME,
        "all custom resources of the CRD have been deleted",
        action,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Change;
    use jiff::Timestamp;
    use std::sync::Arc;
    use trireme_model::kinds;
    use trireme_model::kinds::Kinds;
    use trireme_model::kinds::custom::ParsedCrd;

    fn definition() -> Value {
        let names =
            json!({"plural": "tabs", "singular": "tab", "kind": "Tab", "listKind": "TabList"});
        json!({"metadata": {"name": "tabs.example.com", "uid": "d", "resourceVersion": "5",
                "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [DEFINITION_FINALIZER]},
            "spec": {"group": "example.com", "scope": "Cluster", "names": names,
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {}}}]},
            "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]}})
    }

    fn view(definition: &Value, served: bool) -> View {
        let now: Timestamp = "2026-01-01T00:00:01Z".parse().unwrap();
        let mut view = View::new(now);
        if served {
            let read = ParsedCrd::read(definition).unwrap();
            view.set_kinds(Arc::new(Kinds::with(&[read]).unwrap()));
        }
        let kind = kinds::CUSTOM_RESOURCE_DEFINITION;
        view.update(kind, Change::Upsert(definition.clone()))
            .unwrap();
        view
    }

    fn plan(view: &View) -> Plan {
        CrdFinalizerController.reconcile(view, &ObjectKey::cluster("tabs.example.com"), 0)
    }

    #[test]
    fn deletes_custom_resources_before_crd() {
        let definition = definition();
        let mut view = view(&definition, true);
        let kind = view
            .kinds()
            .find("example.com", "v1", "tabs")
            .unwrap()
            .clone();
        let object = json!({"metadata": {"name": "a", "uid": "a"}});
        view.update(&kind, Change::Upsert(object)).unwrap();
        let actions: Vec<Action> = plan(&view)
            .intents
            .into_iter()
            .map(|intent| intent.action)
            .collect();
        let [Action::Delete { name, .. }, Action::Patch { patch, .. }] = actions.as_slice() else {
            panic!("{actions:?}");
        };
        assert_eq!(name, "a");
        let condition = &patch["status"]["conditions"][1];
        assert_eq!(condition["reason"], "InstanceDeletionInProgress");
        let key = ObjectKey::cluster("a");
        view.update(&kind, Change::Delete(key)).unwrap();
        let intents = plan(&view).intents;
        let Action::FinalizeCrd { objects, patch, .. } = &intents[0].action else {
            panic!("{intents:?}");
        };
        assert_eq!(objects.as_ref(), Some(&kind));
        assert_eq!(patch["metadata"]["finalizers"], Value::Null);
    }

    #[test]
    fn waits_for_kind_registration() {
        let mut view = view(&definition(), false);
        let waiting = plan(&view);
        assert!(waiting.is_empty() && waiting.requeue_after.is_some());
        view.set_now(view.now() + KIND_REGISTRATION_TIMEOUT);
        assert_eq!(plan(&view).intents.len(), 1);
    }
}
