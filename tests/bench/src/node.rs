//! Node benchmark on an unmodified `trireme up` cluster. It measures:
//!
//! - pod startup latency
//! - memory usage of the node agent and the container shims
//! - request failures during a rolling update
//! - endpoint propagation latency with many Services
//! - container startup time, compared with other runtimes
//!
//! The servers, the node, the pods and the benchmark share the host's cores.

pub mod agents;
mod cluster;
mod containers;
mod load;
mod memory;
mod pods;
mod rollout;
mod services;

use std::time::Duration;

use anyhow::{Context as _, ensure};

use cluster::Cluster;
use pods::Pods;

use crate::metrics::{self, Metric};
use crate::until_interrupted;

#[derive(clap::Args)]
pub struct Options {
    /// Number of control plane servers.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    servers: u8,
    /// Number of pods to start one at a time.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// Number of pods to start at once. A node runs at most 110 pods, including system pods.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    at_once: u32,
    /// Number of replicas in the rolling update.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=80))]
    replicas: u32,
    /// Requests per second during the rolling update, each on a new connection.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Number of Services in the cluster while endpoint changes are timed.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    services: u32,
    /// Number of endpoint changes to time.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    endpoint_changes: u32,
    /// Number of containers to start with each runtime.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    containers: u32,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// Timeout for every wait in this benchmark.
const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(options: Options) -> anyhow::Result<()> {
    require_root("node")?;
    metrics::print(
        &until_interrupted(measure_all(&options)).await?,
        options.json,
    );
    Ok(())
}

fn require_root(benchmark: &str) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "containers and network namespaces require root; run `sudo bench {benchmark}`"
    );
    Ok(())
}

async fn measure_all(options: &Options) -> anyhow::Result<Vec<Metric>> {
    // Measure container startup first, before the cluster starts and competes for the CPU cores.
    let mut metrics = containers::measure(options.containers).await?;
    let cluster = Cluster::up(options.servers, 1).await?;
    eprintln!("bench: started a cluster with {} servers", options.servers);

    let mut pods = Pods::watch(&cluster.client);
    metrics.extend(pods.one_by_one(options.pods).await?);
    eprintln!("bench: started {} pods one at a time", options.pods);
    metrics.push(pods.at_once(options.at_once).await?);
    metrics.extend(memory::measure(&cluster.nodes[0], options.at_once).await?);
    eprintln!("bench: started {} pods at once", options.at_once);
    pods.remove_all().await?;
    // Stop the pod watch, because its events are not consumed after this point.
    drop(pods);

    metrics.extend(rollout::measure(&cluster, options.replicas, options.rate).await?);
    let services = options.services;
    let changes = options.endpoint_changes;
    metrics.extend(services::measure(&cluster, services, changes).await?);
    Ok(metrics)
}

/// Awaits a future for at most `TIMEOUT`, adding `description` as error context.
async fn with_timeout<T>(
    description: &str,
    future: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .with_context(|| format!("timed out after {TIMEOUT:?} waiting for {description}"))?
        .with_context(|| description.to_owned())
}
