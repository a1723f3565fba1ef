//! Runs the simulation for each random seed in a separate process, and reports the results.

use std::collections::VecDeque;
use std::io::Write as _;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde::Deserialize;

use crate::outcome::Outcome;
use crate::plan::{Planted, Reduction};
use crate::{determinism, logic, proxies, replicas, world};

/// Prefix of the last output line of a simulation process. The rest of that line is the run's result as JSON.
const SUMMARY: &str = "summary ";

/// Unoptimized builds, such as the one for coverage, need more than the default.
const STACK_BYTES: usize = 64 << 20;
/// CPU time limit of a simulation process. A normal run takes a few seconds.
const MAX_CPU_S: u64 = 120;
/// CPU time limit of a simulation process with `--every-crash`. That flag injects a crash after every write, which
/// takes about twenty times as many runs.
const EVERY_CRASH_CPU_S: u64 = 20 * MAX_CPU_S;

/// The kind of simulation to run, and the known bug to enable in it, if any.
#[derive(Clone, Debug)]
pub enum Kind {
    /// Servers and their clients.
    Servers {
        find_planted: Option<Planted>,
        reduction: Reduction,
    },
    /// Raft replicas without the API server.
    Replicas {
        suite: replicas::Suite,
        bug: Option<String>,
    },
    /// The state machine, scheduler and controllers, without servers.
    Logic {
        bug: Option<String>,
        every_crash: bool,
    },
    /// Proxies between clients and upstreams.
    Proxies { bug: Option<String> },
    /// Outlier detection and circuit breaking in proxies.
    Resilience { bug: Option<String> },
}

impl Kind {
    fn run(&self, seed: u64) -> anyhow::Result<Outcome> {
        match self {
            Kind::Servers {
                find_planted: planted,
                reduction,
            } => world::run(seed, *planted, reduction),
            Kind::Replicas { suite, bug } => replicas::run(seed, *suite, bug.as_deref()),
            Kind::Logic { bug, every_crash } => logic::run(seed, bug.as_deref(), *every_crash),
            Kind::Proxies { bug } => proxies::run(seed, bug.as_deref()),
            Kind::Resilience { bug } => proxies::resilience::run(seed, bug.as_deref()),
        }
    }

    fn arguments(&self) -> Vec<String> {
        let fixed = |arguments: &[&str]| {
            arguments
                .iter()
                .map(|argument| (*argument).to_owned())
                .collect()
        };
        match self {
            Kind::Servers {
                find_planted: planted,
                reduction,
            } => {
                let mut arguments: Vec<String> = fixed(&["servers"]);
                arguments.extend(planted.map(|planted| format!("--planted={}", planted.name())));
                arguments.extend(reduction.arguments());
                arguments
            }
            Kind::Replicas { suite, bug } => {
                let mut arguments: Vec<String> = fixed(&["replicas", suite.command()]);
                arguments.extend(bug.iter().map(|bug| format!("--bug={bug}")));
                arguments
            }
            Kind::Logic { bug, every_crash } => {
                let mut arguments: Vec<String> = fixed(&["logic"]);
                arguments.extend(bug.iter().map(|bug| format!("--bug={bug}")));
                arguments.extend(every_crash.then(|| "--every-crash".to_owned()));
                arguments
            }
            Kind::Proxies { bug: None } => fixed(&["proxies"]),
            Kind::Proxies { bug: Some(bug) } => fixed(&["proxies", "--bug", bug]),
            Kind::Resilience { bug: None } => fixed(&["resilience"]),
            Kind::Resilience { bug: Some(bug) } => fixed(&["resilience", "--bug", bug]),
        }
    }

    /// Formats the speed of a run: simulated seconds per second or, for the logic simulation, decisions and commands
    /// per second.
    fn speed(&self, simulated_ms: u64, counts: &[(String, u64)], wall_s: f64, runs: f64) -> String {
        let simulated_s = simulated_ms as f64 / 1e3;
        if let Kind::Logic { .. } = self {
            let decided = counts.iter().take(2).map(|(_, count)| count).sum::<u64>() as f64;
            return format!(
                "in {wall_s:.1} s ({:.0} decisions/s)",
                decided / wall_s * runs
            );
        }
        format!(
            "{simulated_s:.1} simulated s in {wall_s:.1} s ({:.0}x)",
            simulated_s / wall_s * runs
        )
    }

    pub fn command(&self) -> &'static str {
        match self {
            Kind::Servers { .. } => "world",
            Kind::Replicas { suite, .. } => suite.command(),
            Kind::Logic { .. } => "logic",
            Kind::Proxies { .. } => "proxy",
            Kind::Resilience { .. } => "resilience",
        }
    }
}

