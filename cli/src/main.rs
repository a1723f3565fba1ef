//! `trireme`: server, node agent and the operator's commands in one binary.

/// Standard output may be closed, as by `| head`: what was begun goes on.
macro_rules! print {
    ($($words:tt)*) => {{
        use std::io::Write as _;
        let _ = write!(std::io::stdout(), $($words)*);
    }};
}
macro_rules! println {
    ($($words:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stdout(), $($words)*);
    }};
}

mod audit;
mod backup;
mod balance;
mod certificates;
mod completions;
mod connect;
mod dashboard;
mod disaster_recovery;
mod down;
mod examples;
mod explain;
mod hello;
mod image;
mod leave;
mod local_path;
mod member;
mod memory;
mod mesh;
mod node;
mod notify;
mod output;
#[cfg(test)]
mod reference;
mod secrets;
mod server;
mod shim;
mod status;
mod token;
mod up;
mod version;

use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tokio_util::sync::CancellationToken;

/// A highly available Kubernetes-compatible cluster in one program.
#[derive(Parser, Debug)]
#[command(name = "trireme", version = version::display(), about, propagate_version = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a server: API, replicated state, scheduler and controllers
    Server(server::Options),
    /// Run a node agent: containers, network, volumes
    Node(node::Options),
    /// Remove a node's containers, network and state from this machine; volume data is kept
    Leave(leave::Options),
    /// Run a cluster of several machines on this one
    Up(up::Options),
    /// End a cluster of `trireme up` and remove every trace of it
    Down(down::Options),
    /// Show servers, nodes and workloads
    Status(status::Options),
    /// Show the cluster and its traffic in a browser
    Dashboard(dashboard::Options),
    /// Print, make, list and revoke the tokens that machines join with
    Token(token::Options),
    /// List or remove servers
    Member(member::Options),
    /// List a machine's certificates, and when they end; give the cluster another authority
    Certificates(certificates::Options),
    /// Show how Secrets are encrypted on the servers' disks, and give them another key
    Secrets(secrets::Options),
    /// Write, check and restore backups of everything that a cluster has stored
    Backup(backup::Options),
    /// Go on with one server after a majority was lost for good
    Recover(disaster_recovery::Options),
    /// Show the service mesh's members and traffic, and how others join it
    Mesh(mesh::Options),
    /// Build, fetch, push and list images, and put them where this machine's nodes find them
    Image(image::Options),
    /// Say why something is as it is
    Explain(explain::Options),
    /// One local address for all servers
    Balance(balance::Options),
    /// Print what a shell completes this program's words by
    Completions(completions::Completions),
    /// Write the manual pages
    Manual(completions::Manual),
}

/// Returns the command-line parser.
fn command() -> clap::Command {
    local_path::reject_urls(examples::attach(Arguments::command()))
}

fn main() -> ExitCode {
    // A container's shim, where `trireme-shim` is missing: single-threaded, without the runtime below (it forks).
    let mut args = std::env::args().skip(1);
    if args.next().as_deref() == Some("shim") {
        let rest: Vec<String> = args.collect();
        let code = trireme_container::shim_main(&rest);
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    // The proxy has runtimes of its own, one a worker.
    let mut args = std::env::args().skip(1);
    if args.next().as_deref() == Some("proxy") {
        return trireme_proxy::main(args);
    }
    let arguments = Arguments::from_arg_matches(&command().get_matches())
        .unwrap_or_else(|error| error.format(&mut command()).exit());
    output::start_logging(matches!(
        arguments.command,
        Command::Server(_) | Command::Node(_) | Command::Balance(_)
    ));
    match run(arguments.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("trireme: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Arenas of the C library's allocator. It makes eight a core otherwise, and each keeps what it once
/// had; few threads of ours allocate at the same time.
const ALLOCATOR_ARENAS: i32 = 2;
/// Larger pieces of memory go back to the system when they are freed. The C library would raise this
/// to 32 MiB by itself, and keep holes of that size between what lives long.
const MMAP_THRESHOLD_BYTES: i32 = 128 << 10;
/// Free memory at the end of the heap that is kept, so that it does not shrink and grow all the time.
const TRIM_THRESHOLD_BYTES: i32 = 1 << 20;
/// The same two for a server, where that allocator is RocksDB's alone: a write buffer takes the pieces of the one before it, whose
/// pages are there already.
const SERVER_MMAP_THRESHOLD_BYTES: i32 = 2 << 20;
const SERVER_TRIM_THRESHOLD_BYTES: i32 = 16 << 20;
/// More workers than this wake each other more than they work.
const MAX_WORKERS: usize = 4;

/// Half of the cores, so that a server and its store's own threads share the machine; a worker that
/// has to wake another for every message costs more than it brings.
fn workers() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (cores / 2).clamp(1, MAX_WORKERS)
}

fn run(command: Command) -> Result<()> {
    if matches!(command, Command::Up(_)) {
        // The servers and nodes that it starts inherit the environment.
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
    // A single worker needs no queue to share, and runs tasks in the order in which they were woken: what
    // many have to say goes out together.
    let mut builder = match workers() {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(workers()).enable_all().build()?;
    let result = runtime.block_on(async {
        let shutdown = CancellationToken::new();
        // The others end by a signal as any program does.
        let handles_signals = matches!(
            command,
            Command::Server(_)
                | Command::Node(_)
                | Command::Up(_)
                | Command::Balance(_)
                | Command::Image(_)
        );
        let signals = handles_signals
            .then(|| output::cancel_on_signal(shutdown.clone()))
            .transpose()?;
        let is_daemon = matches!(command, Command::Server(_) | Command::Node(_));
        let memory_release = is_daemon.then(|| tokio::spawn(memory::release_periodically()));
        let result = match command {
            Command::Server(options) => server::run(options, shutdown).await,
            Command::Node(options) => node::run(options, shutdown).await,
            Command::Leave(options) => leave::run(options),
            Command::Up(options) => up::run(options, shutdown).await,
            Command::Down(options) => down::run(options),
            Command::Status(options) => status::run(options).await,
            Command::Dashboard(options) => dashboard::run(options).await,
            Command::Token(options) => token::run(options).await,
            Command::Member(options) => member::run(options).await,
            Command::Certificates(options) => certificates::run(options).await,
            Command::Secrets(options) => secrets::run(options).await,
            Command::Backup(options) => backup::run(options).await,
            Command::Recover(options) => disaster_recovery::run(&options),
            Command::Mesh(options) => mesh::run(options).await,
            Command::Image(options) => image::run(options, shutdown).await,
            Command::Explain(options) => explain::run(options).await,
            Command::Balance(options) => balance::run(options, shutdown).await,
            Command::Completions(options) => {
                completions::print_completions(&options, Arguments::command());
                Ok(())
            }
            Command::Manual(options) => {
                completions::write_manual_pages(&options, examples::attach(Arguments::command()))
            }
        };
        for task in [signals, memory_release].into_iter().flatten() {
            task.abort();
        }
        result
    });
    runtime.shutdown_background();
    result
}
