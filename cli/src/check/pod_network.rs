//! Checks the pod network with a pod on each node. The pods run the built-in sample image, which can call another pod.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::{StreamExt, stream};
use http::Method;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use trireme_client::Client;
use trireme_model::{kinds, meta};

use super::Report;
use crate::connect::Connection;
use crate::machines::{CONCURRENCY, request};

const PORT: u16 = 8080;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Each pod calls at most this many others, so that the check's cost grows linearly with the cluster.
const MAX_TARGETS: usize = 8;
/// A request of this size fills even a jumbo frame.
const LARGE_REQUEST_BYTES: usize = 10_000;
/// The pods stop after this time even if the command is killed.
const POD_DEADLINE_S: u32 = 3600;

struct Test<'a> {
    connection: &'a Connection,
    client: &'a Client,
    namespace: &'a str,
}

struct Pod {
    node: String,
    name: String,
    address: IpAddr,
}

/// Runs the test in a temporary namespace, which is deleted even if the command is interrupted.
pub(super) async fn check(
    connection: &Connection,
    client: &Client,
    nodes: Vec<String>,
    report: &mut Report,
    interrupted: &CancellationToken,
) -> Result<()> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"generateName": "trireme-check-"}});
    let namespace = client.create(kinds::NAMESPACE, "", &namespace).await?;
    let test = Test {
        connection,
        client,
        namespace: meta::name(&namespace),
    };

    let result = interrupted
        .run_until_cancelled(test.run(nodes, report))
        .await;
    client
        .delete(kinds::NAMESPACE, "", test.namespace, &Default::default())
        .await?;
    result.context("interrupted")?
}

fn pod_manifest(name: &str, node: &str) -> Value {
    let restricted = json!({
        "runAsNonRoot": true, "runAsUser": 65534, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "check", "sidecar.istio.io/inject": "false"}},
        "spec": {
            "nodeName": node, "tolerations": [{"operator": "Exists"}], "automountServiceAccountToken": false,
            "activeDeadlineSeconds": POD_DEADLINE_S, "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "check", "image": "trireme.local/hello", "securityContext": restricted}],
        },
    })
}

/// Returns the Service through which each pod calls itself.
fn service_manifest() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "check"},
        "spec": {"selector": {"app": "check"}, "ports": [{"port": PORT}], "internalTrafficPolicy": "Local"},
    })
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`STEP_TIMEOUT`].
async fn retry<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = tokio::time::Instant::now() + STEP_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            result => return result,
        }
    }
}

impl Test<'_> {
    async fn run(&self, nodes: Vec<String>, report: &mut Report) -> Result<()> {
        self.client
            .create(kinds::SERVICE, self.namespace, &service_manifest())
            .await?;
        let pods = self.start_pods(&nodes, report).await;

        let mut results = stream::iter(0..pods.len())
            .map(async |index| (&pods[index], self.call_others(&pods, index).await))
            .buffered(CONCURRENCY);
        while let Some((pod, result)) = results.next().await {
            report.require(&format!("pods/{}", pod.node), result);
        }
        Ok(())
    }

    /// Starts a pod on each node. Returns the pods that work, and reports the others.
    async fn start_pods(&self, nodes: &[String], report: &mut Report) -> Vec<Pod> {
        let mut results = stream::iter(nodes.iter().enumerate())
            .map(async |(index, node)| (node, self.start_pod(format!("check-{index}"), node).await))
            .buffered(CONCURRENCY);

        let mut pods = Vec::new();
        while let Some((node, result)) = results.next().await {
            match result {
                Ok(pod) => pods.push(pod),
                Err(error) => report.require(&format!("pods/{node}"), Err(error)),
            }
        }
        pods
    }

    /// Creates a pod, and waits until it can call itself through the Service.
    async fn start_pod(&self, name: String, node: &str) -> Result<Pod> {
        // A new namespace has no service account at first.
        let manifest = pod_manifest(&name, node);
        retry(async || {
            let created = self.client.create(kinds::POD, self.namespace, &manifest);
            Ok(created.await?)
        })
        .await?;

        let address = retry(async || self.running_pod_address(&name).await).await?;
        let pod = Pod {
            node: node.to_owned(),
            name,
            address,
        };

        let service = format!("check:{PORT}");
        retry(async || self.call(&pod, &service, 0).await)
            .await
            .context(
                "a pod cannot use cluster DNS or a Service (allow the pod CIDR in the node's firewall)",
            )?;
        Ok(pod)
    }

    async fn running_pod_address(&self, name: &str) -> Result<IpAddr> {
        let pod = self.client.get(kinds::POD, self.namespace, name).await?;
        let status = &pod["status"];
        let address = status["podIP"]
            .as_str()
            .filter(|_| status["phase"] == "Running")
            .context("a pod does not start; see `journalctl -u trireme-node` on the node")?;
        Ok(address.parse()?)
    }

    /// Makes the pod at `index` call a sample of the other pods, with a small and a large request each.
    async fn call_others(&self, pods: &[Pod], index: usize) -> Result<String> {
        let caller = &pods[index];
        // Each pod starts with its successor, so that every pod is called.
        let others: Vec<_> = pods[index + 1..]
            .iter()
            .chain(&pods[..index])
            .step_by(pods.len().div_ceil(MAX_TARGETS))
            .collect();

        for other in &others {
            let node = &other.node;
            let target = SocketAddr::new(other.address, PORT).to_string();
            self.call(caller, &target, 0).await.with_context(|| {
                format!("cannot reach pods on {node} (allow the pod CIDR and UDP port 8472 between the nodes, or change --pod-network)")
            })?;
            self.call(caller, &target, LARGE_REQUEST_BYTES)
                .await
                .with_context(|| {
                    format!(
                        "large packets to pods on {node} are lost (lower --pod-mtu on the servers)"
                    )
                })?;
        }

        Ok(format!(
            "reach DNS, a Service, and pods on {} other nodes",
            others.len()
        ))
    }

    /// Makes `caller` send a request to `target`, which is `HOST:PORT`. The request has a query of `padding_bytes`.
    async fn call(&self, caller: &Pod, target: &str, padding_bytes: usize) -> Result<String> {
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}:{PORT}/proxy/call/{target}/healthz?{}",
            self.namespace,
            caller.name,
            "x".repeat(padding_bytes)
        );
        let servers = &self.connection.config.servers;
        request(self.connection, servers, Method::GET, &path).await
    }
}
