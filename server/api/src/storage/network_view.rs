//! The fields of other Nodes and their pods that a node may read.
//!
//! A kubelet may read neither. A Trireme node also does the work of the CNI plugin, so it needs the other Nodes for its
//! routes, and the other pods for NetworkPolicy peers. It gets the fields for those two purposes and no others, so that a
//! node's certificate does not reveal, for example, the environment of every pod.

use serde_json::{Map, json};
use trireme_model::Value;
use trireme_model::json::items;
use trireme_model::kinds::{Kind, NODE};
use trireme_model::pod_network::KEY_ANNOTATION;

/// The Node conditions that decide whether a node may announce load balancer addresses.
pub(super) const NODE_CONDITIONS: [&str; 2] = ["Ready", "NetworkUnavailable"];

/// Returns the network view of a Node or a Pod.
pub(crate) fn of(kind: &Kind, object: &Value) -> Value {
    let mut view = pick(object, &["apiVersion", "kind"]);
    view["metadata"] = pick(
        &object["metadata"],
        &[
            "name",
            "namespace",
            "uid",
            "resourceVersion",
            "labels",
            "deletionTimestamp",
        ],
    );
    match *kind == *NODE {
        true => add_node_fields(&mut view, object),
        false => add_pod_fields(&mut view, object),
    }
    view
}

fn add_node_fields(view: &mut Value, node: &Value) {
    view["metadata"]["annotations"] = pick(&node["metadata"]["annotations"], &[KEY_ANNOTATION]);
    view["spec"] = pick(&node["spec"], &["podCIDR", "podCIDRs"]);
    view["status"] = pick(&node["status"], &["addresses", "daemonEndpoints"]);
    view["status"]["conditions"] = items(&node["status"]["conditions"])
        .iter()
        .filter(|condition| {
            NODE_CONDITIONS
                .iter()
                .any(|name| condition["type"] == *name)
        })
        .map(|condition| pick(condition, &["type", "status"]))
        .collect();
}

fn add_pod_fields(view: &mut Value, pod: &Value) {
    view["spec"] = pick(&pod["spec"], &["hostNetwork", "nodeName"]);
    for list in ["containers", "initContainers"] {
        view["spec"][list] = items(&pod["spec"][list])
            .iter()
            .map(|container| pick(container, &["name", "ports", "restartPolicy"]))
            .collect();
    }
    view["status"] = pick(&pod["status"], &["phase", "podIP", "podIPs"]);
}

/// Returns an object with those of the named fields that `object` has.
fn pick(object: &Value, fields: &[&str]) -> Value {
    let picked: Map<String, Value> = fields
        .iter()
        .filter_map(|field| Some(((*field).to_owned(), object.get(field)?.clone())))
        .collect();
    json!(picked)
}
