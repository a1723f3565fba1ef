//! `trireme`: server, node agent and the operator's commands in one binary.

/// Replaces `print!` so that a command continues if stdout is closed, for example by `| head`.
macro_rules! print {
    ($($arguments:tt)*) => {{
        use std::io::Write as _;
        let _ = write!(std::io::stdout(), $($arguments)*);
    }};
}
macro_rules! println {
    ($($arguments:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($arguments)*);
    }};
}

mod apply;
mod audit;
mod authorization;
mod backup;
mod balance;
mod certificates;
mod chaos;
mod check;
mod cleanup;
mod clock_correction;
mod completions;
mod config_file;
mod connect;
mod credentials;
mod dashboard;
mod disaster_recovery;
mod down;
mod etcd;
mod etcd_import;
mod examples;
mod explain;
mod hello;
mod host;
mod image;
mod import;
mod join;
mod leave;
mod local_cluster;
mod local_path;
mod log_filter;
mod machines;
mod maintenance;
mod member;
mod memory;
mod mesh;
mod node;
mod node_record;
mod notify;
mod output;
mod reboot;
#[cfg(test)]
mod reference;
mod rest;
mod rollout;
mod s3;
mod secrets;
mod server;
mod shim;
mod simulator;
mod status;
mod store;
mod support_bundle;
mod token;
mod up;
mod upgrade;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

/// A highly available, Kubernetes-compatible cluster in a single binary.
#[derive(Parser, Debug)]
#[command(name = "trireme", version = version::display(), about, propagate_version = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a server: API server, replicated store, scheduler and controllers
    Server(Box<server::Options>),
    /// Run a node agent: containers, pod networking and volumes
    Node(node::Options),
    /// Remove a node's containers, network and state from this machine; volume data is kept
    Leave(leave::Options),
    /// Run a multi-node cluster on this machine
    Up(up::Options),
    /// Stop a cluster that `trireme up` started and delete all its data
    Down(down::Options),
    /// Show the status of servers, nodes and workloads
    Status(status::Options),
    /// Check that this machine, or a running cluster, meets the requirements
    Check(check::Options),
    /// Restart the servers and nodes on which a new package is installed
    Upgrade(upgrade::Options),
    /// Drain and reboot machines without an outage, now or in a maintenance window
    Reboot(reboot::Options),
    /// Collect versions, configuration, status, logs and metrics into an archive
    SupportBundle(support_bundle::Options),
    /// Serve a web dashboard of the cluster and its traffic
    Dashboard(dashboard::Options),
    /// Print, create, list and revoke join tokens
    Token(token::Options),
    /// List or remove servers (Raft members)
    Member(member::Options),
    /// List a machine's certificates and their expiry dates, or rotate the cluster's keys
    Certificates(certificates::Options),
    /// Issue kubeconfigs for people, and list and revoke credentials
    Credentials(credentials::Options),
    /// Manage encryption at rest for Secrets
    Secrets(secrets::Options),
    /// Save, verify and restore backups of the cluster state
    Backup(backup::Options),
    /// Copy the objects of a kubeadm or k3s cluster into this cluster
    Import(import::Options),
    /// Move the data of an etcd cluster into the etcd API
    Etcd(etcd_import::Options),
    /// Apply manifests atomically: all objects or none
    Apply(apply::Options),
    /// Recover the cluster from one server after a permanent loss of quorum
    Recover(disaster_recovery::Options),
    /// List, inspect, export and set aside the stores in a server's data directory
    Store(store::Options),
    /// Inspect the service mesh's proxies and traffic, and bootstrap other xDS clients
    Mesh(mesh::Options),
    /// Build, pull, push and manage images for this machine's nodes
    Image(image::Options),
    /// Explain a pod's scheduling or a request's route through the mesh
    Explain(explain::Options),
    /// Simulate what failures would do to your manifests, without a cluster
    Simulate(trireme_simulation_flags::Simulate),
    /// Allow, run and stop chaos experiments on a live cluster
    Chaos(chaos::Options),
    /// Run a local load balancer for the API servers
    Balance(balance::Options),
    /// Print a shell completion script
    Completions(completions::Completions),
    /// Generate the manual pages
    Manual(completions::Manual),
}

/// Returns the command-line parser.
fn command() -> clap::Command {
    local_path::reject_urls(examples::attach(maintenance::add_check_flag(
        config_file::add_flag(Arguments::command()),
    )))
}

/// Parses the command line together with the configuration file.
fn parse() -> Result<Arguments> {
    let program = command();
    let mut matches = command()
        .try_get_matches()
        .unwrap_or_else(|error| exit_with_usage_error(error));
    let added = config_file::additional_arguments(&program, &matches)?;
    if !added.is_empty() {
        matches = parse_with_added_arguments(added)?;
    }

    if let Some((name @ ("server" | "node"), flags)) = matches.subcommand()
        && let Some(daemon) = program.find_subcommand(name)
    {
        if flags.get_flag(maintenance::CHECK_FLAG) {
            shim::check(&std::env::current_exe()?)?;
            std::process::exit(0);
        }
        maintenance::initialize(daemon, flags);
    }
    Ok(Arguments::from_arg_matches(&matches)
        .unwrap_or_else(|error| error.format(&mut command()).exit()))
}

