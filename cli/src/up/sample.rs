//! The sample application: a Deployment and a Service that run the built-in image.

use anyhow::Result;
use serde_json::json;
use trireme_client::{ApplyOptions, Client};
use trireme_model::kinds;

use super::ready::{self, poll_until};
use crate::local_cluster::state::State;

pub const NODE_PORT: u16 = 30080;
const NAME: &str = "hello";
const NAMESPACE: &str = "default";

/// Applies the sample's manifests. Idempotent.
pub async fn apply(client: &Client, state: &State) -> Result<()> {
    let nodes = state.nodes().count();
    let labels = json!({"app": NAME});
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": labels},
        "spec": {
            "replicas": nodes.clamp(1, 2),
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {
                    "containers": [{
                        "name": "hello",
                        "image": "trireme.local/hello",
                        "imagePullPolicy": "IfNotPresent",
                        "ports": [{"name": "http", "containerPort": 8080}],
                        "env": [
                            {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                            {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
                        ],
                        "readinessProbe": {
                            "httpGet": {"path": "/healthz", "port": "http"},
                            "periodSeconds": 1,
                        },
                        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
                    }],
                },
            },
        },
    });

    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": labels},
        "spec": {
            "type": "NodePort",
            "selector": labels,
            "ports": [{"name": "http", "port": 80, "targetPort": "http", "nodePort": NODE_PORT}],
        },
    });
    let options = ApplyOptions {
        field_manager: "trireme-up".to_owned(),
        force: true,
        ..ApplyOptions::default()
    };
    for (kind, object) in [(kinds::DEPLOYMENT, deployment), (kinds::SERVICE, service)] {
        poll_until(state, async || {
            match client.apply(kind, &object, &options).await {
                Ok(_) => Ok(None),
                // The Raft leader may change while the manifest is applied. Applying is idempotent, so retry if the
                // error is transient or the outcome is unknown.
                Err(error) if error.is_transient() || error.is_outcome_unknown() => Ok(Some(
                    format!("failed to apply {} {NAME}: {error}", kind.kind()),
                )),
                Err(error) => Err(error.into()),
            }
        })
        .await?;
    }
    Ok(())
}

/// Waits until all replicas are available and the Service accepts connections.
pub async fn wait(client: &Client, state: &State, report: &impl Fn(String)) -> Result<()> {
    ready::deployment(client, state, (NAMESPACE, NAME), report).await?;
    match state.nodes().next() {
        Some(node) => ready::wait_until_accepting(state, (node.address, NODE_PORT).into()).await,
        None => Ok(()),
    }
}
