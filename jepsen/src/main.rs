//! The `jepsen` command: injects faults into a real cluster and checks client histories for consistency.

#![forbid(unsafe_code)]

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use jepsen::cluster::{self, Machines};
use jepsen::fault::{self, Fault};
use jepsen::round::{self, Interrupted, Round, WorkloadResult};
use jepsen::workload::{self, Verdict, Workload};
use jepsen::{history, page};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::runtime::Runtime;
use trireme_client::kubeconfig::Kubeconfig;

/// Inject faults (crashes, partitions, disk faults, corruption) into a cluster while clients run, and check the recorded
/// histories for consistency.
///
/// Exits with 1 if a history is invalid, and with 2 if a check was inconclusive.
#[derive(Parser)]
#[command(version)]
struct Options {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Run all workloads under each fault in turn
    All(All),
    /// List the workloads and faults
    List,
    /// Check a recorded history again
    Judge {
        workload: String,
        /// Path of a WORKLOAD.json file from an earlier run
        history: PathBuf,
    },
}

#[derive(Args)]
struct All {
    /// Keep running for this many minutes [default: run each fault once]
    #[arg(long)]
    minutes: Option<u64>,
    /// Random seed for fault targets and client operations
    #[arg(long)]
    seed: Option<u64>,
    /// Comma-separated faults to run (see `jepsen list`). Join faults with `+` to inject them together [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<String>,
    /// Comma-separated workloads to run (see `jepsen list`) [default: all]
    #[arg(long, value_delimiter = ',')]
    workloads: Vec<String>,
    /// Number of servers in the test cluster
    #[arg(long, default_value_t = 3)]
    servers: usize,
    /// Number of nodes in the test cluster
    #[arg(long, default_value_t = 2)]
    nodes: usize,
    /// Directory for histories and HTML reports
    #[arg(long, default_value = "jepsen-results")]
    output: PathBuf,
    /// Run the workloads against the cluster in this kubeconfig instead of starting one. No faults are injected
    #[arg(long, conflicts_with_all = ["faults", "servers", "nodes"])]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: current-context]
    #[arg(long, requires = "kubeconfig")]
    context: Option<String>,
    /// API server addresses, as HOST:PORT[,HOST:PORT...] [default: the server in the kubeconfig]
    #[arg(long, value_delimiter = ',', requires = "kubeconfig")]
    server: Vec<String>,
}

fn main() -> ExitCode {
    let result = match Options::parse().command {
        Action::All(options) => all(&options),
        Action::List => {
            list();
            Ok(ExitCode::SUCCESS)
        }
        Action::Judge { workload, history } => check_history(&workload, &history),
    };
    result.unwrap_or_else(|error| {
        eprintln!("jepsen: {error:#}");
        ExitCode::FAILURE
    })
}

fn list() {
    println!("workloads:");
    for workload in workload::all() {
        println!("  {:<21} {}", workload.name(), workload.about());
    }
    println!("faults:");
    for fault in fault::ALL {
        println!("  {:<21} {}", fault.name, fault.about);
    }
}

fn exit_code(verdicts: &[Verdict]) -> ExitCode {
    if verdicts
        .iter()
        .any(|one| matches!(one, Verdict::Invalid(_)))
    {
        ExitCode::from(1)
    } else if verdicts
        .iter()
        .any(|one| matches!(one, Verdict::Unknown(_)))
    {
        ExitCode::from(2)
    } else {
        ExitCode::SUCCESS
    }
}

fn check_history(name: &str, path: &Path) -> Result<ExitCode> {
    let workload = workloads(&[name.to_owned()])?.remove(0);
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let events = history::from_json_lines(&text).with_context(|| path.display().to_string())?;
    let verdict = workload.judge(&events);
    println!("{name}: {verdict}");
    Ok(exit_code(&[verdict]))
}