pub fn on_simulation_thread<T: Send + 'static>(
    run: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    std::panic::set_hook(Box::new(|panic| {
        // A panic in any task must end the whole simulation.
        eprintln!("{panic}");
        std::process::exit(101);
    }));
    // Use a new thread, so that the standard library's per-thread random state is derived from the seed.
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(run)?
        .join()
        .map_err(|_| anyhow::anyhow!("the simulation thread panicked"))?
}

/// Entry point of a simulation's child process. Prints its trace and a summary.
pub fn child(seed: u64, kind: Kind) -> anyhow::Result<()> {
    let outcome = on_simulation_thread(move || kind.run(seed))?;
    let summary = serde_json::json!({
        "simulated_ms": outcome.simulated_ms, "counts": outcome.counts, "violations": outcome.violations,
    });
    let mut out = std::io::stdout().lock();
    out.write_all(outcome.trace.as_bytes())?;
    writeln!(out, "{SUMMARY}{summary}")?;
    out.flush()?;
    // The remaining simulation state needs no orderly shutdown.
    std::process::exit(0)
}

pub struct Options {
    pub twice: bool,
    pub trace: bool,
    /// If set, new seeds are started only for this many minutes.
    pub minutes: Option<u64>,
    pub kind: Kind,
}

/// The result of one seed.
#[derive(Default)]
pub struct Report {
    pub simulated_ms: u64,
    pub counts: Vec<(String, u64)>,
    pub trace: String,
    pub trace_hash: String,
    pub violations: Vec<String>,
}

/// Returns a command that runs this program in a reproducible environment. Its allocator keeps freed memory, because
/// simulations allocate constantly.
pub fn child_command(cpu_s: u64) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .env_clear()
        .env("MIMALLOC_PURGE_DELAY", "-1")
        .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let prepare = move || {
        // A container's seccomp profile can forbid the first call, and its limits the second. The run is still valid.
        let _ = (determinism::disable_aslr(), limit_cpu(cpu_s));
        // SAFETY: the call only makes this process end with the thread that waits for it.
        unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
        Ok(())
    };
    // SAFETY: the closure makes only system calls between `fork` and `exec`.
    unsafe { command.pre_exec(prepare) };
    command
}

fn start(seed: u64, options: &Options) -> anyhow::Result<Child> {
    let cpu_s = match options.kind {
        Kind::Logic {
            every_crash: true, ..
        } => EVERY_CRASH_CPU_S,
        _ => MAX_CPU_S,
    };
    child_command(cpu_s)
        .arg("child")
        .arg(seed.to_string())
        .args(options.kind.arguments())
        .spawn()
        .context("failed to start the simulation process")
}

