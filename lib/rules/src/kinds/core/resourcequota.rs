//! ResourceQuota: limits on the total resource usage and the object counts of a namespace.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::quota::SCOPES;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::FieldFormats;

use crate::checks::check_immutable;
use crate::checks::resources::{self, RESOURCE_LIST};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::string;

/// The standard resource names that a ResourceQuota may limit if it has a scope that selects pods. With the
/// `BestEffort` scope, it may limit only `pods`, which must stay the first entry.
const POD_RESOURCES: [&str; 7] = [
    "pods",
    "cpu",
    "limits.cpu",
    "limits.memory",
    "memory",
    "requests.cpu",
    "requests.memory",
];
/// The standard resource names that a ResourceQuota with the scope `VolumeAttributesClass` may limit.
const CLAIM_RESOURCES: [&str; 2] = ["persistentvolumeclaims", "requests.storage"];

pub(in crate::kinds) struct ResourceQuota;

impl Rules for ResourceQuota {
    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[("status.used", RESOURCE_LIST)];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        resources::quota_resources(&spec["hard"], "spec.hard", errors);
        let scopes: Vec<&str> = items(&spec["scopes"])
            .iter()
            .filter_map(Value::as_str)
            .collect();
        check_scopes(&scopes, spec, "spec.scopes", &spec["scopes"], errors);
        let path = "spec.scopeSelector.matchExpressions";
        let selector = &spec["scopeSelector"]["matchExpressions"];
        let selected = items(selector);
        let scopes: Vec<&str> = selected
            .iter()
            .map(|requirement| text(requirement, "scopeName"))
            .collect();
        check_scopes(&scopes, spec, path, selector, errors);
        for (index, requirement) in selected.iter().enumerate() {
            check_requirement(requirement, &format!("{path}[{index}]"), errors);
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let [after, before] = [new, old].map(|quota| {
            let scopes = items(&quota["spec"]["scopes"]).iter();
            scopes.map(Value::as_str).collect::<BTreeSet<_>>()
        });
        if after != before {
            check_immutable(new, old, &["spec", "scopes"], "field is immutable", errors);
        }
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        for field in ["hard", "used"] {
            resources::quota_resources(&new["status"][field], &format!("status.{field}"), errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "Request",
                "Used and hard amounts of requests and object counts.",
            ),
            Column::text("Limit", "Used and hard amounts of limits."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let status = &object["status"];
        let mut requests = Vec::new();
        let mut limits = Vec::new();
        for (resource, hard) in status["hard"].as_object().into_iter().flatten() {
            let used = match string(&status["used"], resource) {
                "" => "0",
                used => used,
            };
            let cell = format!("{resource}: {used}/{}", hard.as_str().unwrap_or("0"));
            match resource.starts_with("limits.") {
                true => limits.push(cell),
                false => requests.push(cell),
            }
        }
        vec![
            meta::name(object).into(),
            requests.join(", ").into(),
            limits.join(", ").into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["resourcequotas", "resourcequotas/status"],
            ..Grants::default()
        }
    }
}

fn check_scopes(
    scopes: &[&str],
    spec: &Value,
    path: &str,
    reported_value: &Value,
    errors: &mut Errors,
) {
    // Report each distinct error message only once. Every error includes a copy of the quota's whole scope list, so one
    // error per scope could make the response very large.
    let mut reported = BTreeSet::new();
    let mut reject = |detail: &'static str| {
        if reported.insert(detail) {
            errors.push(FieldError::invalid(path, reported_value.clone(), detail));
        }
    };

    // Check that the quota's scopes allow the resources in `spec.hard`. Most scopes allow the same resources, so run
    // the check only once for each list of resources.
    let mut checked = BTreeSet::new();
    for scope in scopes {
        if !SCOPES.contains(scope) {
            reject("unsupported scope");
        }
        let limited = match *scope {
            "BestEffort" => &POD_RESOURCES[..1],
            "VolumeAttributesClass" => &CLAIM_RESOURCES[..],
            _ => &POD_RESOURCES[..],
        };
        if !checked.insert(limited) {
            continue;
        }
        let hard = spec["hard"].as_object().into_iter().flatten();
        for (resource, _) in hard.filter(|(resource, _)| !resource.contains('/')) {
            if !limited.contains(&resource.as_str()) {
                reject("unsupported scope applied to resource");
            }
        }
    }

    for pair in [
        ["BestEffort", "NotBestEffort"],
        ["Terminating", "NotTerminating"],
    ] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            reject("conflicting scopes");
        }
    }
}

