//! HorizontalPodAutoscaler (`autoscaling/v2`): scales a workload between a minimum and a maximum based on metrics.

use serde_json::{Map, Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, name, not_negative, one_of};

use crate::defaulting::{child, default};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, number, or, string};

/// The target CPU utilization, as a percentage of the pods' CPU requests, that is used if the spec has no metrics.
const DEFAULT_CPU_UTILIZATION: i64 = 80;
const MAX_PERIOD_SECONDS: i64 = 1800;
const MAX_WINDOW_SECONDS: i64 = 3600;
/// Maximum number of metrics that the Targets column of `kubectl get hpa` shows. Further metrics are summarized as "+ N
/// more...".
const MAX_DISPLAYED_METRICS: usize = 2;
const UNKNOWN: &str = "<unknown>";

/// The values of a HorizontalPodAutoscaler metric's `type`, each paired with the name of the field that holds the
/// settings for that type.
pub(super) const SOURCES: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

pub(in crate::kinds) struct HorizontalPodAutoscaler;

impl Rules for HorizontalPodAutoscaler {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "minReplicas", 1);
        if spec
            .get("metrics")
            .is_none_or(|input| items(input).is_empty())
        {
            let target =
                json!({"type": "Utilization", "averageUtilization": DEFAULT_CPU_UTILIZATION});
            let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
            spec.insert("metrics".to_owned(), json!([cpu]));
        }
        if let Some(behavior) = spec.get_mut("behavior") {
            let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
            let four_pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
            let up = child(behavior, "scaleUp");
            default(up, "stabilizationWindowSeconds", 0);
            default_scaling_rules(up, json!([four_pods, percent]));
            default_scaling_rules(child(behavior, "scaleDown"), json!([percent]));
        }
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"desiredReplicas": 0}))
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[(
            "spec.metrics[].containerResource.name",
            FieldFormat::Custom(check_container_resource),
        )];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let min = spec["minReplicas"].as_i64();
        let max = spec["maxReplicas"].as_i64();
        if let Some(min) = min.filter(|min| *min < 1) {
            let detail = "must be greater than or equal to 1";
            errors.push(FieldError::invalid("spec.minReplicas", min, detail));
        }

        let path = "spec.maxReplicas";
        match max.unwrap_or(0) {
            0 => errors.push(FieldError::required(path, "must be set and greater than 0")),
            max if max < 0 => {
                let detail = "must be greater than or equal to 1";
                errors.push(FieldError::invalid(path, max, detail));
            }
            max if min.is_some_and(|min| max < min) => {
                let detail = "must be greater than or equal to `minReplicas`";
                errors.push(FieldError::invalid(path, max, detail));
            }
            _ => {}
        }

        let target = &spec["scaleTargetRef"];
        check_reference(target, "spec.scaleTargetRef", errors);
        let version = text(target, "apiVersion");
        let has_group = version.contains('/') && !version.starts_with('/');
        if !has_group && target["kind"] != "ReplicationController" {
            let path = "spec.scaleTargetRef.apiVersion";
            let detail = "apiVersion must specify API group";
            errors.push(FieldError::invalid(path, version, detail));
        }

        for (index, metric) in items(&spec["metrics"]).iter().enumerate() {
            check_metric(metric, &format!("spec.metrics[{index}]"), errors);
        }
        for direction in ["scaleUp", "scaleDown"] {
            let path = format!("spec.behavior.{direction}");
            check_rules(&spec["behavior"][direction], &path, errors);
        }
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        let counts = ["currentReplicas", "desiredReplicas"];
        not_negative(&new["status"], "status", &counts, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        cells(object, now)
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &[
                "horizontalpodautoscalers",
                "horizontalpodautoscalers/status",
            ],
            edit: &["horizontalpodautoscalers"],
            ..Grants::default()
        }
    }
}

/// Applies the defaults shared by `scaleUp` and `scaleDown`.
fn default_scaling_rules(rules: &mut Map<String, Value>, policies: Value) {
    default(rules, "selectPolicy", "Max");
    default(rules, "policies", policies);
}

fn check_reference(reference: &Value, path: &str, errors: &mut Errors) {
    for field in ["kind", "name"] {
        let input = text(reference, field);
        let path = format!("{path}.{field}");
        if input.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        for problem in name::path_segment(input) {
            errors.push(FieldError::invalid(path.clone(), input, problem));
        }
    }
    let version = text(reference, "apiVersion");
    if version.matches('/').count() > 1 {
        let detail = format!("unexpected GroupVersion string: {version}");
        errors.push(FieldError::invalid(
            format!("{path}.apiVersion"),
            version,
            detail,
        ));
    }
}