/// Returns the named workloads, or all workloads if `names` is empty.
fn workloads(names: &[String]) -> Result<Vec<Arc<dyn Workload>>> {
    let mut all = workload::all();
    for name in names {
        ensure!(
            all.iter().any(|workload| workload.name() == name),
            "unknown workload {name}; available workloads: {}",
            all.iter()
                .map(|one| one.name())
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
    all.retain(|workload| names.is_empty() || names.iter().any(|name| name == workload.name()));
    Ok(all)
}

/// The faults of one round.
type Combination = Vec<&'static Fault>;

/// Returns the faults of each round: the named single faults in their usual order, and then the combinations, which are
/// written as `revert+isolate`. If `names` is empty, returns all single faults.
fn faults(names: &[String]) -> Result<Vec<Combination>> {
    let is_selected = |fault: &&Fault| names.is_empty() || names.iter().any(|n| n == fault.name);
    let selected = fault::ALL.iter().filter(is_selected);
    let mut rounds: Vec<Combination> = selected.map(|fault| vec![fault]).collect();
    for name in names {
        let combined = name
            .split('+')
            .map(find_fault)
            .collect::<Result<Combination>>()?;
        fault::combination::validate(&combined)?;
        if combined.len() > 1 {
            rounds.push(combined);
        }
    }
    Ok(rounds)
}

fn find_fault(name: &str) -> Result<&'static Fault> {
    let found = fault::ALL.iter().find(|fault| fault.name == name);
    found.with_context(|| {
        format!("unknown fault {name}; run `jepsen list` to see the available faults")
    })
}

/// Ensures that an optimized `trireme` binary is available. If no such binary is next to this executable, builds one
/// with the release profile and re-executes this process with `TRIREME_BINARY` set.
fn ensure_trireme_binary() -> Result<()> {
    // The binary that `make up` leaves in Cargo's `debug` directory is too slow for the timeouts of the workloads.
    let is_optimized = |binary: PathBuf| !binary.ends_with("debug/trireme");
    let is_chosen = std::env::var_os("TRIREME_BINARY").is_some();
    if is_chosen || e2e::cluster::trireme().is_ok_and(is_optimized) {
        return Ok(());
    }
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let script = checkout.join("scripts/build.sh");
    println!(
        "jepsen: no optimized trireme binary found next to this executable; building it with {}",
        script.display()
    );
    let built = Command::new(&script)
        .status()
        .with_context(|| script.display().to_string())?;
    ensure!(built.success(), "{} failed: {built}", script.display());
    let home = std::env::var_os("HOME").context("HOME is not set")?;
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(
        || Path::new(&home).join(".cache/trireme/target"),
        PathBuf::from,
    );
    let error = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env("TRIREME_BINARY", target.join("release/trireme"))
        .exec();
    Err(error).context("failed to re-execute jepsen")
}

/// Collects, prints and saves the results of each test round. A round runs all workloads under one fault.
struct Report<'a> {
    output: &'a Path,
    rounds: Vec<(String, String)>,
    verdicts: Vec<Verdict>,
}

impl Report<'_> {
    /// Prints the consistency verdicts of a test round and saves its HTML report. If a check found a violation, also
    /// saves the logs of the servers and nodes.
    fn add(&mut self, round: Round, logs: Option<&Path>) -> Result<()> {
        for results in &round.tried {
            println!(
                "{:<21} {:<11} {}",
                round.fault, results.workload, results.verdict
            );
        }
        let folder = page::write_round(self.output, self.rounds.len() + 1, &round)?;
        let is_invalid = |results: &WorkloadResult| matches!(results.verdict, Verdict::Invalid(_));
        if let Some(logs) = logs.filter(|_| round.tried.iter().any(is_invalid)) {
            page::write_logs(&self.output.join(&folder), logs)?;
        }
        self.rounds
            .push((folder.clone(), page::rows(&folder, &round)));
        page::write_index(self.output, &self.rounds)?;
        self.verdicts
            .extend(round.tried.into_iter().map(|results| results.verdict));
        Ok(())
    }
}

