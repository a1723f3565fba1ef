//! Tests for the labels and annotations that a pod receives when it is bound to a node.

use serde_json::{Value, json};

use crate::cluster::{Cluster, PODS, pod};

const ZONE: &str = "topology.kubernetes.io/zone";
const REGION: &str = "topology.kubernetes.io/region";

async fn cluster_with_node() -> Cluster {
    let cluster = Cluster::start().await;
    let labels = json!({ZONE: "a", REGION: "west", "topology.kubernetes.io/rack": "7"});
    let node = json!({"metadata": {"name": "n1", "labels": labels}});
    cluster.call("POST", "/api/v1/nodes", node).await.ok();
    cluster
}

fn binding(metadata: Value) -> Value {
    json!({"metadata": metadata, "target": {"kind": "Node", "name": "n1"}})
}

#[tokio::test]
async fn bound_pod_receives_the_metadata_of_its_binding_and_the_topology_of_its_node() {
    let cluster = cluster_with_node().await;
    let mut unbound = pod("a");
    unbound["metadata"]["labels"] = json!({"app": "web", ZONE: "wrong"});
    cluster.call("POST", PODS, unbound).await.ok();

    let metadata = json!({"name": "a", "labels": {"queue": "fast"}, "annotations": {"gpu": "2"}});
    let path = format!("{PODS}/a/binding");
    cluster.call("POST", &path, binding(metadata)).await.ok();

    let bound = cluster.get(&format!("{PODS}/a")).await.ok();
    let labels = json!({"app": "web", "queue": "fast", ZONE: "a", REGION: "west"});
    assert_eq!(bound["metadata"]["labels"], labels);
    assert_eq!(bound["metadata"]["annotations"]["gpu"], "2");
}

#[tokio::test]
async fn pod_that_names_its_node_receives_the_topology_labels() {
    let cluster = cluster_with_node().await;
    for (node, zone) in [("n1", json!("a")), ("missing", Value::Null)] {
        let mut placed = pod(node);
        placed["spec"]["nodeName"] = node.into();
        let created = cluster.call("POST", PODS, placed).await.ok();
        assert_eq!(created["metadata"]["labels"][ZONE], zone);
    }
}

#[tokio::test]
async fn binding_with_an_invalid_label_is_rejected() {
    let cluster = cluster_with_node().await;
    cluster.call("POST", PODS, pod("a")).await.ok();
    let invalid = binding(json!({"name": "a", "labels": {"queue": "two words"}}));
    let path = format!("{PODS}/a/binding");
    let response = cluster.call("POST", &path, invalid).await;
    response.assert_error(422, "Invalid", "metadata.labels");
}