/// Prints a command-line error, or the requested help, and exits.
fn exit_with_usage_error(error: clap::Error) -> ! {
    let subcommand = std::env::args_os().nth(1).unwrap_or_default();
    match subcommand.to_str() {
        Some("server" | "node" | "up") => config_file::explain_unknown_flag(error).exit(),
        _ => error.exit(),
    }
}

/// Parses the command line again, with the arguments from the configuration file inserted before any `--`.
fn parse_with_added_arguments(added: Vec<OsString>) -> Result<ArgMatches> {
    let mut line: Vec<_> = std::env::args_os().collect();
    let separator = line.iter().position(|word| word == "--");
    let end_of_flags = separator.unwrap_or(line.len());
    line.splice(end_of_flags..end_of_flags, added);

    command().try_get_matches_from(line).map_err(|error| {
        // The later paragraphs of clap's message show the command's usage, which does not apply to the file.
        let message = error.to_string();
        let first_paragraph = message.split("\n\n").next().unwrap_or_default();
        anyhow::anyhow!("configuration file {first_paragraph}")
    })
}

fn main() -> ExitCode {
    // `trireme shim` is the fallback for when the `trireme-shim` binary is missing. The shim forks, so it must run
    // single-threaded, before the async runtime starts.
    let mut args = std::env::args().skip(1);
    if args.next().as_deref() == Some("shim") {
        let rest: Vec<String> = args.collect();
        let code = trireme_container::shim_main(&rest);
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    // Start `trireme proxy` before this process creates a Tokio runtime. The mesh proxy creates its own runtimes, one
    // per worker thread.
    let mut args = std::env::args().skip(1);
    if args.next().as_deref() == Some("proxy") {
        return trireme_proxy::main(args);
    }
    // A node runs `trireme stress` for a StressChaos, and `trireme standby` next to its agent.
    let result = match std::env::args().nth(1).as_deref() {
        Some("standby") => run_standby(),
        Some("stress") => trireme_agent::stress_main().map_err(Into::into),
        _ => parse().and_then(|arguments| run(arguments.command)),
    };
    if let Err(error) = &result {
        eprintln!("trireme: {}", output::describe(error));
    }

    let code = u8::from(result.is_err());
    if std::env::args().nth(1).as_deref() == Some("server") {
        exit_without_destructors(code);
    }
    ExitCode::from(code)
}

fn run_standby() -> Result<()> {
    output::start_logging(true);
    Ok(trireme_agent::standby_main()?)
}

/// Ends a server's process at once. RocksDB's static destructors would abort it if the store is still in use.
fn exit_without_destructors(code: u8) -> ! {
    // SAFETY: `_exit` has no preconditions. A server's log is not buffered.
    unsafe { libc::_exit(code.into()) }
}

/// Number of glibc malloc arenas. The default of eight per core wastes memory: each arena retains its peak size, and
/// few threads in this process allocate concurrently.
const ALLOCATOR_ARENAS: i32 = 2;
/// `M_MMAP_THRESHOLD`: allocations above this size use `mmap`, so they are returned to the kernel when they are freed.
/// By default, glibc raises the threshold dynamically up to 32 MiB. Large blocks then come from the heap and, once
/// freed, remain as holes between long-lived allocations.
const MMAP_THRESHOLD_BYTES: i32 = 128 << 10;
/// `M_TRIM_THRESHOLD`: free memory kept at the top of the heap, so that the heap does not constantly shrink and grow.
const TRIM_THRESHOLD_BYTES: i32 = 1 << 20;
/// The mmap and trim thresholds for a server, where only RocksDB uses glibc malloc. These higher values keep freed
/// blocks in the heap, so a new RocksDB write buffer reuses the previous buffer's blocks, whose pages are already
/// mapped.
const SERVER_MMAP_THRESHOLD_BYTES: i32 = 2 << 20;
const SERVER_TRIM_THRESHOLD_BYTES: i32 = 16 << 20;
/// Maximum number of Tokio worker threads of every command but the server. A node leaves its cores to the pods.
const MAX_WORKERS: usize = 4;
/// Some programs in containers iterate over all possible file descriptors, so a higher limit would stall them.
const MAX_OPEN_FILES: u64 = 1 << 20;

/// Returns the number of Tokio worker threads. A server leaves one core to Raft and the store.
fn workers(command: &Command) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    match command {
        Command::Server(_) => (cores - 1).max(1),
        _ => (cores / 2).clamp(1, MAX_WORKERS),
    }
}