fn all(options: &All) -> Result<ExitCode> {
    workloads(&options.workloads)?;
    let faults = faults(&options.faults)?;
    if options.kubeconfig.is_none() {
        if !nix::unistd::geteuid().is_root() {
            bail!(
                "starting a local cluster requires root; use --kubeconfig to test an existing cluster"
            );
        }
        ensure_trireme_binary()?;
    }

    let seed = options
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    println!(
        "seed {seed}; writing histories and reports to {}",
        options.output.display()
    );
    std::fs::create_dir_all(&options.output)
        .with_context(|| format!("failed to create {}", options.output.display()))?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let interrupted = Interrupted::default();
    runtime.spawn({
        let interrupted = interrupted.clone();
        async move {
            while tokio::signal::ctrl_c().await.is_ok() {
                eprintln!("jepsen: interrupted; cleaning up");
                interrupted.set();
            }
        }
    });

    let mut report = Report {
        output: &options.output,
        rounds: Vec::new(),
        verdicts: Vec::new(),
    };
    let end = options
        .minutes
        .map(|minutes| Instant::now() + Duration::from_secs(60 * minutes));
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    match &options.kubeconfig {
        Some(kubeconfig) => run_on_existing_cluster(
            &runtime,
            options,
            kubeconfig,
            end,
            &mut random,
            &interrupted,
            &mut report,
        )?,
        None => run_on_local_cluster(
            &runtime,
            options,
            faults,
            end,
            &mut random,
            &interrupted,
            &mut report,
        )?,
    }

    let count = |is: fn(&Verdict) -> bool| report.verdicts.iter().filter(|one| is(one)).count();
    println!(
        "{} rounds: {} valid, {} unknown, {} invalid; {}",
        report.rounds.len(),
        count(|one| matches!(one, Verdict::Valid(_))),
        count(|one| matches!(one, Verdict::Unknown(_))),
        count(|one| matches!(one, Verdict::Invalid(_))),
        options.output.join("index.html").display()
    );
    Ok(exit_code(&report.verdicts))
}

fn run_on_local_cluster(
    runtime: &Runtime,
    options: &All,
    mut faults: Vec<Combination>,
    end: Option<Instant>,
    random: &mut ChaCha8Rng,
    interrupted: &Interrupted,
    report: &mut Report,
) -> Result<()> {
    let to_be_upgraded = faults.iter().any(|combined| combined[0].name == "upgrade");
    let machines = Machines::start(options.servers, options.nodes, to_be_upgraded)?;
    fault::assign_zones(&machines)?;
    let should_continue = || !interrupted.is_set() && end.is_none_or(|end| Instant::now() < end);
    'all: loop {
        for combined in &faults {
            if !should_continue() {
                break 'all;
            }
            let workloads = workloads(&options.workloads)?;
            let seed = random.random();
            let round =
                round::with_faults(runtime, &machines, combined, workloads, seed, interrupted);
            if let Some(round) = round.with_context(|| machines.cluster.logs())? {
                let is_intact = round.is_cluster_intact();
                let name = round.fault;
                let what = round.what.clone();
                report.add(round, Some(&machines.cluster.data().join("logs")))?;
                if !is_intact {
                    eprintln!(
                        "jepsen: stopping, because the cluster is not intact after {name} on {what}"
                    );
                    break 'all;
                }
            }
        }

        // Drop the `upgrade` fault after the first pass through the faults, because the cluster already runs the
        // current release.
        faults.retain(|combined| combined[0].name != "upgrade");
        if end.is_none() || faults.is_empty() {
            break;
        }
        faults.shuffle(random);
    }
    machines.end()
}

fn run_on_existing_cluster(
    runtime: &Runtime,
    options: &All,
    kubeconfig: &Path,
    end: Option<Instant>,
    random: &mut ChaCha8Rng,
    interrupted: &Interrupted,
    report: &mut Report,
) -> Result<()> {
    let access = Kubeconfig::load(kubeconfig)?.select(options.context.as_deref())?;
    // Fetch credentials up front, so that an exec plugin fails or prompts before the workloads start.
    runtime.block_on(access.credentials().headers())?;
    let servers = cluster::targets_of(&access, &options.server)?;
    loop {
        let mut workloads = workloads(&options.workloads)?;
        workloads.retain(|workload| !workload.is_local());
        let seed = random.random();
        let (what, results) = round::run(runtime, &servers, workloads, seed, false, |_| {
            interrupted.sleep(round::NO_FAULT_DURATION);
            Ok(format!("{} servers", servers.len()))
        })?;
        let round = Round {
            fault: "yours",
            what,
            tried: results,
        };
        report.add(round, None)?;
        if interrupted.is_set() || end.is_none_or(|end| Instant::now() >= end) {
            return Ok(());
        }
    }
}
