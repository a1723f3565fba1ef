//! Runs the simulation of each seed in a separate process.

use anyhow::{Context, anyhow};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::outcome::Outcome;
use crate::plan::{Planted, Reduction};
use crate::process::{child_command, on_simulation_thread};
use crate::proxies::resilience;
use crate::replicas::Suite;
use crate::{bugs, logic, network_feed, proxies, replicas, world};

/// CPU time limit of a simulation process. A normal run takes a few seconds.
const MAX_CPU_S: u64 = 120;
/// CPU time limit of a simulation process with `--every-crash`. That flag injects a crash after every write, which
/// takes about twenty times as many runs.
const EVERY_CRASH_CPU_S: u64 = 20 * MAX_CPU_S;

#[derive(Clone, Serialize, Deserialize)]
pub enum Kind {
    /// Servers and their clients.
    Servers(Reduction),
    /// Raft replicas without the API server.
    Replicas(Suite),
    /// The state machine, scheduler and controllers, without servers.
    Logic { every_crash: bool },
    /// Proxies between clients and upstreams.
    Proxies,
    /// Outlier detection and circuit breaking in proxies.
    Resilience,
    /// Servers and the nodes that follow their network feed.
    NetworkFeed(Reduction),
}

impl Kind {
    pub fn command(&self) -> &'static str {
        match self {
            Kind::Servers(_) => "world",
            Kind::Replicas(Suite::Replicas) => "replicas",
            Kind::Replicas(Suite::Etcd) => "etcd",
            Kind::Replicas(Suite::Witness) => "witness",
            Kind::Replicas(Suite::Machines) => "machines",
            Kind::Replicas(Suite::Status) => "status",
            Kind::Logic { .. } => "logic",
            Kind::Proxies => "proxy",
            Kind::Resilience => "resilience",
            Kind::NetworkFeed(_) => "network-feed",
        }
    }

    /// Returns the `--planted` values of the bugs that can be planted.
    pub fn bugs(&self) -> Vec<PossibleValue> {
        match self {
            Kind::Servers(_) => {
                let bugs = Planted::value_variants().iter();
                bugs.filter_map(Planted::to_possible_value).collect()
            }
            Kind::Replicas(suite) => suite.bugs(),
            Kind::Logic { .. } => bugs::values(trireme_controllers::planted::ALL),
            Kind::Proxies => bugs::values(trireme_proxy_core::planted::ALL),
            Kind::Resilience => bugs::values(&resilience::BUGS),
            Kind::NetworkFeed(_) => Vec::new(),
        }
    }

    pub fn planted_names(&self) -> Vec<String> {
        let bugs = self.bugs();
        bugs.iter().map(|bug| bug.get_name().to_owned()).collect()
    }
}

/// The kind of simulation to run, and the name of the bug to plant in it, if any.
#[derive(Serialize, Deserialize)]
pub struct Simulation {
    pub kind: Kind,
    pub bug: Option<String>,
}

impl Simulation {
    /// Runs one seed in a child process. A crash of that process is reported as a violation.
    pub fn run(&self, seed: u64) -> anyhow::Result<Report> {
        let cpu_s = match self.kind {
            Kind::Logic { every_crash: true } => EVERY_CRASH_CPU_S,
            _ => MAX_CPU_S,
        };
        let output = child_command(cpu_s)
            .args(["child", &seed.to_string(), &serde_json::to_string(self)?])
            .output()
            .context("failed to start the simulation process")?;
        if output.status.success() {
            return serde_json::from_slice(&output.stdout)
                .context("the simulation printed no result");
        }

        let stderr = String::from_utf8_lossy(&output.stderr);
        let crash = format!(
            "the simulation crashed: {}, {}",
            output.status,
            stderr.trim()
        );
        Ok(Report {
            violations: vec![crash],
            ..Report::default()
        })
    }

    /// Runs one seed in two processes at once. A difference between their traces is reported as a violation.
    pub fn run_twice(&self, seed: u64) -> anyhow::Result<Report> {
        std::thread::scope(|scope| {
            let second = scope.spawn(|| self.run(seed));
            let mut report = self.run(seed)?;
            let second = second
                .join()
                .map_err(|_| anyhow!("the thread that reads the second trace panicked"))??;
            if second.trace != report.trace {
                let difference = first_difference(&report.trace, &second.trace);
                let violation = format!("determinism: the traces of two runs differ, {difference}");
                report.violations.push(violation);
            }
            Ok(report)
        })
    }
}

/// Entry point of a simulation's child process. Prints the [`Outcome`] as JSON.
pub fn child(seed: u64, simulation: &str) -> anyhow::Result<()> {
    let Simulation { kind, bug } = serde_json::from_str(simulation)?;
    let outcome = on_simulation_thread(move || {
        let bug = bug.as_deref();
        match kind {
            Kind::Servers(reduction) => world::run(seed, bug, &reduction),
            Kind::Replicas(suite) => replicas::run(seed, suite, bug),
            Kind::Logic { every_crash } => logic::run(seed, bug, every_crash),
            Kind::Proxies => proxies::run(seed, bug),
            Kind::Resilience => resilience::run(seed, bug),
            Kind::NetworkFeed(reduction) => network_feed::run(seed, &reduction),
        }
    })?;
    println!("{}", serde_json::to_string(&outcome)?);
    // The remaining simulation state needs no orderly shutdown.
    std::process::exit(0)
}

/// The [`Outcome`] of one seed, as the parent process receives it.
pub type Report = Outcome<String>;

impl Report {
    /// Returns the first 16 hexadecimal digits of the trace's SHA-256 hash.
    pub fn trace_hash(&self) -> String {
        let hash = Sha256::digest(&self.trace);
        hex::encode(&hash[..8])
    }

    /// Adds the simulated time and the counters of another seed.
    pub fn add_totals(&mut self, other: Report) {
        self.simulated_ms += other.simulated_ms;
        for (name, count) in other.counts {
            match self.counts.iter_mut().find(|(known, _)| *known == name) {
                Some((_, sum)) => *sum += count,
                None => self.counts.push((name, count)),
            }
        }
    }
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
