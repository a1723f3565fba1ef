//! `trireme reboot`: drains and reboots machines without an outage. The leader runs the plan, so it outlasts this command.

mod preflight;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use trireme_client::Client;
use trireme_daemon::decision::maintenance::window::Window;
use trireme_daemon::decision::maintenance::{Operation, Phase, Plan, Settings, State};
use trireme_daemon::maintenance::{Change, Schedule};

use crate::connect::{ClusterFlags, Connection};
use crate::output::table;
use crate::rollout;
use preflight::Selection;

/// The flags that do not start a plan.
const OTHER_ACTIONS: [&str; 5] = ["status", "resume", "cancel", "window", "no_window"];

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("action").required(true).args(["machines", "all", "required"]).args(OTHER_ACTIONS)))]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Names of the servers and nodes whose machines to reboot
    #[arg(value_name = "NAME")]
    machines: Vec<String>,
    /// Reboot all machines
    #[arg(long)]
    all: bool,
    /// Reboot the machines that have /run/reboot-required
    #[arg(long)]
    required: bool,
    /// Print the order of the machines, the drains that would never finish and the Services that would be down
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    dry_run: bool,
    /// Show the progress of the current or last reboot, and the maintenance window
    #[arg(long)]
    status: bool,
    /// Continue a reboot that has stopped, or follow one that is running
    #[arg(long)]
    resume: bool,
    /// Reboot no further machine, and uncordon the nodes
    #[arg(long)]
    cancel: bool,
    /// From now on, reboot the machines that have /run/reboot-required in these hours of UTC, as in "Sat,Sun 02:00-05:00"
    #[arg(long, value_name = "WINDOW")]
    window: Option<Window>,
    /// Remove the maintenance window
    #[arg(long)]
    no_window: bool,
    #[command(flatten)]
    settings: SettingsFlags,
}

#[derive(Args, Debug)]
struct SettingsFlags {
    /// Number of nodes that can be down at once [default: a tenth of the selected nodes, and at least 1]
    #[arg(long, value_name = "N", conflicts_with = "resume", value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel_nodes: Option<u32>,
    /// How long a machine must stay healthy before it is uncordoned
    #[arg(
        long,
        value_name = "SECONDS",
        conflicts_with = "resume",
        default_value_t = 30
    )]
    settle_seconds: u32,
    /// How long a machine may take to return
    #[arg(long, value_name = "SECONDS", conflicts_with = "resume", default_value_t = 900, value_parser = clap::value_parser!(u32).range(1..))]
    timeout_seconds: u32,
    /// How long a machine's drain may take, and then its hook
    #[arg(long, value_name = "SECONDS", conflicts_with = "resume", default_value_t = 1800, value_parser = clap::value_parser!(u32).range(1..))]
    drain_timeout_seconds: u32,
    /// Also evict pods without a controller and, after two minutes, the last ready pod of a Service
    #[arg(long, conflicts_with = "resume")]
    force: bool,
}

impl SettingsFlags {
    fn settings(&self) -> Settings {
        Settings {
            max_parallel_nodes: self.max_parallel_nodes,
            settle_seconds: self.settle_seconds,
            timeout_seconds: self.timeout_seconds,
            drain_timeout_seconds: self.drain_timeout_seconds,
            force: self.force,
        }
    }
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    let client = connection.client()?;
    let settings = options.settings.settings();
    if options.window.is_some() || options.no_window {
        let schedule = options.window.map(|window| Schedule { window, settings });
        let state = rollout::change(&client, &Change::SetSchedule(schedule)).await?;
        print_schedule(state.schedule.as_ref());
        Ok(())
    } else if options.status {
        print_status(&client).await
    } else if options.cancel {
        rollout::cancel(&client).await
    } else if options.resume {
        follow(&client, &Change::Resume).await
    } else {
        start(&connection, &client, &options).await
    }
}

async fn start(connection: &Connection, client: &Client, options: &Options) -> Result<()> {
    if let Some(plan) = rollout::state(client)
        .await?
        .plan
        .filter(|plan| !plan.is_finished())
    {
        bail!(plan.summary_with_advice());
    }

    let selection = match options.machines.is_empty() {
        false => Selection::Named(&options.machines),
        true if options.required => Selection::Required,
        true => Selection::All,
    };
    let settings = options.settings.settings();
    let report = preflight::check(connection, client, selection, settings.force).await?;
    let count = report.machines.len();
    for (index, machine) in report
        .machines
        .iter()
        .enumerate()
        .filter(|_| options.dry_run)
    {
        println!("[{}/{count}] {machine}", index + 1);
    }
    report
        .warnings
        .iter()
        .for_each(|warning| println!("warning: {warning}"));
    report
        .obstacles
        .iter()
        .for_each(|obstacle| println!("error: {obstacle}"));
    ensure!(
        report.obstacles.is_empty(),
        "nothing was changed: fix the errors, or name only the other machines"
    );
    if report.machines.is_empty() {
        println!("No machine requires a reboot.");
        return Ok(());
    }
    if options.dry_run {
        return Ok(());
    }

    println!(
        "The cluster continues if this command ends. `trireme reboot --status` shows the progress."
    );
    let plan = Plan::new(rand::random(), Operation::Reboot, settings, report.machines);
    follow(client, &Change::Start(plan)).await
}

async fn follow(client: &Client, change: &Change) -> Result<()> {
    let plan = rollout::change(client, change)
        .await?
        .plan
        .context("the cluster has no plan")?;
    let count = plan.machines.len();
    let plan = rollout::follow(client, plan, |index, _, machine| {
        println!(
            "[{}/{count}] {machine}: {}",
            index + 1,
            machine.phase.name()
        );
    });
    let plan = plan.await?;
    match plan.state {
        State::Done => println!("{}", plan.summary()),
        State::Stopped { .. } => bail!(plan.summary_with_advice()),
        _ => bail!(plan.summary()),
    }
    Ok(())
}

async fn print_status(client: &Client) -> Result<()> {
    let state = rollout::state(client).await?;
    if let Some(plan) = &state.plan {
        let row = |machine: &trireme_daemon::decision::maintenance::Machine| {
            let is_waiting = machine.phase != Phase::Pending || plan.state == State::Running;
            let waiting_for = if is_waiting {
                machine.waiting_for.clone()
            } else {
                String::new()
            };
            vec![
                machine.to_string(),
                machine.phase.name().to_owned(),
                waiting_for,
            ]
        };
        let rows: Vec<Vec<String>> = plan.machines.iter().map(row).collect();
        println!(
            "{}\n{}",
            table(&["MACHINE", "PHASE", "WAITING"], &rows),
            plan.summary()
        );
    }
    print_schedule(state.schedule.as_ref());
    Ok(())
}

fn print_schedule(schedule: Option<&Schedule>) {
    match schedule {
        Some(schedule) if schedule.settings.force => {
            println!("Maintenance window: {} UTC, with --force", schedule.window)
        }
        Some(schedule) => println!("Maintenance window: {} UTC", schedule.window),
        None => println!("No maintenance window"),
    }
}
