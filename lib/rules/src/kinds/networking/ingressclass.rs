//! IngressClass: identifies the controller that serves the Ingresses of the class.

use serde_json::Value;
use trireme_model::ingress::{self, CONTROLLER};
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name};

use crate::checks::check_immutable;
use crate::defaulting::{child, default};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{or, string};

const MAX_CONTROLLER_BYTES: usize = 250;
const SCOPES: [&str; 2] = ["Cluster", "Namespace"];

pub(in crate::kinds) struct IngressClass;

impl Rules for IngressClass {
    fn default(&self, object: &mut Value) {
        if object["spec"]["parameters"].is_object() {
            let parameters = child(&mut object["spec"], "parameters");
            default(parameters, "scope", "Cluster");
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("spec.controller", FieldFormat::Name(name::domain_path)),
            ("spec.parameters.apiGroup", FieldFormat::NON_EMPTY_SUBDOMAIN),
            ("spec.parameters.kind", FieldFormat::SEGMENT),
            ("spec.parameters.name", FieldFormat::SEGMENT),
            ("spec.parameters.namespace", FieldFormat::LABEL),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let controller = text(&object["spec"], "controller");
        let path = "spec.controller";
        if controller.len() > MAX_CONTROLLER_BYTES {
            errors.push(FieldError::too_long(path, MAX_CONTROLLER_BYTES));
        }
        if controller.is_empty() {
            errors.push(FieldError::required(path, ""));
        }

        let parameters = &object["spec"]["parameters"];
        if parameters.is_null() {
            return;
        }
        let path = "spec.parameters";
        for field in ["kind", "name"] {
            if text(parameters, field).is_empty() {
                errors.push(FieldError::required(format!("{path}.{field}"), ""));
            }
        }

        let namespace = text(parameters, "namespace");
        let namespace_path = format!("{path}.namespace");
        match text(parameters, "scope") {
            "Namespace" if namespace.is_empty() => {
                let detail = "`parameters.scope` is set to 'Namespace'";
                errors.push(FieldError::required(namespace_path, detail));
            }
            "Cluster" if !namespace.is_empty() => {
                let detail = "`parameters.scope` is set to 'Cluster'";
                errors.push(FieldError::forbidden(namespace_path, detail));
            }
            "Namespace" | "Cluster" => {}
            other => {
                let path = format!("{path}.scope");
                errors.push(FieldError::not_supported(path, other, &SCOPES));
            }
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let path = ["spec", "controller"];
        check_immutable(new, old, &path, "field is immutable", errors);
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let spec = &object["spec"];
        let is_built_in = ingress::is_built_in(text(spec, "controller"));
        match is_built_in && !spec["parameters"].is_null() {
            true => vec![format!(
                "spec.parameters: {CONTROLLER} does not support parameters"
            )],
            false => Vec::new(),
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Controller", "The controller that serves the class."),
            Column::text(
                "Parameters",
                "The object that holds the controller's parameters.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let parameters = &spec["parameters"];
        let mut displayed = string(parameters, "kind").to_owned();
        if !string(parameters, "apiGroup").is_empty() {
            displayed = format!("{displayed}.{}", string(parameters, "apiGroup"));
        }
        if !displayed.is_empty() {
            displayed = format!("{displayed}/{}", string(parameters, "name"));
        }
        vec![
            meta::name(object).into(),
            string(spec, "controller").into(),
            or(&displayed, "<none>").into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn controller_is_required_and_immutable() {
        let class = |spec: Value| {
            let mut class = json!({"metadata": {"name": "c"}, "spec": spec});
            IngressClass.default(&mut class);
            class
        };
        let invalid_fields = |class: &Value| {
            crate::validate::create(trireme_model::kinds::INGRESS_CLASS, class)
                .into_iter()
                .map(|error| error.field)
                .collect::<Vec<_>>()
        };
        let valid =
            class(json!({"controller": "example.com/a", "parameters": {"kind": "K", "name": "n"}}));
        assert_eq!(invalid_fields(&valid), [""; 0]);
        assert_eq!(IngressClass.warnings(&valid), [""; 0]);

        let parameters = json!({"kind": "K", "name": "n"});
        let ours = class(json!({"controller": CONTROLLER, "parameters": parameters}));
        assert_eq!(IngressClass.warnings(&ours).len(), 1);
        let displayed = IngressClass.cells(&valid, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(
            displayed[..3],
            ["c", "example.com/a", "K/n"].map(Value::from)
        );
        assert_eq!(
            invalid_fields(&class(json!({"controller": "a"}))),
            ["spec.controller"]
        );

        let parameters = json!({"kind": "K", "name": "n", "scope": "Namespace"});
        let wrong = class(json!({"controller": "example.com/a", "parameters": parameters}));
        assert_eq!(invalid_fields(&wrong), ["spec.parameters.namespace"]);
        let mut errors = Errors::new();
        let other = class(json!({"controller": "example.com/b"}));
        IngressClass.validate_update(&other, &valid, &mut errors);
        assert_eq!(errors.len(), 1);
    }
}
