//! DaemonSet: runs one pod on every eligible node.

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::meta::{self, map_mut};
use trireme_model::selector::format_label_map;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{name, not_negative};

use crate::checks::{check_immutable, workload};
use crate::defaulting::{child, default, default_text, template, text as field};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{containers, number, selector};

/// The annotation that counts changes of the pod template. Clients such as Ansible use it to find the previous revision.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(object: &Value) -> Option<i64> {
    meta::annotation(object, TEMPLATE_GENERATION)?.parse().ok()
}

pub(in crate::kinds) struct DaemonSet;

impl Rules for DaemonSet {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "revisionHistoryLimit", 10);
        let strategy = map_mut(spec.entry("updateStrategy").or_insert_with(|| json!({})));
        default_text(strategy, "type", "RollingUpdate");
        if field(strategy, "type") == "RollingUpdate" {
            let rolling = map_mut(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
            default(rolling, "maxUnavailable", 1);
            default(rolling, "maxSurge", 0);
        }
        template(spec);
    }

    fn prepare_create(&self, object: &mut Value) {
        let generation = template_generation(object).unwrap_or(1).max(1);
        meta::set_annotation(object, TEMPLATE_GENERATION, &generation.to_string());
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        // Earlier releases did not store the annotation.
        let previous = template_generation(old).unwrap_or_else(|| meta::generation(old));
        let is_changed = new["spec"]["template"] != old["spec"]["template"];
        meta::set_annotation(
            new,
            TEMPLATE_GENERATION,
            &previous.saturating_add(is_changed.into()).to_string(),
        );
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({
            "currentNumberScheduled": 0, "desiredNumberScheduled": 0, "numberMisscheduled": 0, "numberReady": 0,
        }))
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        not_negative(
            spec,
            "spec",
            &["minReadySeconds", "revisionHistoryLimit"],
            errors,
        );
        workload::selector(spec, "daemonset", errors);
        workload::template(spec, errors);
        check_strategy(&spec["updateStrategy"], errors);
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
        let numbers = [
            "currentNumberScheduled",
            "numberMisscheduled",
            "desiredNumberScheduled",
            "numberReady",
            "observedGeneration",
            "updatedNumberScheduled",
            "numberAvailable",
            "numberUnavailable",
            "collisionCount",
        ];
        not_negative(&new["status"], "status", &numbers, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::integer(
                "Desired",
                "The number of nodes that should run the daemon pod.",
            ),
            Column::integer("Current", "The number of nodes that run the daemon pod."),
            Column::integer("Ready", "The number of nodes whose daemon pod is ready."),
            Column::integer(
                "Up-to-date",
                "The number of nodes whose daemon pod has the current template.",
            ),
            Column::integer(
                "Available",
                "The number of nodes whose daemon pod has been ready for minReadySeconds.",
            ),
            Column::text("Node Selector", "Labels that a node must have."),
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
            number(status, "desiredNumberScheduled").into(),
            number(status, "currentNumberScheduled").into(),
            number(status, "numberReady").into(),
            number(status, "updatedNumberScheduled").into(),
            number(status, "numberAvailable").into(),
            format_label_map(&spec["template"]["spec"]["nodeSelector"]).into(),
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
            view: &["daemonsets", "daemonsets/status"],
            edit: &["daemonsets"],
            ..Grants::default()
        }
    }
}

/// Validates a percentage of the nodes.
fn percentage_problems(amount: &str) -> Vec<String> {
    match amount.strip_suffix('%').map(str::parse::<u64>) {
        Some(Ok(101..)) => vec!["must not be greater than 100%".to_owned()],
        _ => name::percent(amount),
    }
}

fn check_strategy(strategy: &Value, errors: &mut Errors) {
    const PATH: &str = "spec.updateStrategy.rollingUpdate";
    let rolling = &strategy["rollingUpdate"];
    match text(strategy, "type") {
        "OnDelete" => {}
        "RollingUpdate" if rolling.is_null() => errors.push(FieldError::required(PATH, "")),
        "RollingUpdate" => {
            let is_zero = |field: &str| match &rolling[field] {
                Value::String(amount) => amount.trim_end_matches('%').parse() == Ok(0),
                amount => amount.as_i64().unwrap_or(0) == 0,
            };
            for field in ["maxUnavailable", "maxSurge"] {
                match rolling[field].as_str() {
                    Some(amount) => {
                        for problem in percentage_problems(amount) {
                            errors.push(FieldError::invalid(
                                format!("{PATH}.{field}"),
                                amount,
                                problem,
                            ));
                        }
                    }
                    None => not_negative(rolling, PATH, &[field], errors),
                }
            }
            match (is_zero("maxUnavailable"), is_zero("maxSurge")) {
                (true, true) => errors.push(FieldError::required(
                    format!("{PATH}.maxUnavailable"),
                    "cannot be 0 when maxSurge is 0",
                )),
                (false, false) => errors.push(FieldError::invalid(
                    format!("{PATH}.maxSurge"),
                    rolling["maxSurge"].clone(),
                    "may not be set when maxUnavailable is non-zero",
                )),
                _ => {}
            }
        }
        other => errors.push(FieldError::not_supported(
            "spec.updateStrategy.type",
            other,
            &["OnDelete", "RollingUpdate"],
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_of_max_unavailable_and_max_surge_is_nonzero() {
        for (rolling, expected) in [
            (json!({}), vec![]),
            (json!({"maxUnavailable": 0, "maxSurge": "10%"}), vec![]),
            (
                json!({"maxUnavailable": 0}),
                vec!["spec.updateStrategy.rollingUpdate.maxUnavailable"],
            ),
            (
                json!({"maxSurge": 1}),
                vec!["spec.updateStrategy.rollingUpdate.maxSurge"],
            ),
        ] {
            let mut object = json!({"spec": {
                "selector": {"matchLabels": {"app": "a"}},
                "updateStrategy": {"rollingUpdate": rolling},
                "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}},
            }});
            DaemonSet.default(&mut object);
            let mut errors = Errors::new();
            DaemonSet.validate(&object, &mut errors);
            let found: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
            assert_eq!(found, expected, "{rolling}");
        }
    }

    #[test]
    fn template_generation_counts_template_changes() {
        let mut old = json!({"spec": {"template": "a"}});
        DaemonSet.prepare_create(&mut old);
        for (template, expected) in [("a", 1), ("b", 2)] {
            let mut new = json!({"spec": {"template": template, "minReadySeconds": 1}});
            DaemonSet.prepare_update(&mut new, &old);
            assert_eq!(template_generation(&new), Some(expected));
        }
    }
}
