//! ReplicationController: the predecessor of ReplicaSet, with an equality-based selector.

use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::selector::format_label_map;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, not_negative};

use crate::checks::workload;
use crate::defaulting::{child, default, template};
use crate::kinds::apps::replicaset;
use crate::kinds::rules::{Grants, Rules};
use crate::printing::Column;

pub(in crate::kinds) struct ReplicationController;

impl Rules for ReplicationController {
    /// Labels and selector default to the template's labels.
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "replicas", 1);
        template(spec);
        let labels = spec
            .get("template")
            .and_then(|template| template.get("metadata")?.get("labels"))
            .filter(|labels| labels.as_object().is_some_and(|map| !map.is_empty()))
            .cloned();
        let Some(labels) = labels else { return };
        let is_empty = |map: Option<&Value>| {
            map.and_then(Value::as_object)
                .is_none_or(serde_json::Map::is_empty)
        };
        if is_empty(spec.get("selector")) {
            spec.insert("selector".to_owned(), labels.clone());
        }
        let metadata = meta::metadata_mut(object);
        if is_empty(metadata.get("labels")) {
            metadata.insert("labels".to_owned(), labels);
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn orphans_dependents(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"replicas": 0}))
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        not_negative(spec, "spec", &["replicas", "minReadySeconds"], errors);
        let selector = &spec["selector"];
        if selector.as_object().is_none_or(serde_json::Map::is_empty) {
            errors.push(FieldError::required("spec.selector", ""));
        }
        metadata::labels(selector, "spec.selector", errors);
        workload::template_for(
            spec,
            |labels| workload::has_labels(selector, labels),
            errors,
        );
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        workload::status(&new["status"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        replicaset::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        replicaset::cells(object, format_label_map(&object["spec"]["selector"]), now)
    }

    fn empty_object(&self) -> Value {
        workload::empty_object()
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &[
                "replicationcontrollers",
                "replicationcontrollers/scale",
                "replicationcontrollers/status",
            ],
            edit: &["replicationcontrollers", "replicationcontrollers/scale"],
            ..Grants::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_defaults_to_template_labels() {
        let mut object = json!({"metadata": {"name": "a"}, "spec": {"template": {
            "metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}}}});
        ReplicationController.default(&mut object);
        assert_eq!(object["spec"]["selector"], json!({"app": "a"}));
        assert_eq!(object["metadata"]["labels"], json!({"app": "a"}));
        assert_eq!(object["spec"]["replicas"], 1);
        let mut errors = Errors::new();
        ReplicationController.validate(&object, &mut errors);
        assert_eq!(errors, []);
        object["spec"]["selector"] = json!({"app": "b"});
        ReplicationController.validate(&object, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["spec.template.metadata.labels"]);
        assert_eq!(
            trireme_model::scale::selector(trireme_model::kinds::REPLICATION_CONTROLLER, &object)
                .as_deref(),
            Some("app=b")
        );
    }
}