/// Limits the CPU time of the process, because a task that never yields would stop simulated time and hang the run.
fn limit_cpu(seconds: u64) -> std::io::Result<()> {
    let limit = libc::rlimit {
        rlim_cur: seconds,
        rlim_max: seconds,
    };
    // SAFETY: `limit` is a valid `rlimit`, and the call affects only this process.
    match unsafe { libc::setrlimit(libc::RLIMIT_CPU, &limit) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// The output of a simulation process.
struct ChildOutput {
    trace: String,
    summary: Result<Summary, Crash>,
}

/// The last line of a simulation process that has run to its end.
#[derive(Deserialize)]
struct Summary {
    simulated_ms: u64,
    counts: Vec<(String, u64)>,
    violations: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("the simulation crashed: {status}, {stderr}")]
struct Crash {
    status: ExitStatus,
    stderr: String,
}

/// Waits for a child process, and returns its trace and its summary.
fn finish(child: Child) -> anyhow::Result<ChildOutput> {
    let output = child.wait_with_output()?;
    let mut trace = String::from_utf8(output.stdout).context("the trace is not valid UTF-8")?;
    if !output.status.success() {
        let crash = Crash {
            status: output.status,
            stderr: String::from_utf8_lossy(&output.stderr).trim().into(),
        };
        return Ok(ChildOutput {
            trace,
            summary: Err(crash),
        });
    }

    let summary_start = trace
        .rfind(SUMMARY)
        .context("the simulation printed no summary")?;
    let summary = serde_json::from_str(&trace[summary_start + SUMMARY.len()..])?;
    trace.truncate(summary_start);
    Ok(ChildOutput {
        trace,
        summary: Ok(summary),
    })
}

fn first_difference(one: &str, other: &str) -> String {
    let mut lines = one.lines().zip(other.lines()).enumerate();
    match lines.find(|(_, (one, other))| one != other) {
        Some((number, (one, other))) => {
            format!("line {}: {one:?} and {other:?}", number + 1)
        }
        None => "one trace is a prefix of the other".into(),
    }
}

pub fn seed(seed: u64, options: &Options) -> anyhow::Result<Report> {
    use sha2::{Digest, Sha256};
    let first = start(seed, options)?;
    let second = options.twice.then(|| start(seed, options)).transpose()?;
    // Both child processes write their output to pipes. Read the output of the second child on another thread, so that
    // neither child blocks on a full pipe.
    let second = second.map(|child| std::thread::spawn(move || finish(child)));
    let ChildOutput { trace, summary } = finish(first)?;
    if options.trace {
        std::io::stdout().lock().write_all(trace.as_bytes())?;
    }

    let mut report = Report::default();
    let hash = Sha256::digest(trace.as_bytes());
    report.trace_hash = hash
        .iter()
        .take(8)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    match summary {
        Ok(summary) => {
            report.simulated_ms = summary.simulated_ms;
            report.counts = summary.counts;
            report.violations = summary.violations;
        }
        Err(crash) => report.violations.push(crash.to_string()),
    }

    if let Some(second) = second {
        let ChildOutput { trace: other, .. } = second
            .join()
            .map_err(|_| anyhow::anyhow!("the thread that reads the second trace panicked"))??;
        if other != trace {
            report.violations.push(format!(
                "determinism: the traces of two runs differ, {}",
                first_difference(&trace, &other)
            ));
        }
    }
    report.trace = trace;
    Ok(report)
}

fn format_counts(counts: &[(String, u64)]) -> String {
    let parts: Vec<String> = counts
        .iter()
        .map(|(name, count)| format!("{count} {name}"))
        .collect();
    parts.join(", ")
}

/// Runs the seeds in parallel, one per CPU, and prints a line for each in order. The error lists the seeds that violate
/// a property.
pub fn seeds(range: std::ops::Range<u64>, options: &Options) -> anyhow::Result<()> {
    std::thread::scope(|scope| seeds_in(scope, range, options))
}

fn seeds_in<'scope>(
    scope: &'scope std::thread::Scope<'scope, '_>,
    range: std::ops::Range<u64>,
    options: &'scope Options,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let limit = options
        .minutes
        .map(|minutes| Duration::from_secs(60 * minutes));
    let mut failed = Vec::new();
    let mut total = Report::default();
    let runs = if options.twice { 2.0 } else { 1.0 };
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let parallelism = match options.trace {
        true => 1,
        false => (cpus / runs as usize).max(1),
    };
    let mut end = range.start;
    let mut running = VecDeque::new();
    loop {
        let expired = limit.is_some_and(|limit| started.elapsed() >= limit);
        while running.len() < parallelism && end < range.end && !expired {
            let number = end;
            let run = move || {
                let seed_started = Instant::now();
                seed(number, options).map(|report| (report, seed_started.elapsed().as_secs_f64()))
            };
            running.push_back((number, scope.spawn(run)));
            end += 1;
        }

        let Some((number, run)) = running.pop_front() else {
            break;
        };
        let (report, wall_s) = run
            .join()
            .map_err(|_| anyhow::anyhow!("the thread that runs a seed panicked"))??;
        let speed = options
            .kind
            .speed(report.simulated_ms, &report.counts, wall_s, runs);
        println!(
            "seed {number}: {speed}, {}, trace {}{}",
            format_counts(&report.counts),
            report.trace_hash,
            if options.twice { " twice" } else { "" },
        );
        for violation in &report.violations {
            println!("seed {number} VIOLATES {violation}");
        }
        if !report.violations.is_empty() {
            failed.push(number);
        }

        total.simulated_ms += report.simulated_ms;
        for (name, count) in report.counts {
            match total.counts.iter_mut().find(|(known, _)| *known == name) {
                Some((_, sum)) => *sum += count,
                None => total.counts.push((name, count)),
            }
        }
    }

    let wall_s = started.elapsed().as_secs_f64();
    let speed = options
        .kind
        .speed(total.simulated_ms, &total.counts, wall_s, runs);
    println!(
        "{} seeds, --seeds {}..{end}{}: {speed}, {}",
        end - range.start,
        range.start,
        if options.twice { ", each twice" } else { "" },
        format_counts(&total.counts),
    );
    if !failed.is_empty() {
        let command = options.kind.command();
        bail!("seeds {failed:?} violate properties; run `{command} --seed N --trace` for details");
    }
    Ok(())
}

/// Runs up to `within` seeds with a deliberately injected (planted) bug enabled, and prints the first seed that detects
/// the bug. Returns an error if no seed detects it.
pub fn find_planted(name: &str, kind: Kind, first: u64, within: u64) -> anyhow::Result<()> {
    let options = Options {
        twice: false,
        trace: false,
        minutes: None,
        kind,
    };
    let started = Instant::now();
    for number in first..first + within {
        let report = seed(number, &options)?;
        if report.violations.is_empty() {
            println!("seed {number}: not found");
            continue;
        }
        for violation in &report.violations {
            println!("seed {number} VIOLATES {violation}");
        }
        println!(
            "{name}: found by seed {number}, after {} seeds and {:.1} s",
            number - first + 1,
            started.elapsed().as_secs_f64()
        );
        return Ok(());
    }
    bail!("{name} was not found within {within} seeds")
}