fn check_metric(metric: &Value, path: &str, errors: &mut Errors) {
    let type_ = text(metric, "type");
    let Some((_, source_field)) = SOURCES.iter().find(|(name, _)| *name == type_) else {
        let path = format!("{path}.type");
        errors.push(match type_ {
            "" => FieldError::required(path, "must specify a metric source type"),
            other => FieldError::not_supported(path, other, &SOURCES.map(|(name, _)| name)),
        });
        return;
    };
    for (_, other) in SOURCES.iter().filter(|(_, field)| field != source_field) {
        if !metric[*other].is_null() {
            let detail = "must populate the given metric source only";
            errors.push(FieldError::forbidden(format!("{path}.{other}"), detail));
        }
    }

    let source = &metric[*source_field];
    let path = format!("{path}.{source_field}");
    if source.is_null() {
        let detail = "must populate information for the given metric source";
        errors.push(FieldError::required(path, detail));
        return;
    }

    if type_ == "Object" {
        let path = format!("{path}.describedObject");
        check_reference(&source["describedObject"], &path, errors);
    }
    let is_resource = matches!(type_, "ContainerResource" | "Resource");
    let (name_holder, name_path, noun) = match is_resource {
        true => (source, format!("{path}.name"), "resource"),
        false => (&source["metric"], format!("{path}.metric.name"), "metric"),
    };
    let input = text(name_holder, "name");
    if input.is_empty() {
        let detail = format!("must specify a {noun} name");
        errors.push(FieldError::required(name_path, detail));
    } else if !is_resource {
        for problem in name::path_segment(input) {
            errors.push(FieldError::invalid(name_path.clone(), input, problem));
        }
    }

    if type_ == "ContainerResource" {
        let input = text(source, "container");
        let path = format!("{path}.container");
        if input.is_empty() {
            errors.push(FieldError::required(
                path.clone(),
                "must specify a container",
            ));
        } else {
            for problem in name::label(input) {
                errors.push(FieldError::invalid(path.clone(), input, problem));
            }
        }
    }
    check_target(type_, &source["target"], &format!("{path}.target"), errors);
}

/// Validates the `target` of a HorizontalPodAutoscaler metric. The target's type, such as `Utilization`, must be
/// supported by the metric's source type `type_`.
fn check_target(type_: &str, target: &Value, path: &str, errors: &mut Errors) {
    let type_path = format!("{path}.type");
    match text(target, "type") {
        "" => errors.push(FieldError::required(
            type_path,
            "must specify a metric target type",
        )),
        "Utilization" | "Value" | "AverageValue" => {}
        other => {
            let detail = "must be either Utilization, Value, or AverageValue";
            errors.push(FieldError::invalid(type_path, other, detail));
        }
    }

    for field in ["value", "averageValue"] {
        let input = &target[field];
        let quantity = input.as_str().and_then(|text| Quantity::parse(text).ok());
        if quantity.is_some_and(|quantity| quantity.is_zero() || quantity.is_negative()) {
            let path = format!("{path}.{field}");
            errors.push(FieldError::invalid(path, input.clone(), "must be positive"));
        }
    }

    if let Some(percent) = target["averageUtilization"]
        .as_i64()
        .filter(|percent| *percent < 1)
    {
        let path = format!("{path}.averageUtilization");
        errors.push(FieldError::invalid(path, percent, "must be greater than 0"));
    }

    let has = |field: &str| !target[field].is_null();
    let (missing, detail) = match type_ {
        "Pods" if !has("averageValue") => (
            "averageValue",
            "must specify a positive target averageValue",
        ),
        "External" | "Object" if !has("value") && !has("averageValue") => (
            "averageValue",
            "must set either a target value or averageValue",
        ),
        "ContainerResource" | "Resource" if !has("averageUtilization") && !has("averageValue") => (
            "averageUtilization",
            "must set either a target raw value or a target utilization",
        ),
        _ => ("", ""),
    };
    if !missing.is_empty() {
        errors.push(FieldError::required(format!("{path}.{missing}"), detail));
    }

    if matches!(type_, "ContainerResource" | "Resource")
        && has("averageUtilization")
        && has("averageValue")
    {
        let detail = "may not set both a target raw value and a target utilization";
        errors.push(FieldError::forbidden(
            format!("{path}.averageValue"),
            detail,
        ));
    }

    if type_ == "External" && has("value") && has("averageValue") {
        let detail = "may not set both a target value for metric and a per-pod target";
        errors.push(FieldError::forbidden(format!("{path}.value"), detail));
    }
}

