//! What a pod's runtime class says of it: what it costs beside its containers, and where it can run.

use serde_json::{Map, json};
use trireme_model::kinds::{POD, RUNTIME_CLASS};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::InnerStage;
use crate::admission::review::Review;
use crate::storage::store::Store;

pub(super) struct RuntimeClass;

impl InnerStage for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        let spec = &review.object()["spec"];
        if *review.kind() != *POD {
            return review.writes_whole()
                && spec["template"]["spec"]["runtimeClassName"].is_string();
        }
        review.creates() && !(spec["runtimeClassName"].is_null() && spec["overhead"].is_null())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if *review.kind() != *POD {
            return warn(review);
        }
        let store = &review.context().store;
        let refused = match missing(store, &review.object["spec"])? {
            Some(why) => Some(why),
            None => {
                let class = class(store, &review.object["spec"])?;
                complete(&mut review.object["spec"], &class.unwrap_or_default()).err()
            }
        };
        match refused {
            None => Ok(()),
            Some(why) => Err(Status::forbidden(POD, meta::name(&review.object), &why)),
        }
    }
}

/// Tells who writes a template what its controller would find out.
fn warn(review: &mut Review<'_>) -> Result<(), Status> {
    let spec = &review.object()["spec"]["template"]["spec"];
    let is_new = review
        .old()
        .is_none_or(|old| old["spec"]["template"]["spec"] != *spec);
    if is_new && let Some(why) = missing(&review.context().store, spec)? {
        review.warn(format!(
            "its pods will be refused: spec.template.spec.runtimeClassName: {why}"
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

/// Why a pod of this specification would be refused for its class alone.
fn missing(store: &Store, spec: &Value) -> Result<Option<String>, Status> {
    let name = spec["runtimeClassName"].as_str().unwrap_or_default();
    let is_there = name.is_empty() || class(store, spec)?.is_some();
    Ok((!is_there).then(|| format!("pod rejected: RuntimeClass {name:?} not found")))
}

/// Writes into a pod what its class says (null: it has none). Its author may say the same, but nothing else.
fn complete(spec: &mut Value, class: &Value) -> Result<(), String> {
    let overhead = &class["overhead"]["podFixed"];
    match (&spec["overhead"], overhead) {
        (Value::Null, Value::Null) => {}
        (Value::Null, overhead) => spec["overhead"] = overhead.clone(),
        (_, Value::Null) => {
            let why = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
            return Err(why.to_owned());
        }
        (given, overhead) if given == overhead => {}
        _ => {
            let why = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
            return Err(why.to_owned());
        }
    }
    let none = Map::new();
    for (key, value) in class["scheduling"]["nodeSelector"]
        .as_object()
        .unwrap_or(&none)
    {
        let given = spec["nodeSelector"][key].as_str();
        let value = value.as_str().unwrap_or_default();
        if let Some(given) = given.filter(|given| *given != value) {
            return Err(format!(
                "pod rejected: conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                 pod.spec.nodeSelector[{key}] = {given}"
            ));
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
        if let Some(own) = spec["tolerations"].as_array_mut()
            && !own.contains(toleration)
        {
            own.push(toleration.clone());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_gets_what_its_class_says() {
        let class = json!({"handler": "runc", "overhead": {"podFixed": {"memory": "1Mi"}},
            "scheduling": {"nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}]}});
        let mut spec = json!({"runtimeClassName": "c"});
        let wanted = json!({"runtimeClassName": "c", "overhead": {"memory": "1Mi"},
            "nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}]});
        for _ in 0..2 {
            complete(&mut spec, &class).unwrap();
            assert_eq!(spec, wanted);
        }
        for other in [
            json!({"overhead": {"memory": "2Mi"}}),
            json!({"nodeSelector": {"disk": "slow"}}),
        ] {
            assert!(complete(&mut other.clone(), &class).is_err(), "{other}");
        }
        assert!(complete(&mut json!({"overhead": {"memory": "2Mi"}}), &Value::Null).is_err());
        assert!(complete(&mut json!({}), &Value::Null).is_ok());
    }
}
