//! Warnings about pods and pod templates that are valid but probably not as intended. Those that Kubernetes also
//! returns have its texts.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::{self, Kind};
use trireme_model::mirror_pod;
use trireme_model::quantity::Quantity;

use super::pod_exclusions::affinity_terms;
use super::resources::uncovered_proxy_requests;

/// Returns the field path and the value of an object's pod spec. The value is null if the object has none.
pub(super) fn pod_spec<'a>(kind: &Kind, object: &'a Value) -> (&'static str, &'a Value) {
    let path = match kind.kind() {
        _ if kind.is_custom() => return ("", &Value::Null),
        "Pod" => "spec",
        "PodTemplate" => "template.spec",
        "CronJob" => "spec.jobTemplate.spec.template.spec",
        _ => "spec.template.spec",
    };
    let spec = path.split('.').fold(object, |parent, field| &parent[field]);
    (path, spec)
}

/// Returns the warnings for a new pod, or for a pod template that is new or has changed. An update of a pod has none,
/// because it can correct hardly any of these fields.
pub fn warnings(kind: &Kind, new: &Value, old: Option<&Value>) -> Vec<String> {
    let (path, spec) = pod_spec(kind, new);
    let mut warnings = Vec::new();
    if spec.is_null() || old.is_some_and(|old| kind == kinds::POD || pod_spec(kind, old).1 == spec)
    {
        return warnings;
    }

    if mirror_pod::is_mirror(new) {
        warnings.extend(mirror_pod::csi_volume_warning(new));
    }
    uncovered_proxy_requests(spec, path, &mut warnings);
    missing_selectors(spec, path, &mut warnings);
    unnamed_pull_secrets(spec, path, &mut warnings);
    fractional_bytes(&spec["overhead"], path, "overhead", &mut warnings);
    for list in ["initContainers", "containers"] {
        for (index, container) in items(&spec[list]).iter().enumerate() {
            let path = format!("{path}.{list}[{index}]");
            let resources = &container["resources"];
            fractional_bytes(
                &resources["limits"],
                &path,
                "resources.limits",
                &mut warnings,
            );
            fractional_bytes(
                &resources["requests"],
                &path,
                "resources.requests",
                &mut warnings,
            );
            hidden_variables(container, &path, &mut warnings);
        }
    }
    warnings
}

fn missing_selectors(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    let mut terms = affinity_terms(spec, path);
    for (index, constraint) in items(&spec["topologySpreadConstraints"]).iter().enumerate() {
        terms.push((
            format!("{path}.topologySpreadConstraints[{index}]"),
            constraint,
        ));
    }
    for (path, term) in terms {
        if term["labelSelector"].is_null() {
            warnings.push(format!(
                "{path}.labelSelector: a null labelSelector results in matching no pod"
            ));
        }
    }
}

fn unnamed_pull_secrets(spec: &Value, path: &str, warnings: &mut Vec<String>) {
    for (index, secret) in items(&spec["imagePullSecrets"]).iter().enumerate() {
        if text(secret, "name").is_empty() {
            warnings.push(format!(
                "{path}.imagePullSecrets[{index}].name: invalid empty name \"\""
            ));
        }
    }
}

/// Warns about sizes such as `100m`, which is a tenth of a byte and usually a mistake for `100Mi`.
fn fractional_bytes(amounts: &Value, path: &str, field: &str, warnings: &mut Vec<String>) {
    for resource in ["memory", "ephemeral-storage"] {
        let amount = text(amounts, resource);
        if Quantity::parse(amount).is_ok_and(|quantity| !quantity.is_whole()) {
            warnings.push(format!(
                "{path}.{field}[{resource}]: fractional byte value \"{amount}\" is invalid, must be an integer"
            ));
        }
    }
}

/// Warns about a repeated environment variable, unless it extends the earlier value, as in `$(PATH):/opt/bin`.
fn hidden_variables(container: &Value, path: &str, warnings: &mut Vec<String>) {
    let mut defined = BTreeSet::new();
    for (index, variable) in items(&container["env"]).iter().enumerate() {
        let name = text(variable, "name");
        if defined.insert(name) {
            continue;
        }
        let reference = format!("$({name})");
        let value = text(variable, "value");
        let extends_earlier_value = value.contains(&reference) && value != reference;
        if !extends_earlier_value {
            warnings.push(format!(
                "{path}.env[{index}]: hides previous definition of \"{name}\", which may be dropped when using apply"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fractional_memory_overhead_causes_a_warning() {
        let pod = json!({"spec": {"overhead": {"cpu": "100m", "memory": "100m"}}});
        let expected =
            "spec.overhead[memory]: fractional byte value \"100m\" is invalid, must be an integer";
        assert_eq!(warnings(kinds::POD, &pod, None), [expected]);
    }
}
