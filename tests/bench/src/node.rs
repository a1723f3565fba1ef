//! A node at work, in a cluster of `trireme up`, with nothing in it that is not the product's: how soon pods run, what the
//! agent and the containers' shims hold, whether anybody notices an update, and how soon an endpoint's change is in force
//! among many services. Beside it, what other runtimes take to start a container.
//!
//! Servers, node, pods and this program share the machine's cores.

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
    /// Servers of the control plane.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    servers: u8,
    /// Pods that are started one at a time.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    pods: u32,
    /// Pods that are started at once; a node takes 110 with its own.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    at_once: u32,
    /// Pods that are replaced by an update.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=80))]
    replicas: u32,
    /// Requests a second during the update, each on a connection of its own.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Services that are there while one's endpoint changes.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    services: u32,
    /// Changes of it that are timed.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    endpoint_changes: u32,
    /// Containers that each runtime starts.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    containers: u32,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

/// How long anything that has to come may take.
const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(options: Options) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "containers and network namespaces require root; run `sudo bench node`"
    );
    metrics::print(
        &until_interrupted(measure_all(&options)).await?,
        options.json,
    );
    Ok(())
}

async fn measure_all(options: &Options) -> anyhow::Result<Vec<Metric>> {
    // Before there is a cluster on the same cores.
    let mut metrics = containers::measure(options.containers).await?;
    let cluster = Cluster::up(options.servers).await?;
    eprintln!("bench: started a cluster with {} servers", options.servers);

    let mut pods = Pods::watch(&cluster.client);
    metrics.extend(pods.one_by_one(options.pods).await?);
    eprintln!("bench: started {} pods one at a time", options.pods);
    metrics.push(pods.at_once(options.at_once).await?);
    metrics.extend(memory::measure(&cluster.node, options.at_once).await?);
    eprintln!("bench: started {} pods at once", options.at_once);
    pods.remove_all().await?;
    // Nobody reads its changes any more.
    drop(pods);

    metrics.extend(rollout::measure(&cluster, options.replicas, options.rate).await?);
    let (services, changes) = (options.services, options.endpoint_changes);
    metrics.extend(services::measure(&cluster, services, changes).await?);
    Ok(metrics)
}

/// Waits for what has to come.
async fn with_timeout<T>(
    what: &str,
    future: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .with_context(|| format!("timed out after {TIMEOUT:?} waiting for {what}"))?
        .with_context(|| what.to_owned())
}
