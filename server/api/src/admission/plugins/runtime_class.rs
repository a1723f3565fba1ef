//! RuntimeClass admission plugin: applies the class's pod overhead and scheduling constraints.

use serde_json::{Map, json};
use trireme_model::kinds::{POD, RUNTIME_CLASS};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::Store;

pub(super) struct RuntimeClass;

impl BuiltinPlugin for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let spec = &review.object()["spec"];
        if *review.kind() != *POD {
            return review.writes_main_resource()
                && spec["template"]["spec"]["runtimeClassName"].is_string();
        }
        review.creates() && !(spec["runtimeClassName"].is_null() && spec["overhead"].is_null())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if *review.kind() != *POD {
            return warn_about_template(review);
        }
        let store = &review.context().store;
        let rejection = match missing_class_error(store, &review.object["spec"])? {
            Some(message) => Some(message),
            None => {
                let class = class(store, &review.object["spec"])?;
                let applied = apply_class(&mut review.object["spec"], &class.unwrap_or_default());
                applied.err().map(|conflict| conflict.to_string())
            }
        };
        match rejection {
            None => Ok(()),
            Some(message) => Err(Status::forbidden(POD, meta::name(&review.object), &message)),
        }
    }
}

/// Warns when a pod template references a missing RuntimeClass. Without the warning, the error would appear only when
/// the workload's controller tries to create a pod.
fn warn_about_template(review: &mut Review<'_>) -> Result<(), Status> {
    let spec = &review.object()["spec"]["template"]["spec"];
    let is_new = review
        .old()
        .is_none_or(|old| old["spec"]["template"]["spec"] != *spec);
    if is_new && let Some(message) = missing_class_error(&review.context().store, spec)? {
        review.warn(format!(
            "pods of this template will be rejected: spec.template.spec.runtimeClassName: {message}"
        ));
    }
    Ok(())
}

fn class(store: &Store, spec: &Value) -> Result<Option<Value>, Status> {
    match spec["runtimeClassName"].as_str() {
        None | Some("") => Ok(None),
        Some(name) => store.read_value(&RUNTIME_CLASS.key("", name)),
    }
}

/// Returns the rejection message if the pod spec references a RuntimeClass that does not exist.
fn missing_class_error(store: &Store, spec: &Value) -> Result<Option<String>, Status> {
    let name = spec["runtimeClassName"].as_str().unwrap_or_default();
    let exists = name.is_empty() || class(store, spec)?.is_some();
    Ok((!exists).then(|| format!("pod rejected: RuntimeClass {name:?} not found")))
}

/// A value in a pod spec that conflicts with the RuntimeClass.
#[derive(Debug, thiserror::Error)]
enum Conflict {
    #[error("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead")]
    UndefinedOverhead,
    #[error("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead")]
    DifferentOverhead,
    #[error(
        "pod rejected: conflict: runtimeClass.scheduling.nodeSelector[{key}] = {class_value}; \
         pod.spec.nodeSelector[{key}] = {pod_value}"
    )]
    NodeSelector {
        key: String,
        class_value: String,
        pod_value: String,
    },
}

/// Merges the RuntimeClass into the pod spec. `class` is null if the pod has no RuntimeClass. Fails if the pod
/// specifies conflicting values.
fn apply_class(spec: &mut Value, class: &Value) -> Result<(), Conflict> {
    let overhead = &class["overhead"]["podFixed"];
    match (&spec["overhead"], overhead) {
        (Value::Null, Value::Null) => {}
        (Value::Null, overhead) => spec["overhead"] = overhead.clone(),
        (_, Value::Null) => return Err(Conflict::UndefinedOverhead),
        (specified, overhead) if specified == overhead => {}
        _ => return Err(Conflict::DifferentOverhead),
    }

    let none = Map::new();
    for (key, value) in class["scheduling"]["nodeSelector"]
        .as_object()
        .unwrap_or(&none)
    {
        let specified = spec["nodeSelector"][key].as_str();
        let value = value.as_str().unwrap_or_default();
        if let Some(specified) = specified.filter(|specified| *specified != value) {
            return Err(Conflict::NodeSelector {
                key: key.clone(),
                class_value: value.to_owned(),
                pod_value: specified.to_owned(),
            });
        }
        if spec["nodeSelector"].is_null() {
            spec["nodeSelector"] = json!({});
        }
        spec["nodeSelector"][key] = value.into();
    }

    for toleration in class["scheduling"]["tolerations"]
        .as_array()
        .into_iter()
        .flatten()
    {
        if spec["tolerations"].is_null() {
            spec["tolerations"] = json!([]);
        }
        if let Some(tolerations) = spec["tolerations"].as_array_mut()
            && !tolerations.contains(toleration)
        {
            tolerations.push(toleration.clone());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_class_is_merged_into_pod() {
        let class = json!({"handler": "runc", "overhead": {"podFixed": {"memory": "1Mi"}},
            "scheduling": {"nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}]}});
        let mut spec = json!({"runtimeClassName": "c"});
        let expected = json!({"runtimeClassName": "c", "overhead": {"memory": "1Mi"},
            "nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}]});
        for _ in 0..2 {
            apply_class(&mut spec, &class).unwrap();
            assert_eq!(spec, expected);
        }
        for other in [
            json!({"overhead": {"memory": "2Mi"}}),
            json!({"nodeSelector": {"disk": "slow"}}),
        ] {
            assert!(apply_class(&mut other.clone(), &class).is_err(), "{other}");
        }
        assert!(apply_class(&mut json!({"overhead": {"memory": "2Mi"}}), &Value::Null).is_err());
        assert!(apply_class(&mut json!({}), &Value::Null).is_ok());
    }
}
