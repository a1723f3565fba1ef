//! Reads the conditions, the zone and the health taints of a Node.

use k8s_openapi::api::core::v1::{Node, Taint};

pub(crate) const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(crate) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
pub(crate) const NO_EXECUTE: &str = "NoExecute";
pub(crate) const REGION_LABEL: &str = "topology.kubernetes.io/region";
pub(crate) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The region and the zone of a node.
pub(crate) type Zone = [Option<String>; 2];

pub(crate) fn condition<'a>(node: &'a Node, type_: &str) -> Option<&'a str> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let found = conditions
        .iter()
        .find(|condition| condition.type_ == type_)?;
    Some(found.status.as_str())
}

pub(crate) fn ready_status(node: &Node) -> Option<&str> {
    condition(node, "Ready")
}

pub(crate) fn zone_of(node: &Node) -> Zone {
    [REGION_LABEL, ZONE_LABEL].map(|label| node.metadata.labels.as_ref()?.get(label).cloned())
}

/// Returns the `NoExecute` taint that the node lifecycle controller set on the node, if any.
pub(crate) fn no_execute_taint(node: &Node) -> Option<&Taint> {
    let taints = node.spec.as_ref()?.taints.as_ref()?;
    taints.iter().find(|taint| {
        taint.effect == NO_EXECUTE && [NOT_READY, UNREACHABLE].contains(&taint.key.as_str())
    })
}
