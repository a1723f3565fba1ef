//! Downward API: renders a pod's fields and container resources as strings.

use k8s_openapi::api::core::v1::{ObjectFieldSelector, Pod, ResourceFieldSelector};
use regex::Regex;
use std::collections::BTreeMap;
use std::iter;
use std::sync::LazyLock;
use trireme_model::quantity::{Quantity, QuantityError};

/// The reason that a Downward API selector cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownwardApiError {
    #[error("unsupported fieldPath: {0}")]
    UnsupportedField(String),
    #[error("container {0} not found")]
    ContainerNotFound(String),
    #[error("unsupported container resource: {0}")]
    UnsupportedResource(String),
    #[error(transparent)]
    InvalidDivisor(#[from] QuantityError),
}

/// Values that the downward API can expose but that the Pod object does not contain yet, such as the pod's IP
/// addresses.
#[derive(Clone, Debug, Default)]
pub(crate) struct DownwardValues {
    pub node_name: String,
    pub host_ip: String,
    pub second_host_ip: Option<String>,
    pub pod_ip: String,
    pub second_pod_ip: Option<String>,
    /// The node's allocatable resources. The downward API reports these values for a container that sets no limit.
    pub node_cpu_milli: i128,
    pub node_memory_bytes: i128,
    pub node_storage_bytes: i128,
}

/// Go's `unicode.IsPrint`: false for the Unicode categories C and Z, except for the ASCII space.
fn is_printable(character: char) -> bool {
    static UNPRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\p{C}\p{Z}]").expect("the pattern is valid"));

    if character.is_ascii() {
        return !character.is_ascii_control();
    }
    !UNPRINTABLE.is_match(character.encode_utf8(&mut [0; 4]))
}

/// Quotes a string like Go's `%q`, the format of labels in downward API files.
fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for character in text.chars() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\x07' => out.push_str("\\a"),
            '\x08' => out.push_str("\\b"),
            '\x0b' => out.push_str("\\v"),
            '\x0c' => out.push_str("\\f"),
            c if is_printable(c) => out.push(c),
            c @ ..='\x7f' => out.push_str(&format!("\\x{:02x}", c as u32)),
            c @ ..='\u{ffff}' => out.push_str(&format!("\\u{:04x}", c as u32)),
            c => out.push_str(&format!("\\U{:08x}", c as u32)),
        }
    }
    out.push('"');
    out
}

fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let all = map.into_iter().flatten();
    let entries: Vec<String> = all
        .map(|(key, value)| format!("{key}={}", quoted(value)))
        .collect();
    entries.join("\n")
}

/// Joins the primary and, if present, the secondary IP address with a comma.
fn join_ips(ip: &str, second: &Option<String>) -> String {
    let all = iter::once(ip).chain(second.as_deref());
    all.collect::<Vec<_>>().join(",")
}

/// Returns the value of the selected field, or an error if the field path is unsupported.
pub(crate) fn field(
    pod: &Pod,
    values: &DownwardValues,
    selector: &ObjectFieldSelector,
) -> Result<String, DownwardApiError> {
    let path = selector.field_path.as_str();
    let text = |value: Option<&String>| value.cloned().unwrap_or_default();
    let subscript = |prefix: &str| {
        path.strip_prefix(prefix)?
            .strip_prefix("['")?
            .strip_suffix("']")
    };
    if let Some(key) = subscript("metadata.labels") {
        return Ok(text(
            pod.metadata.labels.as_ref().and_then(|map| map.get(key)),
        ));
    }

    if let Some(key) = subscript("metadata.annotations") {
        return Ok(text(
            pod.metadata
                .annotations
                .as_ref()
                .and_then(|map| map.get(key)),
        ));
    }

    let spec = pod.spec.as_ref();
    match path {
        "metadata.name" => Ok(text(pod.metadata.name.as_ref())),
        "metadata.namespace" => Ok(text(pod.metadata.namespace.as_ref())),
        "metadata.uid" => Ok(text(pod.metadata.uid.as_ref())),
        "metadata.labels" => Ok(format_map(pod.metadata.labels.as_ref())),
        "metadata.annotations" => Ok(format_map(pod.metadata.annotations.as_ref())),
        "spec.nodeName" => Ok(values.node_name.clone()),
        "spec.serviceAccountName" => Ok(text(spec.and_then(|s| s.service_account_name.as_ref()))),
        "status.hostIP" => Ok(values.host_ip.clone()),
        "status.hostIPs" => Ok(join_ips(&values.host_ip, &values.second_host_ip)),
        "status.podIP" => Ok(values.pod_ip.clone()),
        "status.podIPs" => Ok(join_ips(&values.pod_ip, &values.second_pod_ip)),
        other => Err(DownwardApiError::UnsupportedField(other.to_owned())),
    }
}

