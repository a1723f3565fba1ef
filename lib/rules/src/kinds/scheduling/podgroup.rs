//! PodGroup: a group of pods that can be scheduled all-or-nothing (gang scheduling).

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use super::check_group_spec;
use crate::checks::check_immutable;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;

pub(in crate::kinds) struct PodGroup;

impl Rules for PodGroup {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        check_group_spec(spec, "spec", errors);
        let template = &spec["podGroupTemplateRef"];
        if template.is_null() {
            return;
        }
        let path = "spec.podGroupTemplateRef.workload";
        let rules: [(&str, fn(&str) -> Vec<String>); 2] = [
            ("workloadName", name::subdomain),
            ("podGroupTemplateName", name::label),
        ];
        for (field, rule) in rules {
            let value = text(&template["workload"], field);
            let field = format!("{path}.{field}");
            if value.is_empty() {
                errors.push(FieldError::required(field, ""));
                continue;
            }
            for message in rule(value) {
                errors.push(FieldError::invalid(field.clone(), value, message));
            }
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["spec"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Policy", "The scheduling policy: Basic or Gang."),
            Column::text("Workload", "The Workload that the group was created from."),
            Column::text("Status", "Whether the group is scheduled."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let policy = match spec["schedulingPolicy"]["gang"].is_null() {
            true => "Basic",
            false => "Gang",
        };
        let workload = match text(&spec["podGroupTemplateRef"]["workload"], "workloadName") {
            "" => "<none>",
            workload => workload,
        };
        vec![
            meta::name(object).into(),
            policy.into(),
            workload.into(),
            display_status(&object["status"]).into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["podgroups", "podgroups/status"],
            edit: &["podgroups"],
            ..Grants::default()
        }
    }
}

fn display_status(status: &Value) -> &str {
    let condition = |condition_type: &str| {
        let mut conditions = items(&status["conditions"]).iter();
        conditions.find(|entry| text(entry, "type") == condition_type)
    };
    if let Some(target) =
        condition("DisruptionTarget").filter(|condition| text(condition, "status") == "True")
    {
        return text(target, "reason");
    }
    match condition("PodGroupScheduled") {
        None => "Pending",
        Some(scheduled) if text(scheduled, "status") == "True" => "Scheduled",
        Some(unscheduled) => text(unscheduled, "reason"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn validation_errors(spec: Value) -> Vec<String> {
        let mut errors = Errors::new();
        PodGroup.validate(&json!({"spec": spec}), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn group_needs_exactly_one_policy() {
        assert_eq!(
            validation_errors(json!({"schedulingPolicy": {"basic": {}}})),
            [""; 0]
        );
        let gang = json!({"gang": {"minCount": 3}});
        assert_eq!(
            validation_errors(json!({"schedulingPolicy": gang})),
            [""; 0]
        );
        for (spec, message) in [
            (
                json!({}),
                "spec.schedulingPolicy: Invalid value: null: must specify one of",
            ),
            (
                json!({"schedulingPolicy": {"basic": {}, "gang": {"minCount": 1}}}),
                "spec.schedulingPolicy: Invalid value: {\"basic\":{},\"gang\":{\"minCount\":1}}: must specify exactly one of",
            ),
            (
                json!({"schedulingPolicy": {"gang": {}}}),
                "spec.schedulingPolicy.gang.minCount: Required value",
            ),
            (
                json!({"schedulingPolicy": {"gang": {"minCount": -1}}}),
                "spec.schedulingPolicy.gang.minCount: Invalid value: -1",
            ),
            (
                json!({"schedulingPolicy": gang, "priority": 5}),
                "spec.priority: Forbidden",
            ),
            (
                json!({"schedulingPolicy": gang, "podGroupTemplateRef": {"workload": {"workloadName": "train"}}}),
                "spec.podGroupTemplateRef.workload.podGroupTemplateName: Required value",
            ),
        ] {
            let found = validation_errors(spec);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].starts_with(message), "{found:?}");
        }
    }

    #[test]
    fn table_shows_scheduling_status() {
        let status = |status: Value| display_status(&status).to_owned();
        assert_eq!(status(Value::Null), "Pending");
        let unscheduled =
            json!({"type": "PodGroupScheduled", "status": "False", "reason": "Unschedulable"});
        assert_eq!(
            status(json!({"conditions": [unscheduled]})),
            "Unschedulable"
        );
        let runs = json!({"type": "PodGroupScheduled", "status": "True", "reason": "Scheduled"});
        assert_eq!(status(json!({"conditions": [runs]})), "Scheduled");
        let disrupted = json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
        assert_eq!(
            status(json!({"conditions": [runs, disrupted]})),
            "PreemptionByScheduler"
        );
    }
}
