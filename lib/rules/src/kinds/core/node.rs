//! Node: a machine that runs pods.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, scheduling};

use crate::checks::address::strict_cidr;
use crate::checks::resources;
use crate::defaulting::{default, text as field};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, or, string};

pub(in crate::kinds) struct Node;

impl Rules for Node {
    fn default(&self, object: &mut Value) {
        let map = map_mut(object);
        if let Some(Value::Object(spec)) = map.get_mut("spec") {
            let cidr = field(spec, "podCIDR").to_owned();
            if !cidr.is_empty() {
                default(spec, "podCIDRs", json!([cidr]));
            }
        }
        if let Some(Value::Object(status)) = map.get_mut("status")
            && let Some(capacity) = status.get("capacity").cloned()
        {
            default(status, "allocatable", capacity);
        }
    }

    /// If `podCIDR` and `podCIDRs` disagree, `podCIDR` takes precedence, because older clients only set that field.
    fn prepare_create(&self, object: &mut Value) {
        let cidr = text(&object["spec"], "podCIDR");
        let first = &object["spec"]["podCIDRs"][0];
        if !cidr.is_empty() && first != cidr {
            object["spec"]["podCIDRs"] = json!([cidr]);
        }
    }

    fn prepare_update(&self, new: &mut Value, old: &Value) {
        let differs = |field: &&str| new["spec"][*field] != old["spec"][*field];
        if ["podCIDR", "podCIDRs"].iter().any(differs) {
            self.prepare_create(new);
        }
    }

    /// Keeps the status in the create request, because a node agent submits the node's initial status when it
    /// registers.
    fn initial_status(&self, object: &Value) -> Option<Value> {
        Some(object.get("status").cloned().unwrap_or_else(|| json!({})))
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("spec.podCIDRs", FieldFormat::Set),
            ("spec.podCIDRs[]", FieldFormat::RequiredName(strict_cidr)),
            ("status.addresses", FieldFormat::Set),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        scheduling::taints(&object["spec"]["taints"], "spec.taints", errors);
        for list in ["capacity", "allocatable"] {
            resources::list(&object["status"][list], &format!("status.{list}"), errors);
        }
    }

    /// `podCIDRs` and `providerID` are immutable once set, and `externalID` always is.
    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let before = items(&old["spec"]["podCIDRs"]);
        let now = items(&new["spec"]["podCIDRs"]);
        if !before.is_empty() && now != before && !adds_secondary_cidr(before, now) {
            let detail = "node updates may not change podCIDR except from \"\" to valid";
            errors.push(FieldError::forbidden("spec.podCIDRs", detail));
        }
        let before = text(&old["spec"], "providerID");
        if !before.is_empty() && text(&new["spec"], "providerID") != before {
            let detail = "node updates may not change providerID except from \"\" to valid";
            errors.push(FieldError::forbidden("spec.providerID", detail));
        }
        if text(&new["spec"], "externalID") != text(&old["spec"], "externalID") {
            errors.push(FieldError::forbidden(
                "spec.externalID",
                "may not be updated",
            ));
        }
    }

    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) {
        self.validate(new, errors);
        self.validate_update(new, old, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Status", "Whether the node is ready and schedulable."),
            Column::text("Roles", "The roles in the node's labels."),
            Column::AGE,
            Column::text("Version", "The version of the node agent."),
            Column::wide("Internal-IP", "The node's IP address inside the cluster."),
            Column::wide("External-IP", "The node's IP address outside the cluster."),
            Column::wide("OS-Image", "The operating system of the node."),
            Column::wide("Kernel-Version", "The kernel version of the node."),
            Column::wide("Container-Runtime", "The container runtime of the node."),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let name = meta::name(object);
        let age = age(object, now);
        let spec = &object["spec"];
        let status = &object["status"];
        let ready = list(status, "conditions")
            .iter()
            .rfind(|condition| condition["type"] == "Ready");
        let mut state = match ready {
            Some(condition) if condition["status"] == "True" => "Ready",
            Some(_) => "NotReady",
            None => "Unknown",
        }
        .to_string();
        if spec["unschedulable"] == true {
            state.push_str(",SchedulingDisabled");
        }

        let labels = object["metadata"]["labels"].as_object();
        let roles: BTreeSet<&str> = labels
            .into_iter()
            .flatten()
            .filter_map(|(key, value)| {
                match key.strip_prefix("node-role.kubernetes.io/") {
                    Some(role) => Some(role),
                    None if key == "kubernetes.io/role" => value.as_str(),
                    None => None,
                }
                .filter(|role| !role.is_empty())
            })
            .collect();

        let roles: Vec<&str> = roles.into_iter().collect();
        let address = |address_type: &str| {
            list(status, "addresses")
                .iter()
                .find(|address| address["type"] == address_type)
                .map_or("<none>", |address| string(address, "address"))
        };
        let info = &status["nodeInfo"];
        vec![
            name.into(),
            state.into(),
            or(&roles.join(","), "<none>").into(),
            age,
            string(info, "kubeletVersion").into(),
            address("InternalIP").into(),
            address("ExternalIP").into(),
            or(string(info, "osImage"), "<unknown>").into(),
            or(string(info, "kernelVersion"), "<unknown>").into(),
            or(string(info, "containerRuntimeVersion"), "<unknown>").into(),
        ]
    }
}

/// Returns true if the update only appends a CIDR of the other IP family, as happens when a cluster is converted to
/// dual-stack.
fn adds_secondary_cidr(before: &[Value], now: &[Value]) -> bool {
    let is_ipv6 = |cidr: &Value| cidr.as_str().is_some_and(|cidr| cidr.contains(':'));
    match (before, now) {
        ([existing], [first, second]) => existing == first && is_ipv6(first) != is_ipv6(second),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds::may_label_itself;

    use super::*;

    #[test]
    fn pod_cidr_is_immutable_except_for_dual_stack() {
        let error_count = |before: Value, now: Value| {
            let node = |cidrs: Value| json!({"spec": {"podCIDRs": cidrs}});
            let mut errors = Errors::new();
            Node.validate_update(&node(now), &node(before), &mut errors);
            errors.len()
        };
        let primary = json!(["10.42.0.0/24"]);
        assert_eq!(error_count(json!([]), primary.clone()), 0);
        assert_eq!(error_count(primary.clone(), primary.clone()), 0);
        let both = json!(["10.42.0.0/24", "fd42::/64"]);
        assert_eq!(error_count(primary.clone(), both.clone()), 0);
        for other in [
            json!(["10.42.1.0/24"]),
            json!([]),
            json!(["10.42.1.0/24", "fd42::/64"]),
            json!(["10.42.0.0/24", "10.42.1.0/24"]),
            json!(["10.42.0.0/24", "fd42::/64", "fd43::/64"]),
        ] {
            assert_eq!(error_count(primary.clone(), other.clone()), 1, "{other}");
        }
        assert_eq!(error_count(both, primary), 1);
    }

    #[test]
    fn node_cannot_set_reserved_labels() {
        for allowed in [
            "disk",
            "example.com/rack",
            "kubernetes.io/hostname",
            "node.kubernetes.io/instance-type",
            "topology.kubernetes.io/zone",
            "notkubernetes.io/x",
        ] {
            assert!(may_label_itself(allowed), "{allowed}");
        }
        for reserved in [
            "node-role.kubernetes.io/control-plane",
            "node-restriction.kubernetes.io/secure",
            "a.node-restriction.kubernetes.io/x",
            "kubernetes.io/x",
            "x.k8s.io/y",
        ] {
            assert!(!may_label_itself(reserved), "{reserved}");
        }
    }
}
