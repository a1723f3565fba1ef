//! `trireme upgrade`: restarts the servers and nodes on which a new program is installed, one at a time.
//!
//! The command keeps no state. Each machine reports whether it still has to restart, so running it again resumes it.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::{StreamExt, stream};
use http::Method;
use tokio::time::Instant;
use trireme_client::Client;

use crate::connect::{ClusterFlags, Connection};
use crate::machines::{CONCURRENCY, Machine, ProcessStatus};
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

/// A machine that has to restart.
struct Step {
    machine: Machine,
    old_version: String,
    new_version: String,
}

/// The version that all machines are upgraded to, which is the one that is installed on the first server.
struct TargetVersion {
    version: String,
    first_server: String,
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    let is_dry_run = options.dry_run;
    let upgrade = Upgrade {
        client: connection.client()?,
        connection,
        options,
    };

    let steps = upgrade.plan().await.context("nothing was restarted")?;
    for (index, step) in steps.iter().enumerate() {
        let machine = &step.machine;
        println!(
            "[{}/{}] {machine}: {} -> {}",
            index + 1,
            steps.len(),
            step.old_version,
            step.new_version
        );
        if !is_dry_run {
            upgrade.restart(machine).await.with_context(|| {
                format!("the upgrade stopped at {machine} (fix the cause, and run the command again to resume)")
            })?;
        }
    }

    if steps.is_empty() || !is_dry_run {
        println!("All machines run their installed program.");
    }
    Ok(())
}

impl Upgrade {
    /// Returns the machines that have to restart, in order. Fails if the installed versions are inconsistent.
    async fn plan(&self) -> Result<Vec<Step>> {
        let cluster = self.require_healthy_cluster().await?;
        for witness in cluster.servers.iter().filter(|server| server.witness) {
            println!(
                "witness/{} runs {}; it has no API, so restart it yourself after its upgrade",
                witness.name, witness.program
            );
        }
        let machines = Machine::all(&cluster);
        let mut statuses = stream::iter(machines)
            .map(async |machine| (machine.status(&self.connection).await, machine))
            .buffered(CONCURRENCY);

        let mut steps = Vec::new();
        let mut target = None;
        while let Some((status, machine)) = statuses.next().await {
            let status = status.with_context(|| machine.to_string())?;
            let target = target.get_or_insert_with(|| TargetVersion {
                version: version_after_restart(&status).to_owned(),
                first_server: machine.to_string(),
            });
            check_version(&machine, &status, target)?;

            if let Some(new_version) = status.installed_version {
                steps.push(Step {
                    machine,
                    old_version: status.running_version,
                    new_version,
                });
            }
        }
        Ok(steps)
    }

    /// Restarts a machine, and waits until the cluster has been healthy for `--settle-seconds`.
    async fn restart(&self, machine: &Machine) -> Result<()> {
        machine
            .request(&self.connection, Method::POST, "/maintenance/restart")
            .await?;

        let settle_time = Duration::from_secs(self.options.settle_seconds.into());
        let deadline = Instant::now() + Duration::from_secs(self.options.timeout_seconds.into());
        let mut last_start_time = None;
        let mut healthy_since = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.check_restarted(machine, &mut last_start_time).await {
                Ok(()) if healthy_since.elapsed() >= settle_time => return Ok(()),
                Ok(()) => {}
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => healthy_since = Instant::now(),
            }
        }
    }

    /// Verifies that a machine runs its installed binary, in the same process as at the previous check, and that the
    /// cluster is healthy. `last_start_time` identifies that process, so the first check always fails.
    async fn check_restarted(
        &self,
        machine: &Machine,
        last_start_time: &mut Option<String>,
    ) -> Result<()> {
        let status = machine.status(&self.connection).await?;
        ensure!(
            status.installed_version.is_none(),
            "it still runs the old program"
        );

        let is_same_process = last_start_time.as_ref() == Some(&status.start_time);
        *last_start_time = Some(status.start_time);
        ensure!(is_same_process, "it keeps restarting");

        self.require_healthy_cluster().await?;
        Ok(())
    }

    /// Returns the cluster's status without the skipped nodes. Fails if a server or another node is unhealthy.
    async fn require_healthy_cluster(&self) -> Result<Status> {
        let mut status = collect_status(&self.client, None).await?;
        let skipped = &self.options.skip_nodes;
        status.nodes.retain(|node| !skipped.contains(&node.name));

        if let Some(server) = status.servers.iter().find(|server| !server.healthy) {
            bail!("server {} is unhealthy: {}", server.name, server.message);
        }
        ensure!(
            status.led && status.list_error.is_none() && status.forbidden.is_empty(),
            "failed to list the nodes and workloads; see `trireme status`"
        );
        if let Some(node) = status.nodes.iter().find(|node| !node.ready) {
            bail!(
                "node {} is not ready; repair it, or name it in --skip-nodes",
                node.name
            );
        }
        Ok(status)
    }
}

fn version_after_restart(status: &ProcessStatus) -> &str {
    let installed = status.installed_version.as_deref();
    installed.unwrap_or(&status.running_version)
}

/// Fails if a machine would not run the target version after the upgrade. The exception is a node without a new
/// package, which is only reported: nodes can stay behind, but none may get ahead of the servers.
fn check_version(machine: &Machine, status: &ProcessStatus, target: &TargetVersion) -> Result<()> {
    let version = version_after_restart(status);
    if version == target.version {
        return Ok(());
    }

    let stays_behind = !machine.is_server() && status.installed_version.is_none();
    ensure!(
        stays_behind,
        "{machine} has {version} installed, but {} has {}; install the same package",
        target.first_server,
        target.version
    );
    println!("{machine} stays at {version}: the new package is not installed there");
    Ok(())
}
