//! LimitRange: minimum, maximum and default resources for the containers, pods and PersistentVolumeClaims of a
//! namespace.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use trireme_model::json::{items, text};
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use crate::checks::resources;
use crate::defaulting::{child, each};
use crate::kinds::rules::{Grants, Rules};

/// The fields of a limit item, each of which maps resource names to quantities.
const LIMIT_FIELDS: [&str; 5] = [
    "max",
    "min",
    "default",
    "defaultRequest",
    "maxLimitRequestRatio",
];

pub(in crate::kinds) struct LimitRange;

impl Rules for LimitRange {
    /// Fills in a LimitRange's missing container defaults. The default limit is taken from `max`. The default request
    /// is taken from the default limit, or else from `min`. A container that specifies no resources then satisfies the
    /// range.
    fn default(&self, object: &mut Value) {
        for item in each(Some(child(object, "spec")), "limits") {
            if text(item, "type") == "Container" {
                fill(item, "default", "max");
                fill(item, "defaultRequest", "default");
                fill(item, "defaultRequest", "min");
            }
        }
    }

    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let mut types = BTreeSet::new();
        for (index, item) in items(&object["spec"]["limits"]).iter().enumerate() {
            let path = format!("spec.limits[{index}]");
            let type_ = text(item, "type");
            check_type(type_, &format!("{path}.type"), errors);
            if !types.insert(type_) {
                errors.push(FieldError::duplicate(format!("{path}.type"), type_));
            }
            check_item(item, type_, &path, errors);
        }
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["limitranges"],
            ..Grants::default()
        }
    }
}

/// Fills the gaps in one resource map of a LimitRange item from another map. Each resource that is in `item[source]`
/// but not in `item[field]` is copied.
fn fill(item: &mut Value, field: &str, source: &str) {
    let Some(source) = item[source].as_object().cloned() else {
        return;
    };
    let known: &mut Map<String, Value> = child(item, field);
    for (resource, amount) in source {
        known.entry(resource).or_insert(amount);
    }
}

fn check_type(type_: &str, path: &str, errors: &mut Errors) {
    let problems = name::qualified(type_);
    let known = ["Pod", "Container", "PersistentVolumeClaim"];
    if problems.is_empty() && !type_.contains('/') && !known.contains(&type_) {
        let detail = "must be a standard limit type or fully qualified";
        errors.push(FieldError::invalid(path, type_, detail));
    }
    for problem in problems {
        errors.push(FieldError::invalid(path, type_, problem));
    }
}

fn check_item(item: &Value, type_: &str, path: &str, errors: &mut Errors) {
    let mut resource_names: Vec<&str> = Vec::new();
    let mut seen = BTreeSet::new();
    for field in LIMIT_FIELDS {
        let amounts = item[field].as_object();
        if type_ == "Pod" && field.starts_with("default") {
            if amounts.is_some_and(|amounts| !amounts.is_empty()) {
                let detail = "may not be specified when `type` is 'Pod'";
                errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
            }
            continue;
        }
        for resource in amounts.into_iter().flatten().map(|(resource, _)| resource) {
            let path = format!("{path}.{field}[{resource}]");
            match type_ {
                "Pod" | "Container" => resources::container_resource_name(resource, &path, errors),
                _ => resources::resource_name(resource, &path, errors),
            };
            if seen.insert(resource) {
                resource_names.push(resource);
            }
        }
    }

    if type_ == "PersistentVolumeClaim"
        && item["min"]["storage"].is_null()
        && item["max"]["storage"].is_null()
    {
        let detail =
            "either minimum or maximum storage value is required, but neither was provided";
        errors.push(FieldError::required(format!("{path}.limits"), detail));
    }

    for resource in resource_names {
        check_resource(item, resource, path, errors);
    }
}

