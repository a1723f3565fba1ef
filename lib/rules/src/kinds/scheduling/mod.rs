//! Kinds of the group `scheduling.k8s.io`.

use serde_json::Value;
use trireme_model::status::{Errors, FieldError};

pub(super) mod podgroup;
pub(super) mod priorityclass;
pub(super) mod workload;

/// PodGroup spec fields that Kubernetes defines but Trireme does not support.
const UNSUPPORTED_FIELDS: [&str; 5] = [
    "disruptionMode",
    "priority",
    "priorityClassName",
    "resourceClaims",
    "schedulingConstraints",
];

/// Validates the spec of a PodGroup or PodGroup template at `path`.
fn check_group_spec(spec: &Value, path: &str, errors: &mut Errors) {
    for field in UNSUPPORTED_FIELDS {
        if !spec[field].is_null() {
            let detail = "not supported: a pod group can only specify schedulingPolicy";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }

    let policy = &spec["schedulingPolicy"];
    let path = format!("{path}.schedulingPolicy");
    match (policy["basic"].is_null(), policy["gang"].is_null()) {
        (true, true) => {
            let detail = "must specify one of: `basic`, `gang`";
            errors.push(FieldError::invalid(path, policy.clone(), detail));
        }
        (false, false) => {
            let detail = "must specify exactly one of: `basic`, `gang`";
            errors.push(FieldError::invalid(path, policy.clone(), detail));
        }
        (false, true) => {}
        (true, false) => {
            let field = format!("{path}.gang.minCount");
            match policy["gang"]["minCount"].as_i64() {
                None | Some(0) => errors.push(FieldError::required(field, "")),
                Some(count) if count < 0 => {
                    let detail = "must be greater than or equal to 1";
                    errors.push(FieldError::invalid(field, count, detail));
                }
                Some(_) => {}
            }
        }
    }
}
