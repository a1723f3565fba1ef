//! Tests of HorizontalPodAutoscalers whose target is a custom resource.

use std::sync::Arc;

use serde_json::json;
use trireme_controllers::{Action, Change, Configuration, ObjectKey, controllers};
use trireme_model::kinds::{self, Kinds};

use crate::budgets::definition;
use crate::scheduling::view;

/// Returns the first action of an HPA with at most three replicas, for a Rollout with this size and selector.
fn first_action(replicas: i32, selector: &str) -> Action {
    let mut view = view(vec![], vec![]);
    let kinds = Arc::new(Kinds::with(&[definition()]).unwrap());
    view.set_kinds(kinds.clone());
    let rollout = json!({
        "metadata": {"name": "web", "namespace": "default", "uid": "web"},
        "spec": {"replicas": replicas},
        "status": {"selector": selector},
    });
    let kind = kinds.find_kind("example.com/v1", "Rollout").unwrap();
    view.update(kind, Change::Upsert(rollout)).unwrap();
    let target = json!({"apiVersion": "example.com/v1alpha1", "kind": "Rollout", "name": "web"});
    let autoscaler = json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": "web", "namespace": "default", "uid": "autoscaler"},
        "spec": {"maxReplicas": 3, "scaleTargetRef": target},
    });
    view.update(kinds::HORIZONTAL_POD_AUTOSCALER, Change::Upsert(autoscaler))
        .unwrap();

    let controllers = controllers(&Configuration::default());
    let controller = controllers
        .iter()
        .find(|controller| controller.name() == "horizontal-pod-autoscaler")
        .unwrap();
    let mut plan = controller.reconcile(&view, &ObjectKey::new("default", "web"), 1);
    plan.intents.remove(0).action
}

#[test]
fn custom_resource_is_scaled_through_its_scale_subresource() {
    let Action::Patch { kind, patch, .. } = first_action(5, "app=web") else {
        panic!("expected a patch");
    };
    assert_eq!(kind.api_version(), "example.com/v1");
    assert_eq!(patch["spec"]["replicas"], 3);
}

#[test]
fn missing_or_invalid_selector_is_reported() {
    for selector in ["", "app in web", "size>1"] {
        let Action::UpdateStatus { object, .. } = first_action(2, selector) else {
            panic!("expected a status update for {selector:?}");
        };
        assert_eq!(
            object["status"]["conditions"][1]["reason"],
            "InvalidSelector"
        );
    }
}
