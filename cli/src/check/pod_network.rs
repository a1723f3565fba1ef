//! Checks the pod network with a pod on each node. The pods run the built-in sample image, which can call another pod.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures_util::{StreamExt, stream};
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

fn manifest(name: &str, node: &str) -> Value {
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
        let spec = json!({"selector": {"app": "check"}, "ports": [{"port": PORT}], "internalTrafficPolicy": "Local"});
        self.client.create(kinds::SERVICE, self.namespace, &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "check"}, "spec": spec})).await?;
        let mut pods = Vec::new();
        let mut starts = stream::iter(nodes.iter().enumerate())
            .map(async |(index, node)| (node, self.start(format!("check-{index}"), node).await))
            .buffered(CONCURRENCY);
        while let Some((node, started)) = starts.next().await {
            match started {
                Ok(pod) => pods.push(pod),
                Err(error) => report.require(&format!("pods/{node}"), Err(error)),
            }
        }
        let mut results = stream::iter(0..pods.len())
            .map(async |index| (index, self.call_others(&pods, index).await))
            .buffered(CONCURRENCY);
        while let Some((index, result)) = results.next().await {
            report.require(&format!("pods/{}", pods[index].node), result);
        }
        Ok(())
    }

    async fn start(&self, name: String, node: &str) -> Result<Pod> {
        // A new namespace has no service account at first.
        retry(async || {
            Ok(self
                .client
                .create(kinds::POD, self.namespace, &manifest(&name, node))
                .await?)
        })
        .await?;
        let address = retry(async || {
            let pod = self.client.get(kinds::POD, self.namespace, &name).await?;
            let address = pod["status"]["podIP"]
                .as_str()
                .filter(|_| pod["status"]["phase"] == "Running");
            Ok(address
                .ok_or_else(|| {
                    anyhow!("a pod does not start; see `journalctl -u trireme-node` on the node")
                })?
                .parse()?)
        })
        .await?;
        let pod = Pod {
            node: node.to_owned(),
            name,
            address,
        };
        retry(async || self.call(&pod, &format!("check:{PORT}"), 0).await).await.context("a pod cannot use cluster DNS or a Service (allow the pod CIDR in the node's firewall)")?;
        Ok(pod)
    }

    async fn call(&self, from: &Pod, target: &str, padding: usize) -> Result<String> {
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}:{PORT}/proxy/call/{target}/healthz?{}",
            self.namespace,
            from.name,
            "x".repeat(padding)
        );
        request(
            self.connection,
            &self.connection.config.servers,
            "GET",
            &path,
        )
        .await
    }

    async fn call_others(&self, pods: &[Pod], index: usize) -> Result<String> {
        let others = pods[index + 1..]
            .iter()
            .chain(&pods[..index])
            .step_by(pods.len().div_ceil(MAX_TARGETS));
        for other in others.clone() {
            let target = SocketAddr::new(other.address, PORT).to_string();
            self.call(&pods[index], &target, 0).await.with_context(|| format!("cannot reach pods on {} (allow the pod CIDR and UDP port 8472 between the nodes, or change --pod-network)", other.node))?;
            self.call(&pods[index], &target, LARGE_REQUEST_BYTES)
                .await
                .with_context(|| {
                    format!(
                        "large packets to pods on {} are lost (lower --pod-mtu on the servers)",
                        other.node
                    )
                })?;
        }
        Ok(format!(
            "reach DNS, a Service, and pods on {} other nodes",
            others.count()
        ))
    }
}
