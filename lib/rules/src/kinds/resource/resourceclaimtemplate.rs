//! ResourceClaimTemplate: the template from which each referencing pod gets its own ResourceClaim.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::status::Errors;
use trireme_model::validate::metadata;

use super::field_cursor::FieldCursor;
use super::request;
use crate::checks::check_immutable;
use crate::defaulting::child;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;

pub(in crate::kinds) struct ResourceClaimTemplate;

impl Rules for ResourceClaimTemplate {
    fn default(&self, object: &mut Value) {
        let spec = meta::map_mut(object).entry("spec").or_insert(Value::Null);
        // Go clients always serialize `spec.metadata`, even if it is empty. Add the field here too, so that an update
        // from a Go client does not look like a change to the immutable spec.
        child(spec, "metadata");
        request::default(spec);
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        let spec = FieldCursor::new(object, "spec");
        let template_metadata = spec.field("metadata");
        for field in template_metadata
            .value
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.keys())
        {
            let cursor = template_metadata.field(field);
            match field.as_str() {
                "labels" => metadata::labels(cursor.value, &cursor.path, errors),
                "annotations" => metadata::annotations(cursor.value, &cursor.path, errors),
                _ => template_metadata.forbid(
                    field,
                    "only labels and annotations can be set",
                    errors,
                ),
            }
        }
        request::check(&spec.field("spec"), errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["spec"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![Column::NAME, Column::AGE]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![meta::name(object).into(), age(object, now)]
    }

    fn empty_object(&self) -> Value {
        serde_json::json!({"metadata": {}, "spec": {}})
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["resourceclaimtemplates"],
            edit: &["resourceclaimtemplates"],
            ..Grants::default()
        }
    }
}
