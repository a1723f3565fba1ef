//! Namespace: a scope for object names.

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name};

use crate::defaulting::{child, default_text};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::{Column, cells};

const NAME_LABEL: &str = "kubernetes.io/metadata.name";

pub(in crate::kinds) struct Namespace;

impl Rules for Namespace {
    fn default(&self, object: &mut Value) {
        let name = meta::name(object).to_owned();
        if !name.is_empty() {
            meta::set_label(object, NAME_LABEL, &name);
        }
    }

    /// Adds the `kubernetes.io/metadata.name` label and the namespace controller's finalizer.
    fn prepare_create(&self, object: &mut Value) {
        self.default(object);
        let finalizers = child(object, "spec")
            .entry("finalizers")
            .or_insert_with(|| json!([]));
        if let Value::Array(list) = finalizers
            && !list.iter().any(|finalizer| finalizer == "kubernetes")
        {
            list.push("kubernetes".into());
        }
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"phase": "Active"}))
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        // Discard changes to the Namespace's `spec`. Its only field is `finalizers`, which can be changed only through
        // the `finalize` subresource.
        trireme_model::json::restore_field(new, old, "spec");
        let name = meta::name(old).to_owned();
        meta::set_label(new, NAME_LABEL, &name);
    }

    fn prepare_status(&self, new: &mut Value, _old: &Value) {
        if meta::deletion_timestamp(new).is_none() {
            default_text(child(new, "status"), "phase", "Active");
        }
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::label(name)
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        crate::mesh_fields::check_metadata("Namespace", object).1
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[(
            "spec.finalizers[]",
            FieldFormat::RequiredName(name::finalizer),
        )];
        FORMATS
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        let (expected, time) = match meta::deletion_timestamp(new) {
            Some(_) => ("Terminating", "not empty"),
            None => ("Active", "empty"),
        };
        let phase = text(&new["status"], "phase");
        if !phase.is_empty() && phase != expected {
            let detail = format!("may only be '{expected}' if `deletionTimestamp` is {time}");
            errors.push(FieldError::invalid("status.Phase", phase, detail));
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Status", "Whether the namespace is active or terminating."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let phase = cells::string(&object["status"], "phase");
        vec![meta::name(object).into(), phase.into(), age(object, now)]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["namespaces"],
            ..Grants::default()
        }
    }
}