/// Validates that the bounds, defaults and ratio of one resource are consistent.
fn check_resource(item: &Value, resource: &str, path: &str, errors: &mut Errors) {
    let quantity = |field: &str| Quantity::parse(item[field][resource].as_str()?).ok();
    let mut reject = |field: &str, value: Quantity, detail: String| {
        let path = format!("{path}.{field}[{resource}]");
        errors.push(FieldError::invalid(path, value.to_string(), detail));
    };
    let [max, min, default, request, ratio] = LIMIT_FIELDS.map(quantity);

    // Each tuple describes one requirement that `low <= high`. It also has the names of both values for the error
    // message, and the field and value that the error refers to.
    for (low, high, names, field, reported) in [
        (min, max, ("min", "max"), "min", min),
        (
            min,
            request,
            ("min", "default request"),
            "defaultRequest",
            request,
        ),
        (
            request,
            max,
            ("default request", "max"),
            "defaultRequest",
            request,
        ),
        (
            request,
            default,
            ("default request", "default limit"),
            "defaultRequest",
            request,
        ),
        (min, default, ("min", "default"), "default", min),
        (default, max, ("default", "max"), "default", max),
    ] {
        if let (Some(low), Some(high), Some(reported)) = (low, high, reported)
            && low > high
        {
            let (one, other) = names;
            let detail = format!("{one} value {low} is greater than {other} value {high}");
            reject(field, reported, detail);
        }
    }

    let Some(ratio) = ratio else { return };
    if ratio.milli() < 1000 {
        let detail = format!("ratio {ratio} is less than 1");
        reject("maxLimitRequestRatio", ratio, detail);
    }

    if let (Some(min), Some(max)) = (min, max) {
        #[allow(
            clippy::cast_precision_loss,
            reason = "the message shows only six decimals"
        )]
        let max_ratio = max.nanos() as f64 / min.nanos() as f64;
        // Check `ratio > max / min` as `ratio * min > max`, which avoids the rounding of a division.
        let exceeds_max_ratio =
            ratio.milli().saturating_mul(min.nanos()) > max.nanos().saturating_mul(1000);
        if exceeds_max_ratio || min.is_negative() {
            let detail = format!("ratio {ratio} is greater than max/min = {max_ratio:.6}");
            reject("maxLimitRequestRatio", ratio, detail);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn admitted(item: Value) -> (Value, Vec<String>) {
        let mut object = json!({"spec": {"limits": [item]}});
        LimitRange.default(&mut object);
        let mut errors = Errors::new();
        LimitRange.validate(&object, &mut errors);
        let problems = errors.iter().map(FieldError::to_string).collect();
        (object["spec"]["limits"][0].take(), problems)
    }

    #[test]
    fn container_defaults_derive_from_bounds() {
        let (item, problems) = admitted(
            json!({"type": "Container", "max": {"cpu": "2"}, "min": {"cpu": "1", "memory": "1Mi"}}),
        );
        assert_eq!(problems, [""; 0]);
        assert_eq!(item["default"], json!({"cpu": "2"}));
        assert_eq!(item["defaultRequest"], json!({"cpu": "2", "memory": "1Mi"}));
    }

    #[test]
    fn inconsistent_limits_are_rejected() {
        for (item, problem) in [
            (
                json!({"type": "Pod", "min": {"cpu": "2"}, "max": {"cpu": "1"}}),
                r#"spec.limits[0].min[cpu]: Invalid value: "2": min value 2 is greater than max value 1"#,
            ),
            (
                json!({"type": "Pod", "default": {"cpu": "2"}}),
                "spec.limits[0].default: Forbidden: may not be specified when `type` is 'Pod'",
            ),
            (
                json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "500m"}}),
                r#"spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: "500m": ratio 500m is less than 1"#,
            ),
            (
                json!({"type": "Pod", "maxLimitRequestRatio": {"cpu": "4"}, "min": {"cpu": "1"}, "max": {"cpu": "2"}}),
                r#"spec.limits[0].maxLimitRequestRatio[cpu]: Invalid value: "4": ratio 4 is greater than max/min = 2.000000"#,
            ),
            (
                json!({"type": "PersistentVolumeClaim"}),
                "spec.limits[0].limits: Required value: either minimum or maximum storage value is required, but neither was provided",
            ),
            (
                json!({"type": "Node"}),
                r#"spec.limits[0].type: Invalid value: "Node": must be a standard limit type or fully qualified"#,
            ),
        ] {
            assert_eq!(admitted(item).1, [problem]);
        }
    }
}
