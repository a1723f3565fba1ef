//! Deployment: replicated pods with rolling updates when the template changes.

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name, not_negative};

use crate::checks::{check_immutable, workload};
use crate::defaulting::{child, default, default_text, template, text as field};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{containers, number, replicas, selector};

pub(in crate::kinds) struct Deployment;

impl Rules for Deployment {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "replicas", 1);
        default(spec, "revisionHistoryLimit", 10);
        default(spec, "progressDeadlineSeconds", 600);
        let strategy = map_mut(spec.entry("strategy").or_insert_with(|| json!({})));
        default_text(strategy, "type", "RollingUpdate");
        if field(strategy, "type") == "RollingUpdate" {
            let rolling = map_mut(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
            default(rolling, "maxUnavailable", "25%");
            default(rolling, "maxSurge", "25%");
        }
        template(spec);
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    // The controller copies a Deployment's annotations to its ReplicaSets, so an annotation change must increment the
    // generation, like a spec change.
    fn annotations_bump_generation(&self) -> bool {
        true
    }

    /// Discards any label changes in an update of the status subresource, because the Deployment controller depends on
    /// the Deployment's labels.
    fn prepare_status(&self, new: &mut Value, old: &Value) {
        let labels = old["metadata"].get("labels").cloned();
        let metadata = meta::metadata_mut(new);
        match labels {
            Some(labels) => metadata.insert("labels".to_owned(), labels),
            None => metadata.remove("labels"),
        };
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[("status.collisionCount", FieldFormat::NotNegative)];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let numbers = [
            "replicas",
            "minReadySeconds",
            "revisionHistoryLimit",
            "progressDeadlineSeconds",
        ];
        not_negative(spec, "spec", &numbers, errors);
        workload::selector(spec, "deployment", errors);
        workload::template(spec, errors);
        check_strategy(&spec["strategy"], errors);
        let ready = spec["minReadySeconds"].as_i64().unwrap_or(0);
        if let Some(deadline) = spec["progressDeadlineSeconds"].as_i64()
            && deadline <= ready
        {
            let detail = "must be greater than minReadySeconds";
            errors.push(FieldError::invalid(
                "spec.progressDeadlineSeconds",
                deadline,
                detail,
            ));
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(
            new,
            old,
            &["spec", "selector"],
            "field is immutable",
            errors,
        );
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        workload::status(&new["status"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Ready", "Ready pods out of the desired number."),
            Column::text(
                "Up-to-date",
                "The number of pods that have the current template.",
            ),
            Column::text(
                "Available",
                "The number of pods that have been ready for minReadySeconds.",
            ),
            Column::AGE,
            Column::CONTAINERS,
            Column::IMAGES,
            Column::SELECTOR,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let [containers, images] = containers(spec);
        vec![
            meta::name(object).into(),
            format!("{}/{}", number(status, "readyReplicas"), replicas(spec)).into(),
            number(status, "updatedReplicas").into(),
            number(status, "availableReplicas").into(),
            age(object, now),
            containers,
            images,
            selector(&spec["selector"]).into(),
        ]
    }

    fn empty_object(&self) -> Value {
        workload::empty_object()
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["deployments", "deployments/scale", "deployments/status"],
            edit: &["deployments", "deployments/rollback", "deployments/scale"],
            ..Grants::default()
        }
    }
}

fn check_strategy(strategy: &Value, errors: &mut Errors) {
    let rolling = &strategy["rollingUpdate"];
    match text(strategy, "type") {
        "Recreate" => {
            if !rolling.is_null() {
                let detail = "may not be specified when strategy `type` is 'Recreate'";
                errors.push(FieldError::forbidden("spec.strategy.rollingUpdate", detail));
            }
        }
        "RollingUpdate" => check_rolling_update(rolling, errors),
        other => {
            errors.push(FieldError::not_supported(
                "spec.strategy.type",
                other,
                &["Recreate", "RollingUpdate"],
            ));
        }
    }
}

fn check_rolling_update(rolling: &Value, errors: &mut Errors) {
    const PATH: &str = "spec.strategy.rollingUpdate";
    let mut amounts = [0i64; 2];
    for (index, field) in ["maxUnavailable", "maxSurge"].into_iter().enumerate() {
        let path = format!("{PATH}.{field}");
        match &rolling[field] {
            Value::String(amount) => {
                let problems = name::percent(amount);
                amounts[index] = amount.trim_end_matches('%').parse().unwrap_or(0);
                if problems.is_empty() && field == "maxUnavailable" && amounts[index] > 100 {
                    errors.push(FieldError::invalid(
                        path.clone(),
                        amount.as_str(),
                        "must not be greater than 100%",
                    ));
                }
                for problem in problems {
                    errors.push(FieldError::invalid(path.clone(), amount.as_str(), problem));
                }
            }
            amount => {
                amounts[index] = amount.as_i64().unwrap_or(0);
                not_negative(rolling, PATH, &[field], errors);
            }
        }
    }

    if amounts == [0, 0] {
        let value = rolling["maxUnavailable"].clone();
        let detail = "may not be 0 when `maxSurge` is 0";
        errors.push(FieldError::invalid(
            format!("{PATH}.maxUnavailable"),
            value,
            detail,
        ));
    }
}