fn check_rules(rules: &Value, path: &str, errors: &mut Errors) {
    if rules.is_null() {
        return;
    }
    let mut reject = |field: String, input: i64, detail: String| {
        errors.push(FieldError::invalid(
            format!("{path}.{field}"),
            input,
            detail,
        ));
    };
    let window = rules["stabilizationWindowSeconds"].as_i64().unwrap_or(0);
    let field = || "stabilizationWindowSeconds".to_owned();
    if window < 0 {
        let detail = "must be greater than or equal to zero";
        reject(field(), window, detail.to_owned());
    } else if window > MAX_WINDOW_SECONDS {
        let detail = format!("must be less than or equal to {MAX_WINDOW_SECONDS}");
        reject(field(), window, detail);
    }

    let policies = items(&rules["policies"]);
    for (index, policy) in policies.iter().enumerate() {
        for field in ["value", "periodSeconds"] {
            let input = policy[field].as_i64().unwrap_or(0);
            let path = format!("policies[{index}].{field}");
            if input <= 0 {
                reject(path, input, "must be greater than zero".to_owned());
            } else if field == "periodSeconds" && input > MAX_PERIOD_SECONDS {
                let detail = format!("must be less than or equal to {MAX_PERIOD_SECONDS}");
                reject(path, input, detail);
            }
        }
    }

    for (index, policy) in policies.iter().enumerate() {
        let path = format!("{path}.policies[{index}]");
        one_of(policy, &path, "type", &["Percent", "Pods"], errors);
    }
    if policies.is_empty() {
        let detail = "must specify at least one Policy";
        errors.push(FieldError::required(format!("{path}.policies"), detail));
    }

    let selections = ["Disabled", "Max", "Min"];
    one_of(rules, path, "selectPolicy", &selections, errors);
    let tolerance = text(rules, "tolerance");
    if Quantity::parse(tolerance).is_ok_and(|quantity| quantity.is_negative()) {
        let detail = "must be greater than or equal to 0";
        errors.push(FieldError::invalid(
            format!("{path}.tolerance"),
            tolerance,
            detail,
        ));
    }
}

pub(super) fn columns() -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        Column::text("Reference", "The workload that is scaled."),
        Column::text("Targets", "The current and target value of each metric."),
        Column::text("MinPods", "The minimum number of pods."),
        Column::text("MaxPods", "The maximum number of pods."),
        Column::integer(
            "Replicas",
            "The number of replicas that the autoscaler last observed.",
        ),
        Column::AGE,
    ]
}

pub(super) fn cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    let status = &object["status"];
    let target = &spec["scaleTargetRef"];
    let min = match spec["minReplicas"].as_i64() {
        Some(min) => min.to_string(),
        None => "<unset>".to_owned(),
    };
    vec![
        meta::name(object).into(),
        format!("{}/{}", string(target, "kind"), string(target, "name")).into(),
        targets(list(spec, "metrics"), list(status, "currentMetrics")).into(),
        min.into(),
        number(spec, "maxReplicas").to_string().into(),
        number(status, "currentReplicas").into(),
        age(object, now),
    ]
}

/// Formats the Targets column, such as `cpu: 20%/50%, memory: 80Mi/100Mi + 1 more...`.
fn targets(desired: &[Value], found: &[Value]) -> String {
    let displayed = desired.iter().take(MAX_DISPLAYED_METRICS).enumerate();
    let displayed: Vec<String> = displayed
        .map(|(index, metric)| format_target(metric, found.get(index).unwrap_or(&Value::Null)))
        .collect();
    match desired.len().saturating_sub(MAX_DISPLAYED_METRICS) {
        0 => or(&displayed.join(", "), "<none>").to_owned(),
        more => format!("{} + {more} more...", displayed.join(", ")),
    }
}

fn format_target(metric: &Value, status: &Value) -> String {
    let type_ = string(metric, "type");
    let Some((_, field)) = SOURCES.iter().find(|(name, _)| *name == type_) else {
        return "<unknown type>".to_owned();
    };
    let source = &metric[*field];
    let current = &status[*field]["current"];
    let target = &source["target"];
    let pair = |field: &str| {
        let current = or(string(current, field), UNKNOWN);
        format!("{current}/{}", string(target, field))
    };
    let is_average = !target["averageValue"].is_null();
    match type_ {
        "Pods" => pair("averageValue"),
        "External" | "Object" if is_average => format!("{} (avg)", pair("averageValue")),
        "External" | "Object" => pair("value"),
        _ if is_average => format!("{}: {}", string(source, "name"), pair("averageValue")),
        _ => {
            let percent = |of: &Value, otherwise: &str| match of["averageUtilization"].as_i64() {
                Some(percent) => format!("{percent}%"),
                None => otherwise.to_owned(),
            };
            let current = percent(current, UNKNOWN);
            let target = percent(target, "<auto>");
            format!("{}: {current}/{target}", string(source, "name"))
        }
    }
}

