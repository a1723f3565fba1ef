//! `trireme upgrade`: restarts the servers and nodes on which a new program is installed, one at a time.
//!
//! The command keeps no state. Each machine reports whether it still has to restart, so running it again resumes it.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::{StreamExt, stream};
use serde_json::Value;
use tokio::time::Instant;
use trireme_client::Client;

use crate::connect::{ClusterFlags, Connection};
use crate::machines::{CONCURRENCY, Machine};
use crate::status::{Status, collect_status};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Check the cluster and print the steps, but restart nothing
    #[arg(long)]
    dry_run: bool,
    /// Nodes to leave out, such as ones that are switched off, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    skip_nodes: Vec<String>,
    /// How long the cluster must stay healthy after each restart
    #[arg(long, value_name = "SECONDS", default_value_t = 15)]
    settle_seconds: u32,
    /// How long to wait for the cluster to become healthy after each restart
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout_seconds: u32,
}

struct Upgrade {
    options: Options,
    connection: Connection,
    client: Client,
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    let upgrade = Upgrade {
        client: connection.client()?,
        connection,
        options,
    };
    let steps = upgrade.plan().await.context("nothing was restarted")?;
    for (index, (machine, before)) in steps.iter().enumerate() {
        let [old, new] = ["version", "installed"].map(|it| before[it].as_str().unwrap_or_default());
        println!("[{}/{}] {machine}: {old} -> {new}", index + 1, steps.len());
        if !upgrade.options.dry_run {
            upgrade.restart(machine).await.with_context(|| format!("the upgrade stopped at {machine} (fix the cause, and run the command again to resume)"))?;
        }
    }
    if steps.is_empty() || !upgrade.options.dry_run {
        println!("All machines run their installed program.");
    }
    Ok(())
}

impl Upgrade {
    async fn require_health(&self) -> Result<Status> {
        let mut status = collect_status(&self.client, None).await?;
        status
            .nodes
            .retain(|it| !self.options.skip_nodes.contains(&it.name));
        if let Some(server) = status.servers.iter().find(|it| !it.healthy) {
            bail!("server {} is unhealthy: {}", server.name, server.message);
        }
        ensure!(
            status.led && status.list_error.is_none() && status.forbidden.is_empty(),
            "failed to list the nodes and workloads; see `trireme status`"
        );
        if let Some(node) = status.nodes.iter().find(|it| !it.ready) {
            bail!(
                "node {} is not ready; repair it, or name it in --skip-nodes",
                node.name
            );
        }
        Ok(status)
    }

    async fn plan(&self) -> Result<Vec<(Machine, Value)>> {
        let machines = Machine::all(&self.require_health().await?);
        let mut queries = stream::iter(machines)
            .map(async |it| (it.status(&self.connection).await, it))
            .buffered(CONCURRENCY);
        let mut steps = Vec::new();
        let mut target = None;
        while let Some((status, machine)) = queries.next().await {
            let status = status.with_context(|| machine.to_string())?;
            let version = status["installed"]
                .as_str()
                .or(status["version"].as_str())
                .unwrap_or_default();
            let (first, expected) =
                target.get_or_insert_with(|| (machine.to_string(), version.to_owned()));
            let needs_restart = !status["installed"].is_null();
            // Nodes can stay behind, but none may get ahead of the servers.
            ensure!(
                version == expected || !(needs_restart || machine.server_address.is_some()),
                "{machine} has {version} installed, but {first} has {expected}; install the same package"
            );
            if version != expected {
                println!("{machine} stays at {version}: the new package is not installed there");
            }
            steps.extend(needs_restart.then_some((machine, status)));
        }
        Ok(steps)
    }

    async fn restart(&self, machine: &Machine) -> Result<()> {
        machine
            .request(&self.connection, "POST", "/maintenance/restart")
            .await?;
        let settle = Duration::from_secs(self.options.settle_seconds.into());
        let deadline = Instant::now() + Duration::from_secs(self.options.timeout_seconds.into());
        let mut started = None;
        let mut healthy_since = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let check = async {
                let status = machine.status(&self.connection).await?;
                ensure!(
                    status["installed"].is_null(),
                    "it still runs the old program"
                );
                ensure!(
                    started.replace(status["started"].clone()) == started,
                    "it keeps restarting"
                );
                self.require_health().await
            };
            match check.await {
                Ok(_) if healthy_since.elapsed() >= settle => return Ok(()),
                Ok(_) => {}
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => healthy_since = Instant::now(),
            }
        }
    }
}