fn check_requirement(requirement: &Value, path: &str, errors: &mut Errors) {
    let scope = text(requirement, "scopeName");
    let operator = text(requirement, "operator");
    if !matches!(scope, "PriorityClass" | "VolumeAttributesClass") && operator != "Exists" {
        let detail = "must be 'Exist' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, \
                      ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or \
                      ResourceQuotaScopeCrossNamespacePodAffinity";
        errors.push(FieldError::invalid(
            format!("{path}.operator"),
            operator,
            detail,
        ));
    }

    let values = items(&requirement["values"]);
    let values_path = format!("{path}.values");
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            let detail =
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            errors.push(FieldError::required(values_path, detail));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail =
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
            let reported_value = requirement["values"].clone();
            errors.push(FieldError::invalid(values_path, reported_value, detail));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => errors.push(FieldError::invalid(
            format!("{path}.operator"),
            operator,
            "not a valid selector operator",
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn validation_errors(spec: Value) -> Vec<String> {
        let mut errors = Errors::new();
        ResourceQuota.validate(&json!({"spec": spec}), &mut errors);
        let format_error = |error: &FieldError| format!("{}: {}", error.field, error.detail);
        errors.iter().map(format_error).collect()
    }

    #[test]
    fn hard_limits_are_validated() {
        let hard = json!({"cpu": "1500m", "pods": "3", "requests.nvidia.com/gpu": 1, "count/deployments.apps": "2",
            "gold.storageclass.storage.k8s.io/requests.storage": "1Gi", "requests.hugepages-2Mi": "2Mi"});
        assert_eq!(validation_errors(json!({"hard": hard})), [""; 0]);
        for (hard, expected) in [
            (
                json!({"pods": "1500m"}),
                "spec.hard[pods]: must be an integer",
            ),
            (
                json!({"pods": "-1"}),
                "spec.hard[pods]: must be greater than or equal to 0",
            ),
            (
                json!({"storage": "1"}),
                "spec.hard[storage]: must be a standard resource for quota",
            ),
        ] {
            assert_eq!(validation_errors(json!({"hard": hard})), [expected]);
        }
    }

    #[test]
    fn scopes_apply_only_to_pod_resources() {
        let spec = json!({"hard": {"pods": "1"}, "scopes": ["BestEffort"]});
        assert_eq!(validation_errors(spec), [""; 0]);
        let spec =
            json!({"hard": {"secrets": "1"}, "scopes": ["BestEffort", "NotBestEffort", "Odd"]});
        let unsupported = "spec.scopes: unsupported scope applied to resource";
        assert_eq!(
            validation_errors(spec),
            [
                unsupported,
                "spec.scopes: unsupported scope",
                "spec.scopes: conflicting scopes"
            ]
        );
        let class = |operator: &str, values: &[&str]| {
            validation_errors(json!({"scopeSelector": {"matchExpressions": [
                {"scopeName": "PriorityClass", "operator": operator, "values": values}]}}))
        };
        assert_eq!(class("In", &["gold"]), [""; 0]);
        assert_eq!(
            (class("In", &[]).len(), class("Exists", &["gold"]).len()),
            (1, 1)
        );
    }

    #[test]
    fn table_shows_used_and_hard() {
        let object = json!({"metadata": {"name": "q"}, "status": {
            "hard": {"limits.cpu": "2", "pods": "3", "secrets": "1"}, "used": {"limits.cpu": "1", "pods": "2"}}});
        let cells = ResourceQuota.cells(&object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(cells[1], "pods: 2/3, secrets: 0/1");
        assert_eq!(cells[2], "limits.cpu: 1/2");
    }
}
