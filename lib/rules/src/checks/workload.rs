//! Validation shared by workload kinds that create pods from a template.

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, not_negative};

use super::pod;

/// Returns the skeleton of an empty workload object, for server-side apply. Its fields are treated as existing before
/// any write, so no field manager owns them.
pub(crate) fn empty_object() -> Value {
    json!({
        "metadata": {},
        "spec": {"strategy": {}, "template": {"metadata": {}, "spec": {"containers": []}}},
        "status": {},
    })
}

/// Validates a workload's label selector, which must not be empty.
pub fn selector(spec: &Value, noun: &str, errors: &mut Errors) {
    let selector = &spec["selector"];
    if selector.is_null() {
        errors.push(FieldError::required("spec.selector", ""));
        return;
    }
    metadata::selector(selector, "spec.selector", errors);
    let empty = |field: &str| match &selector[field] {
        Value::Object(map) => map.is_empty(),
        Value::Array(list) => list.is_empty(),
        _ => true,
    };
    if empty("matchLabels") && empty("matchExpressions") {
        let detail = format!("empty selector is invalid for {noun}");
        errors.push(FieldError::invalid(
            "spec.selector",
            selector.clone(),
            detail,
        ));
    }
}

/// Validates the pod template of a workload that has a LabelSelector.
pub fn template(spec: &Value, errors: &mut Errors) {
    let selector = &spec["selector"];
    let is_selected = |labels: &Value| !selector.is_null() && selects(selector, labels);
    template_for(spec, is_selected, errors);
}

/// Validates the pod template of a long-running workload. The selector must match the template's labels, and the
/// template's restart policy must be `Always`.
pub fn template_for(spec: &Value, is_selected: impl Fn(&Value) -> bool, errors: &mut Errors) {
    if !spec["template"].is_null() {
        check_template_labels(spec, is_selected, errors);
    }
    template_of(spec, "spec", errors);
    let pod = &spec["template"]["spec"];
    let policy = text(pod, "restartPolicy");
    if !policy.is_empty() && policy != "Always" {
        errors.push(FieldError::not_supported(
            "spec.template.spec.restartPolicy",
            policy,
            &["Always"],
        ));
    }
    if !pod["activeDeadlineSeconds"].is_null() {
        let detail = "activeDeadlineSeconds in ReplicaSet is not Supported";
        errors.push(FieldError::forbidden(
            "spec.template.spec.activeDeadlineSeconds",
            detail,
        ));
    }
}

/// Validates the pod template in the `template` field of `spec`, without comparing its labels to a selector. `path` is
/// the field path of `spec`, and is empty if `template` is a top-level field.
pub fn template_of(spec: &Value, path: &str, errors: &mut Errors) {
    let template = &spec["template"];
    let path = format!("{path}.template");
    let path = path.trim_start_matches('.').to_owned();
    if template.is_null() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    let template_metadata = &template["metadata"];
    metadata::labels(
        &template_metadata["labels"],
        &format!("{path}.metadata.labels"),
        errors,
    );
    metadata::annotations(
        &template_metadata["annotations"],
        &format!("{path}.metadata.annotations"),
        errors,
    );
    pod::spec(&template["spec"], &format!("{path}.spec"), errors);
    if !trireme_model::json::items(&template["spec"]["ephemeralContainers"]).is_empty() {
        let detail = "ephemeral containers not allowed in pod template";
        errors.push(FieldError::forbidden(
            format!("{path}.spec.ephemeralContainers"),
            detail,
        ));
    }
}

/// Reports an error if a workload's LabelSelector does not match its template.
pub fn check_selector_matches(spec: &Value, errors: &mut Errors) {
    let selector = &spec["selector"];
    check_template_labels(spec, |labels| selects(selector, labels), errors);
}

fn check_template_labels(spec: &Value, is_selected: impl Fn(&Value) -> bool, errors: &mut Errors) {
    let labels = &spec["template"]["metadata"]["labels"];
    if !is_selected(labels) {
        let reported_value = if labels.is_null() {
            Value::Object(serde_json::Map::new())
        } else {
            labels.clone()
        };
        let detail = "`selector` does not match template `labels`";
        errors.push(FieldError::invalid(
            "spec.template.metadata.labels",
            reported_value,
            detail,
        ));
    }
}

/// Returns true if `labels` contains all the `required` labels.
pub fn has_labels(required: &Value, labels: &Value) -> bool {
    required
        .as_object()
        .into_iter()
        .flatten()
        .all(|(key, value)| labels[key.as_str()] == *value)
}

/// Returns true if a LabelSelector matches the labels.
pub fn selects(selector: &Value, labels: &Value) -> bool {
    has_labels(&selector["matchLabels"], labels)
        && trireme_model::json::items(&selector["matchExpressions"])
            .iter()
            .all(|expression| {
                let label = &labels[text(expression, "key")];
                let listed = trireme_model::json::items(&expression["values"]).contains(label);
                match text(expression, "operator") {
                    "In" => listed,
                    "NotIn" => !listed,
                    "Exists" => !label.is_null(),
                    "DoesNotExist" => label.is_null(),
                    _ => false,
                }
            })
}

/// Validates the replica counts in a workload's status.
pub fn status(status: &Value, errors: &mut Errors) {
    let numbers = [
        "replicas",
        "fullyLabeledReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "updatedReplicas",
        "terminatingReplicas",
        "observedGeneration",
    ];
    not_negative(status, "status", &numbers, errors);
    let number = |field: &str| status[field].as_i64().unwrap_or(0);
    for (field, bound) in [
        ("updatedReplicas", "replicas"),
        ("currentReplicas", "replicas"),
        ("fullyLabeledReplicas", "replicas"),
        ("readyReplicas", "replicas"),
        ("availableReplicas", "replicas"),
        ("availableReplicas", "readyReplicas"),
    ] {
        if number(field) > number(bound) {
            let detail = format!("cannot be greater than status.{bound}");
            errors.push(FieldError::invalid(
                format!("status.{field}"),
                number(field),
                detail,
            ));
        }
    }
}