fn run(command: Command) -> Result<()> {
    output::start_logging(matches!(
        command,
        Command::Server(_) | Command::Node(_) | Command::Balance(_)
    ));
    if let Err(error) = raise_open_file_limit() {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }

    if matches!(command, Command::Up(_)) {
        // The servers and nodes that `trireme up` starts inherit its environment, so validate their path variables
        // before starting them.
        let program = Arguments::command();
        program
            .get_subcommands()
            .try_for_each(local_path::check_environment)?;
    }

    let (mmap_threshold, trim_threshold) = match command {
        Command::Server(_) => (SERVER_MMAP_THRESHOLD_BYTES, SERVER_TRIM_THRESHOLD_BYTES),
        _ => (MMAP_THRESHOLD_BYTES, TRIM_THRESHOLD_BYTES),
    };

    // SAFETY: called before any other thread exists.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, ALLOCATOR_ARENAS);
        libc::mallopt(libc::M_MMAP_THRESHOLD, mmap_threshold);
        libc::mallopt(libc::M_TRIM_THRESHOLD, trim_threshold);
    }

    let runtime = build_runtime(&command)?;
    let result = runtime.block_on(run_with_background_tasks(command));
    runtime.shutdown_background();

    maintenance::restart_if_requested()?;
    result
}

/// Raises the soft limit of open files, which is usually only 1,024. Shims and containers inherit the raised limit.
fn raise_open_file_limit() -> nix::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let raised = soft.max(hard.min(MAX_OPEN_FILES));
    setrlimit(Resource::RLIMIT_NOFILE, raised, hard)
}

fn build_runtime(command: &Command) -> std::io::Result<tokio::runtime::Runtime> {
    let workers = workers(command);
    // With a single worker, use Tokio's current-thread runtime. It needs no shared queue and runs tasks in the order in
    // which they were woken. A task that writes to a connection therefore runs after all tasks that were woken before
    // it, and can send their output in one batch.
    let mut builder = match workers {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    if matches!(command, Command::Server(_)) {
        builder.thread_stack_size(trireme_daemon::STACK_BYTES);
    }
    builder.worker_threads(workers).enable_all().build()
}

/// Runs a command together with its signal handler and, for a server or a node, its memory management and its
/// clock check.
async fn run_with_background_tasks(command: Command) -> Result<()> {
    let shutdown = CancellationToken::new();
    // Only the commands listed here shut down gracefully on a signal. All other commands keep the default signal
    // handling.
    let handles_signals = matches!(
        command,
        Command::Server(_)
            | Command::Node(_)
            | Command::Up(_)
            | Command::Balance(_)
            | Command::Image(_)
            | Command::Check(_)
    );
    let signals = handles_signals
        .then(|| output::cancel_on_signal(shutdown.clone()))
        .transpose()?;
    let is_daemon = matches!(command, Command::Server(_) | Command::Node(_));
    let memory_release = is_daemon.then(|| tokio::spawn(memory::manage()));
    let clock_check =
        is_daemon.then(|| tokio::spawn(clock_correction::restart_when_timers_are_ahead()));

    let result = dispatch(command, shutdown).await;
    for task in [signals, memory_release, clock_check].into_iter().flatten() {
        task.abort();
    }
    result
}

async fn dispatch(command: Command, shutdown: CancellationToken) -> Result<()> {
    match command {
        Command::Server(options) => server::run(*options, shutdown).await,
        Command::Node(options) => node::run(options, shutdown).await,
        Command::Check(options) => check::run(options, shutdown).await,
        Command::Upgrade(options) => upgrade::run(options).await,
        Command::Reboot(options) => reboot::run(options).await,
        Command::SupportBundle(options) => support_bundle::run(options).await,
        Command::Leave(options) => leave::run(options).await,
        Command::Up(options) => up::run(options, shutdown).await,
        Command::Down(options) => down::run(options),
        Command::Status(options) => status::run(options).await,
        Command::Dashboard(options) => dashboard::run(options).await,
        Command::Token(options) => token::run(options).await,
        Command::Member(options) => member::run(options).await,
        Command::Certificates(options) => certificates::run(options).await,
        Command::Credentials(options) => credentials::run(options).await,
        Command::Secrets(options) => secrets::run(options).await,
        Command::Backup(options) => backup::run(options).await,
        Command::Apply(options) => apply::run(options).await,
        Command::Import(options) => import::run(options).await,
        Command::Etcd(options) => etcd_import::run(options).await,
        Command::Recover(options) => disaster_recovery::run(&options).await,
        Command::Store(options) => store::run(options),
        Command::Mesh(options) => mesh::run(options).await,
        Command::Image(options) => image::run(options, shutdown).await,
        Command::Explain(options) => explain::run(options).await,
        Command::Simulate(_) => simulator::exec(),
        Command::Chaos(options) => chaos::run(options).await,
        Command::Balance(options) => balance::run(options, shutdown).await,
        Command::Completions(options) => {
            completions::print_completions(&options, config_file::add_flag(Arguments::command()));
            Ok(())
        }
        Command::Manual(options) => completions::write_manual_pages(&options, self::command()),
    }
}
