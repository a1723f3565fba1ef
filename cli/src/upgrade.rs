//! `trireme upgrade`: restarts the servers and nodes on which a new program is installed.
//!
//! The leader runs the restarts as a maintenance plan. While a server's release cannot do that, the command restarts the
//! machines itself. Each machine reports whether it still has to restart, so running the command again resumes it.
//!
//! A dry run also reports the stored objects that this release rejects or treats differently.

mod behavior_changes;
mod report;
mod stored_objects;

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::{StreamExt, stream};
use http::Method;
use tokio::time::Instant;
use trireme_client::Client;
use trireme_daemon::decision::maintenance::{
    self, Operation, Phase, Plan, Process, Settings, State, Statuses,
};
use trireme_daemon::maintenance::Change;
use trireme_model::daemon::ProcessStatus;

use crate::connect::{ClusterFlags, Connection};
use crate::machines::{CONCURRENCY, Machine};
use crate::rollout;
use crate::status::{Status, collect_status};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const UP_TO_DATE: &str = "All machines run their installed program.";

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Check the cluster and its stored objects against this release, and print the steps, but restart nothing
    #[arg(long)]
    dry_run: bool,
    /// Restart no further machine
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
    /// Number of nodes that can restart at once [default: a tenth of the nodes, and at least 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel_nodes: Option<u32>,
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
    process: Process,
    /// `None` for a witness, which only the leader can restart.
    machine: Option<Machine>,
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
    let upgrade = Upgrade {
        client: connection.client()?,
        connection,
        options,
    };
    if upgrade.options.cancel {
        return rollout::cancel(&upgrade.client).await;
    }
    if upgrade.options.dry_run {
        return upgrade.dry_run().await;
    }
    upgrade.take_over().await?;

    let steps = upgrade.plan().await.context("nothing was restarted")?;
    for (index, step) in steps.iter().enumerate() {
        if upgrade.can_leader_continue().await {
            upgrade.continue_on_leader(&steps, index).await?;
            break;
        }
        let Some(machine) = &step.machine else {
            println!("{} has no API, so restart it yourself", step.process);
            continue;
        };
        print_step(&steps, index);
        upgrade
            .restart(machine)
            .await
            .with_context(|| stopped_at(machine))?;
    }
    println!("{UP_TO_DATE}");
    Ok(())
}

fn stopped_at(place: impl std::fmt::Display) -> String {
    format!("the upgrade stopped at {place} (fix the cause, and run the command again to resume)")
}

fn print_step(steps: &[Step], index: usize) {
    let step = &steps[index];
    println!(
        "[{}/{}] {}: {} -> {}",
        index + 1,
        steps.len(),
        step.process,
        step.old_version,
        step.new_version
    );
}

impl Upgrade {
    /// Prints the steps and checks the stored objects. The objects are checked even if planning fails, as it does for a
    /// release that this command cannot restart.
    async fn dry_run(&self) -> Result<()> {
        let planned = self.plan().await;
        if let Ok(steps) = &planned {
            (0..steps.len()).for_each(|index| print_step(steps, index));
            if steps.is_empty() {
                println!("{UP_TO_DATE}");
            }
        }
        stored_objects::print_report(&self.client).await;
        planned.map(drop).context("nothing was restarted")
    }

    /// Waits for an upgrade that the leader is running, and cancels one that has stopped.
    async fn take_over(&self) -> Result<()> {
        let plan = rollout::state(&self.client)
            .await
            .ok()
            .and_then(|state| state.plan);
        let Some(plan) = plan.filter(|plan| !plan.is_finished()) else {
            return Ok(());
        };
        ensure!(
            plan.operation == Operation::Upgrade,
            "nothing was restarted: {}",
            plan.summary()
        );
        if plan.state == State::Running {
            println!("{}", plan.summary());
            let plan = rollout::follow(&self.client, plan, |_, _, _| ()).await?;
            return check_done(&plan);
        }
        rollout::change(&self.client, &Change::Cancel)
            .await
            .map(drop)
    }

    /// Returns the machines that have to restart, in order. Fails if the installed versions are inconsistent.
    async fn plan(&self) -> Result<Vec<Step>> {
        let cluster = self.require_healthy_cluster().await?;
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
            let process = match &machine {
                Machine::Server { name, .. } => Process::Server(name.clone()),
                Machine::Node { name } => Process::Node(name.clone()),
            };
            steps.extend(step_for(process, Some(machine), status, target)?);
        }

