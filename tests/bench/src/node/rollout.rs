//! Rolling update of a Deployment under client load.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Client, Informer, InformerOptions, ListOptions, PatchType};
use trireme_model::kinds;

use super::cluster::Cluster;
use super::load;
use super::pods::{IMAGE, NAMESPACE};
use super::with_timeout;
use crate::mesh::percentile;
use crate::metrics::Metric;

const NAME: &str = "updated";
/// Interval between checks of a condition that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the benchmark sends requests before it starts the rolling update.
const WARMUP: Duration = Duration::from_secs(2);

fn deployment(replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": NAME},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": NAME}},
            "template": {
                "metadata": {"labels": {"app": NAME}},
                "spec": {"containers": [{
                    "name": "hello", "image": IMAGE, "imagePullPolicy": "IfNotPresent",
                    "ports": [{"containerPort": 8080}],
                    "readinessProbe": {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1},
                }]},
            },
        },
    })
}

fn service() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": NAME},
        "spec": {
            "type": "NodePort",
            "selector": {"app": NAME},
            "ports": [{"port": 80, "targetPort": 8080}],
        },
    })
}

pub async fn measure(cluster: &Cluster, replicas: u32, rate: u32) -> anyhow::Result<Vec<Metric>> {
    let client = &cluster.client;
    let deployment = deployment(replicas);
    let service = service();
    client
        .create(kinds::DEPLOYMENT, NAMESPACE, &deployment)
        .await?;
    let service = client.create(kinds::SERVICE, NAMESPACE, &service).await?;
    let port = service["spec"]["ports"][0]["nodePort"].as_u64();
    let port = u16::try_from(port.context("Service has no node port")?)?;
    let address = SocketAddr::from((cluster.nodes[0].address, port));
    with_timeout("the initial rollout", wait_for_rollout(client, replicas)).await?;
    with_timeout("the first response", wait_for_response(address)).await?;

    let end = CancellationToken::new();
    let load = tokio::spawn(load::run(address, rate, end.clone()));
    tokio::time::sleep(WARMUP).await;
    let begin = Instant::now();
    let container = json!({"name": "hello", "env": [{"name": "VERSION", "value": "v2"}]});
    let change = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
    let kind = PatchType::StrategicMerge;
    client
        .patch(kinds::DEPLOYMENT, NAMESPACE, NAME, "", kind, &change)
        .await?;
    with_timeout("the rolling update", wait_for_rollout(client, replicas)).await?;
    let elapsed = begin.elapsed();
    with_timeout(
        "the old pods to be deleted",
        wait_for_old_pods_deleted(client, replicas),
    )
    .await?;
    end.cancel();
    let results = load.await?;

    for error in results.failed.iter().take(3) {
        eprintln!("bench: a request failed during the update: {error:#}");
    }
    let succeeded = results.latencies.len();
    let failed = results.failed.len();
    let label = format!("update of {replicas} pods at {rate} requests/s");
    Ok(vec![
        Metric::count(
            format!("{label}: failed of {}", succeeded + failed),
            u32::try_from(failed)?,
        )
        .at_most(0.0),
        Metric::time(format!("{label}: took"), elapsed),
        Metric::time(
            format!("{label}: answer, p50"),
            percentile(&results.latencies, 50),
        ),
        Metric::time(
            format!("{label}: answer, p99"),
            percentile(&results.latencies, 99),
        ),
    ])
}

async fn wait_for_response(address: SocketAddr) -> anyhow::Result<()> {
    while load::request(address).await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until all replicas are updated and available.
async fn wait_for_rollout(client: &Client, replicas: u32) -> anyhow::Result<()> {
    let options = InformerOptions {
        namespace: Some(NAMESPACE.to_owned()),
        field_selector: format!("metadata.name={NAME}"),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) = Informer::start(client.clone(), kinds::DEPLOYMENT, options);
    while let Some(change) = changes.recv().await {
        let Change::Upsert(deployment) = change else {
            continue;
        };
        let status = &deployment["status"];
        let is_seen = status["observedGeneration"] == deployment["metadata"]["generation"];
        let all = ["replicas", "updatedReplicas", "availableReplicas"];
        if is_seen && all.iter().all(|field| status[field] == replicas) {
            return Ok(());
        }
    }
    bail!("the watch on {NAME} closed");
}

/// Waits until the Deployment has exactly `replicas` pods, which means that the old pods have been deleted.
async fn wait_for_old_pods_deleted(client: &Client, replicas: u32) -> anyhow::Result<()> {
    let options = ListOptions {
        namespace: Some(NAMESPACE.to_owned()),
        label_selector: format!("app={NAME}"),
        ..ListOptions::default()
    };
    let replicas = usize::try_from(replicas)?;
    while client.list(kinds::POD, &options).await?.items.len() != replicas {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
