//! Tests for how a PodDisruptionBudget determines the expected pod count.

use std::sync::Arc;

use serde_json::{Value, json};
use trireme_controllers::{Action, Change, Configuration, ObjectKey, View, controllers};
use trireme_model::kinds::custom::ParsedCrd;
use trireme_model::kinds::{self, Kinds};

use crate::scheduling::{pod, view};

/// Returns the CRD of `Rollout`, a kind with a `scale` subresource.
pub(crate) fn definition() -> ParsedCrd {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    ParsedCrd::read(&json!({
        "metadata": {"name": "rollouts.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "rollouts", "kind": "Rollout"},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
                "subresources": {"scale": {
                    "specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas",
                    "labelSelectorPath": ".status.selector",
                }},
            }],
        },
    }))
    .unwrap()
}

fn owned(name: &str, api_version: &str, kind: &str, owner: &str) -> Value {
    let mut pod = pod(name, json!({"nodeName": "a"}));
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": api_version, "kind": kind, "name": owner, "uid": owner, "controller": true,
    }]);
    pod["status"] =
        json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    pod
}

/// Adds a PDB with this `maxUnavailable`, reconciles it and returns its status.
fn status(view: &mut View, amount: Value) -> Value {
    let mut budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "web", "namespace": "default", "uid": "budget"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}},
    });
    budget["spec"]["maxUnavailable"] = amount;
    let change = Change::Upsert(budget);
    view.update(kinds::POD_DISRUPTION_BUDGET, change).unwrap();
    let controllers = controllers(&Configuration::default());
    let mut controllers = controllers.iter();
    let controller = controllers.find(|it| it.name() == "disruption-controller");
    let key = ObjectKey::new("default", "web");
    let plan = controller.unwrap().reconcile(view, &key, 1);
    match &plan.intents[0].action {
        Action::UpdateStatus { object, .. } => object["status"].clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn expected_pods_come_from_scale_subresource() {
    let pods = ["one", "two", "three"];
    let pods = pods.map(|name| owned(name, "example.com/v1", "Rollout", "web"));
    let mut view = view(vec![], pods.to_vec());
    let kinds = Arc::new(Kinds::with(&[definition()]).unwrap());
    let rollout = kinds.find_kind("example.com/v1", "Rollout").unwrap();
    view.set_kinds(kinds.clone());
    let object = json!({
        "apiVersion": "example.com/v1", "kind": "Rollout",
        "metadata": {"name": "web", "namespace": "default", "uid": "web"},
        "spec": {"replicas": 4},
    });
    view.update(rollout, Change::Upsert(object)).unwrap();
    // The PodDisruptionBudget allows 50% of the four expected pods to be unavailable. One pod is already missing, so
    // one more disruption is allowed.
    let status = status(&mut view, json!("50%"));
    assert_eq!(status["expectedPods"], 4);
    assert_eq!(status["desiredHealthy"], 2);
    assert_eq!(status["disruptionsAllowed"], 1);
}

#[test]
fn replica_set_scale_is_used_without_deployment() {
    let pods = ["one", "two"].map(|name| owned(name, "apps/v1", "ReplicaSet", "set"));
    let mut view = view(vec![], pods.to_vec());
    let set = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet",
        "metadata": {
            "name": "set", "namespace": "default", "uid": "set",
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "gone", "controller": true,
            }],
        },
        "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}},
    });
    view.update(kinds::REPLICA_SET, Change::Upsert(set))
        .unwrap();
    let status = status(&mut view, json!(1));
    assert_eq!(status["expectedPods"], 2);
    assert_eq!(status["disruptionsAllowed"], 1);
}
