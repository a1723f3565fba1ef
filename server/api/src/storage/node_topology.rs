//! Decides whether a write to a Node concerns the other nodes.
//!
//! An agent without the network feed watches all Nodes, and every node writes its status periodically.
//! Delivering those writes would cost the square of the cluster's size.

use trireme_model::{Value, meta};
use trireme_state::{Event, EventKind};

use super::network_view::NODE_CONDITIONS;

const FIELDS: [&str; 7] = [
    "/metadata/annotations/trireme.dev~1wireguard-key",
    "/metadata/deletionTimestamp",
    "/metadata/labels",
    "/spec/podCIDR",
    "/spec/podCIDRs",
    "/status/addresses",
    "/status/daemonEndpoints",
];

/// Returns true if the event creates or deletes a Node, or changes one of `FIELDS` or the status of one of `NODE_CONDITIONS`.
pub(super) fn is_changed_by(event: &Event) -> bool {
    let (EventKind::Put, Some(previous)) = (event.kind, &event.previous) else {
        return true;
    };
    let [Ok(old), Ok(new)] = [previous, &event.kv].map(|kv| meta::read_unmanaged(&kv.value)) else {
        return true;
    };
    FIELDS
        .iter()
        .any(|pointer| old.pointer(pointer) != new.pointer(pointer))
        || NODE_CONDITIONS
            .iter()
            .any(|name| condition_status(&old, name) != condition_status(&new, name))
}

fn condition_status<'a>(node: &'a Value, name: &str) -> Option<&'a str> {
    let mut conditions = node["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == name)?["status"].as_str()
}
