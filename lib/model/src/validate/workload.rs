//! What kinds that keep pods of a template have in common.

use serde_json::{Value, json};

use super::{Errors, metadata, not_negative, pod, text};
use crate::status::FieldError;

/// What workloads have before anyone writes them, and nobody owns.
pub(crate) fn empty_object() -> Value {
    json!({
        "metadata": {},
        "spec": {"strategy": {}, "template": {"metadata": {}, "spec": {"containers": []}}},
        "status": {},
    })
}

/// The label selector of a workload, which must select something.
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

/// The template of a workload whose selector is a LabelSelector.
pub fn template(spec: &Value, errors: &mut Errors) {
    let selector = &spec["selector"];
    let selected = |labels: &Value| !selector.is_null() && selects(selector, labels);
    template_for(spec, selected, errors);
}

/// The template of a workload that has to select it, and whose pods never end.
pub fn template_for(spec: &Value, selected: impl Fn(&Value) -> bool, errors: &mut Errors) {
    if !spec["template"].is_null() {
        selects_template(spec, selected, errors);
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

/// The template that stands in what is at `path` (empty: in the object itself), whoever selects it.
pub fn template_of(spec: &Value, path: &str, errors: &mut Errors) {
    let (template, path) = (&spec["template"], format!("{path}.template"));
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
    if !super::items(&template["spec"]["ephemeralContainers"]).is_empty() {
        let detail = "ephemeral containers not allowed in pod template";
        errors.push(FieldError::forbidden(
            format!("{path}.spec.ephemeralContainers"),
            detail,
        ));
    }
}

/// Complains where a workload's LabelSelector does not select its own template.
pub fn selected(spec: &Value, errors: &mut Errors) {
    let selector = &spec["selector"];
    selects_template(spec, |labels| selects(selector, labels), errors);
}

fn selects_template(spec: &Value, selected: impl Fn(&Value) -> bool, errors: &mut Errors) {
    let labels = &spec["template"]["metadata"]["labels"];
    if !selected(labels) {
        let shown = if labels.is_null() {
            Value::Object(serde_json::Map::new())
        } else {
            labels.clone()
        };
        let detail = "`selector` does not match template `labels`";
        errors.push(FieldError::invalid(
            "spec.template.metadata.labels",
            shown,
            detail,
        ));
    }
}

/// Whether labels have every one of those wanted, both as JSON.
pub fn has_labels(wanted: &Value, labels: &Value) -> bool {
    wanted
        .as_object()
        .into_iter()
        .flatten()
        .all(|(key, value)| labels[key.as_str()] == *value)
}

/// Whether a LabelSelector matches the labels, both as JSON.
pub fn selects(selector: &Value, labels: &Value) -> bool {
    has_labels(&selector["matchLabels"], labels)
        && super::items(&selector["matchExpressions"])
            .iter()
            .all(|expression| {
                let label = &labels[text(expression, "key")];
                let listed = super::items(&expression["values"]).contains(label);
                match text(expression, "operator") {
                    "In" => listed,
                    "NotIn" => !listed,
                    "Exists" => !label.is_null(),
                    "DoesNotExist" => label.is_null(),
                    _ => false,
                }
            })
}

/// Counts in a workload's status.
pub fn status(status: &Value, errors: &mut Errors) {
    let numbers = [
        "replicas",
        "fullyLabeledReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "updatedReplicas",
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
