//! Per-container restart policy and restart rules (KEP-5307).

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::one_of;

/// Maximum number of `restartPolicyRules` per container, as in Kubernetes. `MAX_EXIT_CODES` is the maximum number of
/// exit codes in one rule.
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;

const RESTART_ALL: &str = "RestartAllContainers";

/// Validates the `restartPolicy` and `restartPolicyRules` of a container. `list` names the pod spec field that holds
/// the container, such as `initContainers`.
pub fn policy(container: &Value, path: &str, list: &str, errors: &mut Errors) {
    let declared = text(container, "restartPolicy");
    let rules = items(&container["restartPolicyRules"]);
    let field = format!("{path}.restartPolicy");
    if declared.is_empty() {
        if !rules.is_empty() {
            let detail = "must specify restartPolicy when restart rules are used";
            errors.push(FieldError::required(field, detail));
        }
    } else if list == "ephemeralContainers" {
        errors.push(FieldError::forbidden(
            field,
            "cannot be set for an Ephemeral Container",
        ));
    } else {
        let supported = ["Always", "Never", "OnFailure"];
        one_of(container, path, "restartPolicy", &supported, errors);
    }

    if list == "initContainers" && declared != "Always" {
        for field in [
            "lifecycle",
            "livenessProbe",
            "readinessProbe",
            "startupProbe",
        ] {
            if !container[field].is_null() {
                let detail = "may not be set for init containers without restartPolicy=Always";
                errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
            }
        }
    }

    let path = format!("{path}.restartPolicyRules");
    if rules.len() > MAX_RULES {
        errors.push(FieldError::too_many(&path, rules.len(), MAX_RULES));
    }
    for (index, rule) in rules.iter().enumerate() {
        let path = format!("{path}[{index}]");
        one_of(rule, &path, "action", &["Restart", RESTART_ALL], errors);
        let codes = &rule["exitCodes"];
        let path = format!("{path}.exitCodes");
        if codes.is_null() {
            errors.push(FieldError::required(path, "must be specified"));
            continue;
        }
        one_of(codes, &path, "operator", &["In", "NotIn"], errors);
        let count = items(&codes["values"]).len();
        if count > MAX_EXIT_CODES {
            errors.push(FieldError::too_many(
                format!("{path}.values"),
                count,
                MAX_EXIT_CODES,
            ));
        }
    }
}

/// Returns true if the named container can be restarted after it exits with this code.
pub fn may_restart(spec: &Value, name: &str, exit_code: i64) -> bool {
    let all = || {
        items(&spec["containers"])
            .iter()
            .chain(items(&spec["initContainers"]))
    };
    let mut rules = all().flat_map(|container| items(&container["restartPolicyRules"]));
    if rules.any(|rule| rule["action"] == RESTART_ALL) {
        return true;
    }
    let declared = all()
        .find(|container| container["name"] == name)
        .unwrap_or(&Value::Null);
    let rule_matches = |rule: &Value| {
        let codes = &rule["exitCodes"];
        items(&codes["values"]).contains(&exit_code.into()) == (codes["operator"] == "In")
    };
    let by_policy = match declared["restartPolicy"]
        .as_str()
        .or(spec["restartPolicy"].as_str())
    {
        Some("Never") => false,
        Some("OnFailure") => exit_code != 0,
        _ => true,
    };
    by_policy
        || items(&declared["restartPolicyRules"])
            .iter()
            .any(rule_matches)
}