/// Returns the selected resource request or limit, divided by the divisor and rounded up. A container without a limit has
/// that of its pod, or else the node's allocatable amount.
pub(crate) fn resource(
    pod: &Pod,
    default_container: Option<&str>,
    values: &DownwardValues,
    selector: &ResourceFieldSelector,
) -> Result<String, DownwardApiError> {
    let name = selector
        .container_name
        .as_deref()
        .filter(|name| !name.is_empty())
        .or(default_container);
    let container = trireme_node_lifecycle::containers(pod)
        .into_iter()
        .map(|found| found.container)
        .find(|container| Some(container.name.as_str()) == name)
        .ok_or_else(|| DownwardApiError::ContainerNotFound(name.unwrap_or_default().to_owned()))?;
    let (table, resource) = selector
        .resource
        .split_once('.')
        .ok_or_else(|| DownwardApiError::UnsupportedResource(selector.resource.clone()))?;
    let resources = container.resources.unwrap_or_default();
    let limits = resources.limits.unwrap_or_default();
    let requests = resources.requests.unwrap_or_default();
    let milli = |map: &BTreeMap<String, _>| -> Option<i128> {
        let found: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity> =
            map.get(resource);
        Some(Quantity::parse(&found?.0).ok()?.milli())
    };
    let node = match resource {
        "cpu" => values.node_cpu_milli,
        "memory" => values.node_memory_bytes.saturating_mul(1000),
        "ephemeral-storage" => values.node_storage_bytes.saturating_mul(1000),
        _ => 0,
    };

    let pod_limits = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    let mut set_limits = iter::once(&limits).chain(pod_limits).filter_map(milli);

    let value = match table {
        "limits" => set_limits.find(|limit| *limit > 0).unwrap_or(node),
        "requests" => milli(&requests).or_else(|| milli(&limits)).unwrap_or(0),
        _ => {
            return Err(DownwardApiError::UnsupportedResource(
                selector.resource.clone(),
            ));
        }
    };
    let divisor = match &selector.divisor {
        Some(quantity) => Quantity::parse(&quantity.0)?.milli(),
        None => 1000,
    };

    let divisor = if divisor <= 0 { 1000 } else { divisor };
    Ok(value
        .saturating_add(divisor - 1)
        .div_euclid(divisor)
        .to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn escapes_only_unprintable_characters() {
        assert_eq!(
            quoted("\x07\x1b\u{a0}\u{e0001}"),
            r#""\a\x1b\u00a0\U000e0001""#
        );
        assert_eq!(quoted("e\u{301}'\u{65e5}"), "\"e\u{301}'\u{65e5}\"");
    }

    #[test]
    fn renders_fields_and_resources() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "n", "uid": "u",
                         "labels": {"b": "2", "a": "say \"hi\""}},
            "spec": {"serviceAccountName": "default", "containers": [
                {"name": "app", "resources": {"limits": {"cpu": "1500m", "memory": "64Mi"}}}]}
        }))
        .unwrap();
        let values = DownwardValues {
            node_name: "n1".into(),
            host_ip: "192.168.1.2".into(),
            pod_ip: "10.42.0.5".into(),
            second_pod_ip: Some("fd42::5".into()),
            node_memory_bytes: 1 << 30,
            ..DownwardValues::default()
        };

        let of = |path: &str| {
            let selector = serde_json::from_value(json!({"fieldPath": path})).unwrap();
            field(&pod, &values, &selector)
        };
        assert_eq!(
            of("metadata.labels").unwrap(),
            "a=\"say \\\"hi\\\"\"\nb=\"2\""
        );
        assert_eq!(of("metadata.labels['b']").unwrap(), "2");
        assert_eq!(of("status.podIP").unwrap(), "10.42.0.5");
        assert_eq!(of("status.podIPs").unwrap(), "10.42.0.5,fd42::5");
        assert_eq!(of("status.hostIPs").unwrap(), "192.168.1.2");
        assert!(of("spec.nosuch").is_err());

        let amount = |value: serde_json::Value| {
            let selector = serde_json::from_value(value).unwrap();
            resource(&pod, Some("app"), &values, &selector)
        };
        assert_eq!(amount(json!({"resource": "limits.cpu"})).unwrap(), "2");
        assert_eq!(
            amount(json!({"resource": "limits.cpu", "divisor": "1m"})).unwrap(),
            "1500"
        );
        assert_eq!(
            amount(json!({"resource": "requests.memory", "divisor": "1Mi"})).unwrap(),
            "64"
        );
        assert!(amount(json!({"resource": "limits.memory", "containerName": "x"})).is_err());
    }

    #[test]
    fn a_container_without_a_limit_has_that_of_its_pod_or_its_node() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {
            "resources": {"limits": {"memory": "64"}},
            "containers": [{"name": "app", "resources": {"limits": {"cpu": "0"}}}],
        }}))
        .unwrap();
        let values = DownwardValues {
            node_cpu_milli: 8000,
            node_memory_bytes: 1 << 30,
            ..DownwardValues::default()
        };
        for (name, expected) in [("limits.memory", "64"), ("limits.cpu", "8")] {
            let selector = serde_json::from_value(json!({"resource": name})).unwrap();
            assert_eq!(
                resource(&pod, Some("app"), &values, &selector).unwrap(),
                expected
            );
        }
    }
}
