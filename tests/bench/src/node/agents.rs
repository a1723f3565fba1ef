//! The idle cost of real node agents in a large cluster, compared with a small one.
//!
//! Both clusters have the same number of Services and of pods per node. Each pod backs one Service, so the agents of the
//! large cluster also see more endpoints.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use trireme_client::{Change, Client, Informer, InformerOptions};
use trireme_model::{kinds, meta};

use super::cluster::Cluster;
use super::pods::{NAMESPACE, pod};
use super::with_timeout;
use crate::{process, until_interrupted};

/// Number of concurrent create requests.
const CREATE_CONCURRENCY: usize = 8;
/// Number of pods that start at the same time. All agents share this machine's cores.
const START_BATCH: usize = 100;

#[derive(clap::Args)]
pub struct Options {
    /// Number of nodes in the large cluster.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=100))]
    nodes: u8,
    /// Number of nodes in the small cluster.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(1..=100))]
    baseline_nodes: u8,
    /// Number of pods on each node.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(1..=100))]
    pods_per_node: u8,
    /// Number of Services.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    services: u16,
    /// Time between the start of the last pod and the measurement, in which the agents release memory.
    #[arg(long, default_value_t = 30)]
    settle_seconds: u64,
    /// Length of the measurement. The default covers the agents' periodic resyncs.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    idle_seconds: u64,
}

/// The labels of the figures that [`measure`] returns.
const FIGURES: [&str; 3] = ["CPU (% of a core)", "RSS (MB)", "anonymous memory (MB)"];

pub async fn run(options: Options) -> anyhow::Result<()> {
    super::require_root("agents")?;
    let (small, large) = until_interrupted(async {
        let small = measure(&options, options.baseline_nodes).await?;
        Ok((small, measure(&options, options.nodes).await?))
    })
    .await?;
    let [few, many] = [options.baseline_nodes, options.nodes].map(|it| format!("{it} nodes"));
    println!(
        "{:<26}{few:>12}{many:>12}{:>8}",
        "mean of the idle agents", "ratio"
    );
    for ((label, small), large) in FIGURES.into_iter().zip(small).zip(large) {
        println!(
            "{label:<26}{small:>12.3}{large:>12.3}{:>8.2}",
            large / small
        );
    }
    Ok(())
}

#[allow(clippy::cast_precision_loss)]
async fn measure(options: &Options, nodes: u8) -> anyhow::Result<[f64; 3]> {
    let cluster = Cluster::up(1, nodes).await?;
    let pods = usize::from(nodes) * usize::from(options.pods_per_node);
    // Every agent updates its rules for each batch of Service changes, and all agents share this machine's cores. The
    // batches are large only if the Services and their endpoints appear at once, from a server that is not kept waiting.
    for server in &cluster.servers {
        process::raise_priority(*server)?;
    }
    start_pods(&cluster, pods).await?;
    create_services(&cluster.client, options.services.into()).await?;
    eprintln!("bench: started {pods} pods on {nodes} nodes, and created the Services");
    tokio::time::sleep(Duration::from_secs(options.settle_seconds)).await;

    let mean = |read: fn(u32) -> anyhow::Result<u64>| {
        let values = cluster.nodes.iter().map(|node| read(node.agent));
        anyhow::Ok(values.sum::<anyhow::Result<u64>>()? as f64 / f64::from(nodes))
    };
    let cpu_nanos = || mean(|pid| Ok(process::cpu_nanos(pid)?));
    let start = Instant::now();
    let before = cpu_nanos()?;
    tokio::time::sleep(Duration::from_secs(options.idle_seconds)).await;
    let figures = [
        (cpu_nanos()? - before) / start.elapsed().as_secs_f64() / 1e7,
        mean(process::resident_bytes)? / 1e6,
        mean(process::anonymous_bytes)? / 1e6,
    ];
    let options = trireme_client::ListOptions {
        namespace: Some(NAMESPACE.to_owned()),
        field_selector: "status.phase=Running".to_owned(),
        ..Default::default()
    };
    let running = cluster.client.list(kinds::POD, &options).await?.items.len();
    ensure!(running == pods, "only {running} of {pods} pods still run");
    Ok(figures)
}

async fn create_services(client: &Client, count: usize) -> anyhow::Result<()> {
    let create = async |number| {
        let name = format!("app-{number}");
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name},
            "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]},
        });
        let created = client.create(kinds::SERVICE, NAMESPACE, &service).await;
        created.map(drop)
    };
    let creations = stream::iter(0..count).map(create);
    Ok(creations
        .buffer_unordered(CREATE_CONCURRENCY)
        .try_collect()
        .await?)
}

/// Starts `count` pods, spread evenly over the nodes, and waits until they run.
async fn start_pods(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    let options = InformerOptions {
        namespace: Some(NAMESPACE.to_owned()),
        field_selector: "status.phase=Running".to_owned(),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) = Informer::start(cluster.client.clone(), kinds::POD, options);
    let mut running = BTreeSet::new();
    for (number, node) in (0..count).zip(cluster.nodes.iter().cycle()) {
        let name = format!("app-{number}");
        let mut pod = pod(&name);
        pod["metadata"]["labels"] = json!({"app": name});
        pod["spec"]["nodeName"] = node.name.as_str().into();
        cluster.client.create(kinds::POD, NAMESPACE, &pod).await?;
        let created = number + 1;
        if created == count || created.is_multiple_of(START_BATCH) {
            let starting = async {
                while running.len() < created {
                    let change = changes.recv().await.context("the pod watch closed")?;
                    if let Change::Upsert(pod) = change {
                        running.insert(meta::name(&pod).to_owned());
                    }
                }
                Ok(())
            };
            with_timeout("the pods to be running", starting).await?;
        }
    }
    Ok(())
}
