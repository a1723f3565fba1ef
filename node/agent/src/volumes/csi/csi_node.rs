//! Publishes this node's CSI drivers in its CSINode object and in the Node's annotation and topology labels.

use crate::context::NodeContext;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use trireme_client::PatchType;
use trireme_model::kinds;
use trireme_proto::csi::NodeGetInfoResponse;

/// The Node annotation that maps each CSI driver's name to the ID by which that driver knows this node.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// `NodeGetInfo` responses by driver name.
pub(super) type DriverInfos = BTreeMap<String, NodeGetInfoResponse>;

fn entries(infos: &DriverInfos) -> Vec<Value> {
    let entry = |(name, info): (&String, &NodeGetInfoResponse)| {
        let topology = info.accessible_topology.as_ref();
        let keys = topology.map(|topology| topology.segments.keys().collect::<Vec<_>>());
        let mut entry = json!({"name": name, "nodeID": info.node_id, "topologyKeys": keys});
        if info.max_volumes_per_node > 0 {
            entry["allocatable"] = json!({"count": info.max_volumes_per_node});
        }
        entry
    };
    infos.iter().map(entry).collect()
}

fn node_ids(infos: &DriverInfos) -> Option<String> {
    let ids: BTreeMap<&String, &String> = infos
        .iter()
        .map(|(name, info)| (name, &info.node_id))
        .collect();
    (!ids.is_empty()).then(|| json!(ids).to_string())
}

/// Returns the drivers' topology labels to add to the Node. If the Node already has one of these labels with a
/// different value, the existing value is kept.
fn labels(node: &Node, infos: &DriverInfos) -> Map<String, Value> {
    let old = node.metadata.labels.as_ref();
    let topologies = infos
        .values()
        .filter_map(|info| info.accessible_topology.as_ref());
    let mut labels = Map::new();
    for (key, value) in topologies.flat_map(|topology| &topology.segments) {
        let existing = old.and_then(|labels| labels.get(key));
        if existing.is_some_and(|existing| existing != value) || !kinds::may_label_itself(key) {
            tracing::warn!(
                key,
                value,
                existing,
                "skipping a CSI topology label that conflicts with an existing label or is not allowed"
            );
        } else {
            labels.insert(key.clone(), value.as_str().into());
        }
    }
    labels
}

/// Returns true if the Node's `csi.volume.kubernetes.io/nodeid` annotation lists exactly the CSI drivers in `infos`.
/// Returns false after the Node object has been recreated, because the new object lacks the annotation.
pub(super) fn is_published(node: &Node, infos: &DriverInfos) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    annotations.and_then(|annotations| annotations.get(NODE_IDS)) == node_ids(infos).as_ref()
}

/// Publishes this node's CSI drivers. Writes the CSINode object, and the node ID annotation and topology labels of the
/// Node. No other component writes these.
pub(super) async fn write(
    context: &NodeContext,
    node: &Node,
    infos: &DriverInfos,
) -> Result<(), trireme_client::Error> {
    let client = &context.client;
    let name = context.config.name.as_str();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.metadata.uid});
    let mut object = json!({
        "metadata": {"ownerReferences": [owner]},
        "spec": {"drivers": entries(infos)},
    });
    let kind = kinds::CSI_NODE;
    let patched = client
        .patch(kind, "", name, "", PatchType::Merge, &object)
        .await;
    match patched {
        // A driver's node ID or topology keys changed. The driver entries in a CSINode are immutable, so remove the
        // changed entries and add them again.
        Err(error) if error.is_invalid() => {
            let stored = client.get(kind, "", name).await?;
            let mut retained = stored["spec"]["drivers"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            let desired = entries(infos);
            let is_same = |one: &Value, other: &Value| {
                ["name", "nodeID", "topologyKeys"]
                    .iter()
                    .all(|field| one[field] == other[field])
            };
            retained.retain(|entry| desired.iter().any(|wanted| is_same(wanted, entry)));
            for patch in [&json!({"spec": {"drivers": retained}}), &object] {
                client
                    .patch(kind, "", name, "", PatchType::Merge, patch)
                    .await?;
            }
        }
        Err(error) if error.is_not_found() => {
            object["apiVersion"] = "storage.k8s.io/v1".into();
            object["kind"] = "CSINode".into();
            object["metadata"]["name"] = name.into();
            client.create(kind, "", &object).await?;
        }
        patched => drop(patched?),
    }

    if is_published(node, infos) {
        return Ok(());
    }
    let annotations = json!({"metadata": {
        "labels": labels(node, infos),
        "annotations": {NODE_IDS: node_ids(infos)},
    }});
    let patched = client
        .patch(kinds::NODE, "", name, "", PatchType::Merge, &annotations)
        .await;
    patched.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_proto::csi::Topology;

    #[test]
    fn publishes_driver_node_info() {
        let segments = [("topology.d/rack", "7"), ("topology.d/zone", "a")];
        let segments = segments.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let info = NodeGetInfoResponse {
            node_id: "i-1".to_owned(),
            max_volumes_per_node: 3,
            accessible_topology: Some(Topology {
                segments: BTreeMap::from(segments),
            }),
        };
        let infos = DriverInfos::from([("d".to_owned(), info)]);
        let expected = json!([{"name": "d", "nodeID": "i-1", "allocatable": {"count": 3},
            "topologyKeys": ["topology.d/rack", "topology.d/zone"]}]);
        assert_eq!(json!(entries(&infos)), expected);
        let mut node: Node =
            serde_json::from_value(json!({"metadata": {"labels": {"topology.d/zone": "b"}}}))
                .unwrap();
        assert_eq!(
            json!(labels(&node, &infos)),
            json!({"topology.d/rack": "7"})
        );
        assert!(!is_published(&node, &infos) && is_published(&node, &DriverInfos::new()));
        let annotations = BTreeMap::from([(NODE_IDS.to_owned(), r#"{"d":"i-1"}"#.to_owned())]);
        node.metadata.annotations = Some(annotations);
        assert!(is_published(&node, &infos) && !is_published(&node, &DriverInfos::new()));
    }
}