        let target = target.context("the cluster has no server with an API")?;
        let witnesses = self.witness_steps(&cluster, &target).await?;
        let first_node = steps.partition_point(|step| step.process.is_server());
        steps.splice(first_node..first_node, witnesses);
        Ok(steps)
    }

    async fn witness_steps(&self, cluster: &Status, target: &TargetVersion) -> Result<Vec<Step>> {
        let mut statuses: Statuses = rollout::server_statuses(&self.client)
            .await
            .unwrap_or_default();
        let mut steps = Vec::new();
        for witness in cluster.servers.iter().filter(|server| server.witness) {
            let process = Process::Server(witness.name.clone());
            match statuses.remove(&process) {
                Some(Ok(status)) => steps.extend(step_for(process, None, status, target)?),
                other => println!(
                    "witness/{} runs {}; this command cannot restart it ({}), so do that yourself after its upgrade",
                    witness.name,
                    witness.program,
                    other
                        .and_then(Result::err)
                        .as_deref()
                        .unwrap_or("no response"),
                ),
            }
        }
        Ok(steps)
    }

    /// Returns true if the user may start a plan, and whichever server leads can run it.
    async fn can_leader_continue(&self) -> bool {
        let statuses = rollout::server_statuses(&self.client)
            .await
            .unwrap_or_default();
        let cluster = self.client.cluster_status().await.unwrap_or_default();
        let servers = cluster
            .servers
            .into_iter()
            .filter_map(|status| status.server);
        let mut with_api = servers
            .filter(|server| server.api_address != trireme_daemon::Member::WITNESS)
            .peekable();
        with_api.peek().is_some()
            && with_api.all(|server| {
                statuses
                    .get(&Process::Server(server.name))
                    .is_some_and(Result::is_ok)
            })
    }

    /// Has the leader take the steps from `first` on.
    async fn continue_on_leader(&self, steps: &[Step], first: usize) -> Result<()> {
        let settings = Settings {
            max_parallel_nodes: self.options.max_parallel_nodes,
            settle_seconds: self.options.settle_seconds,
            timeout_seconds: self.options.timeout_seconds,
            drain_timeout_seconds: 0,
            force: false,
        };
        let machines = steps[first..]
            .iter()
            .map(|step| maintenance::Machine::new(vec![step.process.clone()]));
        let plan = Plan::new(
            rand::random(),
            Operation::Upgrade,
            settings,
            machines.collect(),
        );
        rollout::change(&self.client, &Change::Start(plan.clone())).await?;

        let following = rollout::follow(&self.client, plan, |index, previous, _| {
            if previous == Phase::Pending {
                print_step(steps, first + index);
            }
        });
        check_done(&following.await?)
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
        ensure!(status.installed.is_none(), "it still runs the old program");

        let is_same_process = last_start_time.as_ref() == Some(&status.started);
        *last_start_time = Some(status.started);
        ensure!(is_same_process, "it keeps restarting");

        self.require_healthy_cluster().await?;
        Ok(())
    }

    /// Returns the cluster's status without the skipped nodes. Fails if a server or another node is unhealthy.
    async fn require_healthy_cluster(&self) -> Result<Status> {
        let mut status = collect_status(&self.client, None).await?;
        let skipped = &self.options.skip_nodes;
        // A misspelled name would leave its node among those to restart.
        let is_listed = |name: &&String| status.nodes.iter().any(|node| node.name == **name);
        if let Some(name) = skipped.iter().find(|name| !is_listed(name)) {
            eprintln!("warning: --skip-nodes names {name}, which is not a node");
        }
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

fn check_done(plan: &Plan) -> Result<()> {
    match &plan.state {
        State::Done => Ok(()),
        State::Stopped { reason } => bail!(stopped_at(reason)),
        _ => bail!(plan.summary()),
    }
}

fn version_after_restart(status: &ProcessStatus) -> &str {
    status.installed.as_deref().unwrap_or(&status.version)
}

/// Returns the restart that a process needs. Fails if it would not run the target version after the upgrade. The exception
/// is a node or a witness without a new package, which is only reported: they can stay behind, but not get ahead.
fn step_for(
    process: Process,
    machine: Option<Machine>,
    status: ProcessStatus,
    target: &TargetVersion,
) -> Result<Option<Step>> {
    let version = version_after_restart(&status);
    if version != target.version {
        let has_api = machine.as_ref().is_some_and(Machine::is_server);
        ensure!(
            !has_api && status.installed.is_none(),
            "{process} has {version} installed, but {} has {}; install the same package",
            target.first_server,
            target.version
        );
        println!("{process} stays at {version}: the new package is not installed there");
    }
    Ok(status.installed.map(|new_version| Step {
        process,
        machine,
        old_version: status.version,
        new_version,
    }))
}