fn check_container_resource(resource: &Value, path: &str, errors: &mut Errors) {
    if let Some(resource) = resource.as_str().filter(|name| !name.is_empty()) {
        crate::checks::resources::container_resource_name(resource, path, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validation_errors(input: Value) -> Vec<String> {
        let mut spec = json!({"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}});
        for (field, value) in input.as_object().into_iter().flatten() {
            spec[field] = value.clone();
        }
        let mut object = json!({ "spec": spec });
        HorizontalPodAutoscaler.default(&mut object);
        let mut errors = Errors::new();
        HorizontalPodAutoscaler.validate(&object, &mut errors);
        errors.iter().map(FieldError::to_string).collect()
    }

    fn metric(type_: &str, field: &str, source: Value) -> Value {
        json!({"metrics": [{"type": type_, field: source}]})
    }

    #[test]
    fn default_metric_is_eighty_percent_cpu() {
        let mut object = json!({"spec": {"behavior": {"scaleDown": {"selectPolicy": "Min"}}}});
        HorizontalPodAutoscaler.default(&mut object);
        let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        assert_eq!(
            object["spec"],
            json!({
                "minReplicas": 1,
                "metrics": [{"type": "Resource", "resource": {
                    "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}],
                "behavior": {
                    "scaleUp": {"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [
                        {"type": "Pods", "value": 4, "periodSeconds": 15}, percent]},
                    "scaleDown": {"selectPolicy": "Min", "policies": [percent]},
                },
            })
        );
        let defaulted = object.clone();
        HorizontalPodAutoscaler.default(&mut object);
        assert_eq!(object, defaulted);
    }

    #[test]
    fn a_metric_has_one_source_and_one_target() {
        let percent = json!({"type": "Utilization", "averageUtilization": 50});
        let value = json!({"type": "AverageValue", "averageValue": "100m"});
        for valid in [
            json!({}),
            metric(
                "Resource",
                "resource",
                json!({"name": "cpu", "target": percent}),
            ),
            metric(
                "Pods",
                "pods",
                json!({"metric": {"name": "hits"}, "target": value}),
            ),
            json!({"behavior": {"scaleUp": {"selectPolicy": "Disabled", "tolerance": "0.05"}}}),
        ] {
            assert_eq!(validation_errors(valid.clone()), [""; 0], "{valid}");
        }

        let both = json!({"type": "Utilization", "averageUtilization": 50, "averageValue": "1"});
        for (invalid, field) in [
            (json!({"minReplicas": 0}), "spec.minReplicas"),
            (json!({"minReplicas": 4}), "spec.maxReplicas"),
            (json!({"maxReplicas": 0}), "spec.maxReplicas"),
            (
                json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment"}}),
                "spec.scaleTargetRef.name",
            ),
            (metric("Cpu", "resource", json!({})), "spec.metrics[0].type"),
            (
                metric("Resource", "pods", Value::Null),
                "spec.metrics[0].resource",
            ),
            (
                metric(
                    "Resource",
                    "resource",
                    json!({"name": "cpu", "target": both}),
                ),
                "spec.metrics[0].resource.target.averageValue",
            ),
            (
                metric(
                    "ContainerResource",
                    "containerResource",
                    json!({"name": "cpu", "target": percent}),
                ),
                "spec.metrics[0].containerResource.container",
            ),
            (
                json!({"behavior": {"scaleUp": {"stabilizationWindowSeconds": 3601}}}),
                "spec.behavior.scaleUp.stabilizationWindowSeconds",
            ),
            (
                json!({"behavior": {"scaleDown": {"policies": []}}}),
                "spec.behavior.scaleDown.policies",
            ),
            (
                json!({"behavior": {"scaleDown": {"policies": [
                    {"type": "Pods", "value": 0, "periodSeconds": 5}]}}}),
                "spec.behavior.scaleDown.policies[0].value",
            ),
        ] {
            let found = validation_errors(invalid);
            let desired = format!("{field}: ");
            assert!(
                found.len() == 1 && found[0].starts_with(&desired),
                "{found:?}"
            );
        }
    }

    #[test]
    fn table_shows_current_and_target_values() {
        let cpu = json!({"type": "Resource", "resource": {
            "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
        let memory = json!({"type": "Resource", "resource": {
            "name": "memory", "target": {"type": "AverageValue", "averageValue": "100Mi"}}});
        let found = json!({"type": "Resource", "resource": {
            "name": "cpu", "current": {"averageUtilization": 20, "averageValue": "20m"}}});
        assert_eq!(targets(&[], &[]), "<none>");
        let desired = [cpu, memory.clone(), memory];
        let found = [found];
        assert_eq!(targets(&desired[..1], &found), "cpu: 20%/50%");
        assert_eq!(
            targets(&desired, &found),
            "cpu: 20%/50%, memory: <unknown>/100Mi + 1 more..."
        );
    }
}
