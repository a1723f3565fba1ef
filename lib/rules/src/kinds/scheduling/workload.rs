//! Workload: holds the templates for an application's PodGroups. The controller that creates the application's pods
//! also creates the PodGroups.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use super::check_group_spec;
use crate::checks::check_immutable;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;

/// Maximum number of PodGroup templates, as in Kubernetes.
const MAX_TEMPLATES: usize = 8;

pub(in crate::kinds) struct Workload;

impl Rules for Workload {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let controller = &spec["controllerRef"];
        if !controller.is_null() {
            for field in ["kind", "name"] {
                if text(controller, field).is_empty() {
                    let field = format!("spec.controllerRef.{field}");
                    errors.push(FieldError::required(field, ""));
                }
            }
        }

        let path = "spec.podGroupTemplates";
        let templates = items(&spec["podGroupTemplates"]);
        if templates.is_empty() {
            errors.push(FieldError::required(path, "must have at least one item"));
        }

        if templates.len() > MAX_TEMPLATES {
            let error = FieldError::too_many(path, templates.len(), MAX_TEMPLATES);
            errors.push(error);
        }
        let mut seen = BTreeSet::new();
        for (index, template) in templates.iter().enumerate() {
            let path = format!("{path}[{index}]");
            let template_name = text(template, "name");
            for problem in name::label(template_name) {
                errors.push(FieldError::invalid(
                    format!("{path}.name"),
                    template_name,
                    problem,
                ));
            }
            if !seen.insert(template_name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), template_name));
            }
            check_group_spec(template, &path, errors);
        }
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

    fn grants(&self) -> Grants {
        Grants {
            view: &["workloads"],
            edit: &["workloads"],
            ..Grants::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn templates_are_limited_and_uniquely_named() {
        let template = |name: &str| json!({"name": name, "schedulingPolicy": {"basic": {}}});
        let fields = |templates: Vec<Value>| {
            let mut errors = Errors::new();
            let object = json!({"spec": {"podGroupTemplates": templates}});
            Workload.validate(&object, &mut errors);
            let fields = errors.into_iter().map(|error| error.field);
            fields.collect::<Vec<String>>()
        };
        assert_eq!(fields(vec![template("a"), template("b")]), [""; 0]);
        assert_eq!(fields(Vec::new()), ["spec.podGroupTemplates"]);
        assert_eq!(
            fields(vec![template("a"), template("a")]),
            ["spec.podGroupTemplates[1].name"]
        );
        let many = (0..9).map(|number| template(&format!("t{number}")));
        assert_eq!(fields(many.collect()), ["spec.podGroupTemplates"]);
    }
}
