//! Deterministic simulation testing: the real servers on a simulated network, clock and disk.
//!
//! A seed determines the number of servers, latencies, disks, faults and their weights, and the client workload. A run
//! produces a trace that is identical byte for byte each time, and a verdict from the checkers in `tests/checkers`:
//! per-key linearizability, equal state at equal indexes, no lost acknowledged write, at most one leader per term, and
//! watches without gaps or duplicates. It also checks liveness: after healing, a leader is elected and the replicas
//! converge within a bound, and a write is acknowledged within a bound after the leader's crash.
//!
//! The code under test is the product: the `trireme-raft` replica (openraft, log, state machine, gRPC between servers),
//! the `trireme-api` handlers and the `trireme-daemon` compaction. It runs on simulated hosts and TCP ([`sim`]), and on
//! a [`disk`] that loses unsynced writes in a crash, stalls and fills up. [`determinism`] replaces clocks and entropy.
//! In addition, each simulation runs on one thread in its own process, with ASLR disabled.
//!
//! Known bugs can be planted to prove that the simulator detects them. `--planted leader_restore` lets a restarted
//! leader resume its old term, and `--planted level_unasked` lets a leader finalize a cluster version that other
//! members may not support. Both are hidden switches of `trireme-raft` that only the simulator sets, so it tests the
//! same build that ships.
//!
//! `--shrink` minimizes a failing run. Faults are numbered and have independent random generators, so any of them can
//! be omitted.
//!
//! [`replicas`] simulates Raft replicas without the API server. It adds damaged stores and their repair, process
//! pauses, clock skew, distant servers and lasting faults, and has its own planted bugs. Its other suites cover the
//! etcd API, two sites with a witness, machine events, and the claims of `trireme status`.
//!
//! [`logic`] simulates the state machine, all controllers and the scheduler without servers, at thousands of reconciles
//! per second, with nodes that are partitioned or lose power. `trireme-controllers` has its own planted bugs.
//!
//! [`proxies`] simulates proxies between clients and upstreams, together with their control plane. It must find each of
//! the planted bugs of `trireme-proxy-core`.
//!
//! [`cluster`] joins all of these with the control loop and the node agents' logic. [`scenarios`] runs a user's manifests
//! in it. The package ships this binary as `trireme-simulate`.
//!
//! During a run, an operator changes the membership: servers are removed, their disks are wiped, and new servers with
//! new IDs join at the same addresses.
//!
//! In some runs, all servers start as the first release, and are upgraded and rolled back under load. In the end all
//! run the same release and finalize its [cluster version](trireme_state::cluster_version).
//!
//! Out of scope: peer TLS (it would dominate the cost of a dial; `server/raft/tests` covers peer authentication over real
//! TLS), RocksDB's files (its engine is tested against the same contract as the [`disk`]), steps of the wall clock,
//! and bit flips on links.

mod client;
mod cluster;
mod collection;
mod connection;
mod determinism;
mod disk;
mod fault;
mod keys;
mod lister;
mod logic;
mod machine;
mod operator;
mod outcome;
mod plan;
mod pod_writer;
mod proxies;
mod record;
mod replicas;
mod runner;
mod scenarios;
mod server;
mod shrink;
mod sim;
mod trace_report;
mod upgrade;
mod verdict;
mod watcher;
mod world;

use std::ops::Range;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use plan::{Planted, Reduction};
use replicas::Suite;
use runner::Kind;

#[global_allocator]
static ALLOCATOR: trireme_proxy::Allocator = trireme_proxy::Allocator;

#[derive(Parser)]
#[command(about = "Runs deterministic simulations of Trireme's servers, controllers and proxies")]
struct Arguments {
    #[command(subcommand)]
    command: Action,
}

#[derive(Args)]
struct Seeds {
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Range of seeds to run, as A..B (B is excluded).
    #[arg(long, value_parser = range)]
    seeds: Option<Range<u64>>,
    /// Run consecutive seeds until this many minutes have passed, and print the range that was covered.
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<u64>,
    /// Run each seed in two processes and compare their traces.
    #[arg(long)]
    twice: bool,
    /// Print the trace.
    #[arg(long)]
    trace: bool,
    /// Succeed only if the planted bug is found within this many seeds.
    #[arg(long, requires = "planted")]
    within: Option<u64>,
    /// Write an HTML report of the seed to this file.
    #[arg(long, requires = "seed")]
    report: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Action {
    /// Simulate what failures would do to your manifests.
    Simulate(trireme_simulation_flags::Simulate),
    /// Run a scenario on a live cluster.
    #[command(subcommand)]
    Chaos(ChaosCommand),
    /// Simulate servers, nodes and proxies together, and shrink the first failing seed.
    Cluster {
        #[arg(long, value_enum, default_value = "application")]
        suite: scenarios::job::Suite,
        #[arg(long, conflicts_with = "seeds")]
        seed: Option<u64>,
        /// Range of seeds to run, as A..B (B is excluded).
        #[arg(long, value_parser = range, default_value = "0..1")]
        seeds: Range<u64>,
        /// Inject only the faults with these numbers.
        #[arg(long, requires = "seed", value_delimiter = ',', num_args = 0..=1)]
        only_faults: Option<Vec<usize>>,
        /// Plant a known bug.
        #[arg(long, value_parser = trireme_controllers::planted::ALL.iter().map(|&(_, name)| name).collect::<Vec<_>>())]
        planted: Option<String>,
        /// Write an HTML report to this file.
        #[arg(long)]
        report: Option<PathBuf>,
    },
    /// Run one seed of a scenario in this process.
    #[command(hide = true)]
    ScenarioChild,
    /// Simulate a cluster of servers with clients and faults, for one or more seeds.
    World {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug.
        #[arg(long)]
        planted: Option<Planted>,
        /// Minimize a failing seed, and print the smallest configuration that still fails.
        #[arg(long, requires = "seed")]
        shrink: bool,
        #[command(flatten)]
        reduction: Reduction,
    },
    /// Simulate Raft replicas with damaged stores, hostile networks and lasting faults, for one or more seeds.
    Replicas {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug. With --within, `all` tests each bug in turn.
        #[arg(long, value_parser = planted_in_replicas)]
        planted: Option<String>,
    },
    /// Simulate the transactions, watches, leases and locks of the etcd API under faults.
    Etcd {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug.
        #[arg(long, value_parser = Suite::Etcd.planted_names().collect::<Vec<_>>())]
        planted: Option<String>,
    },
    /// Simulate Raft replicas on two sites with a distant witness, and the loss of each site and of the witness.
    Witness {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug.
        #[arg(long, value_parser = Suite::Witness.planted_names().collect::<Vec<_>>())]
        planted: Option<String>,
    },
    /// Simulate Raft replicas whose machines are reverted, reinstalled, cloned, moved, renamed or mounted late.
    Machines {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug.
        #[arg(long, value_parser = Suite::Machines.planted_names().collect::<Vec<_>>())]
        planted: Option<String>,
    },
    /// Try each claim of `trireme status`, from every server, under lasting faults.
    Status {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug.
        #[arg(long, value_parser = Suite::Status.planted_names().collect::<Vec<_>>())]
        planted: Option<String>,
    },
    /// Compare the state machine with a model, and run the scheduler and controllers to convergence, for one or more
    /// seeds.
    Logic {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug. With --within, `all` tests each bug in turn.
        #[arg(long, value_parser = planted_in_controllers)]
        planted: Option<String>,
        /// Inject a crash after every write of every workload, instead of after a sample chosen by the seed.
        #[arg(long)]
        every_crash: bool,
    },
    /// Simulate proxies with clients, upstreams and faults, for one or more seeds.
    Proxy {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug. With --within, `all` tests each bug in turn.
        #[arg(long, value_parser = planted_in_proxies)]
        planted: Option<String>,
    },
    /// Simulate every ejection reason of outlier detection and every circuit breaker, for one or more seeds.
    Resilience {
        #[command(flatten)]
        seeds: Seeds,
        /// Plant a known bug. With --within, `all` tests each bug in turn.
        #[arg(long, value_parser = planted_in_resilience)]
        planted: Option<String>,
    },
    /// Run one simulation in this process. Used internally by the other commands.
    #[command(hide = true)]
    Child {
        seed: u64,
        #[command(subcommand)]
        kind: ChildKind,
    },
}

#[derive(Subcommand)]
enum ChaosCommand {
    Run(trireme_simulation_flags::Run),
}

#[derive(Subcommand)]
enum ChildKind {
    Servers {
        #[arg(long)]
        planted: Option<Planted>,
        #[command(flatten)]
        reduction: Reduction,
    },
    Replicas {
        suite: Suite,
        #[arg(long)]
        bug: Option<String>,
    },
    Logic {
        #[arg(long)]
        bug: Option<String>,
        #[arg(long)]
        every_crash: bool,
    },
    Proxies {
        #[arg(long)]
        bug: Option<String>,
    },
    Resilience {
        #[arg(long)]
        bug: Option<String>,
    },
}

/// An invalid value of a flag.
#[derive(Debug, thiserror::Error)]
enum FlagError {
    #[error("invalid seed range {text:?}: expected A..B")]
    SeedRange { text: String },
    #[error("expected one of {}", .known.join(", "))]
    UnknownBug { known: Vec<&'static str> },
}

fn range(text: &str) -> Result<Range<u64>, FlagError> {
    let malformed = || FlagError::SeedRange { text: text.into() };
    let (start, end) = text.split_once("..").ok_or_else(malformed)?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| malformed());
    Ok(number(start)?..number(end)?)
}

/// The `--planted` value that selects every bug of a simulation.
const ALL: &str = "all";

fn planted_in_replicas(text: &str) -> Result<String, FlagError> {
    planted_name(text, Suite::Replicas.planted_names())
}

fn planted_in_proxies(text: &str) -> Result<String, FlagError> {
    planted_name(text, proxies::planted_names())
}

fn planted_in_resilience(text: &str) -> Result<String, FlagError> {
    planted_name(text, proxies::resilience::planted_names())
}

fn planted_in_controllers(text: &str) -> Result<String, FlagError> {
    planted_name(text, logic::planted_names())
}

fn planted_name(
    text: &str,
    names: impl Iterator<Item = &'static str>,
) -> Result<String, FlagError> {
    let known: Vec<&str> = names.chain([ALL]).collect();
    if known.contains(&text) {
        return Ok(text.to_owned());
    }
    Err(FlagError::UnknownBug { known })
}

impl Seeds {
    fn range(&self) -> Range<u64> {
        match (self.seed, &self.seeds) {
            (Some(seed), _) => seed..seed + 1,
            (None, Some(seeds)) => seeds.clone(),
            (None, None) if self.minutes.is_some() => 0..u64::MAX,
            (None, None) => 0..1,
        }
    }

    fn run(&self, kind: Kind) -> anyhow::Result<()> {
        let options = runner::Options {
            twice: self.twice,
            trace: self.trace,
            minutes: self.minutes,
            kind,
        };
        if let Some(seed) = self.seed
            && let Some(file) = &self.report
        {
            let report =
                trace_report::convert(options.kind.command(), seed, runner::seed(seed, &options)?);
            std::fs::write(file, report.html())?;
        }
        runner::seeds(self.range(), &options)
    }

    fn run_replicas(&self, suite: Suite, planted: Option<String>) -> anyhow::Result<()> {
        self.run_planted(planted, suite.planted_names(), |bug| Kind::Replicas {
            suite,
            bug,
        })
    }

    /// Runs the seeds with a planted bug. With `--within`, requires that each selected bug is found.
    fn run_planted(
        &self,
        planted: Option<String>,
        names: impl Iterator<Item = &'static str>,
        kind: impl Fn(Option<String>) -> Kind,
    ) -> anyhow::Result<()> {
        let Some(within) = self.within else {
            return self.run(kind(planted));
        };
        let is_selected = |name: &&str| {
            let planted = planted.as_deref();
            planted == Some(ALL) || planted == Some(*name)
        };
        for name in names.filter(is_selected) {
            let kind = kind(Some(name.to_owned()));
            runner::find_planted(name, kind, self.range().start, within)?;
        }
        Ok(())
    }
}

/// Exits with 0 if all expectations hold, with 1 if one fails, and with 2 if the run itself fails.
fn exit(passed: anyhow::Result<bool>) -> ! {
    scenarios::output::clear_progress();
    let code = passed.inspect_err(|error| eprintln!("trireme: {error:#}"));
    std::process::exit(code.map_or(2, |passed| i32::from(!passed)))
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Action::Simulate(flags) => exit(scenarios::simulate(&flags)),
        Action::Chaos(ChaosCommand::Run(flags)) => exit(scenarios::run_live(&flags)),
        Action::Cluster {
            suite,
            seed,
            seeds,
            only_faults,
            planted,
            report,
        } => {
            let seeds = scenarios::seeds::select(seed, seeds);
            exit(cluster::self_test::run(
                suite,
                seeds,
                only_faults.as_deref(),
                planted,
                report.as_deref(),
            ))
        }
        Action::ScenarioChild => scenarios::child::main(),
        Action::Child { seed, kind } => {
            let kind = match kind {
                ChildKind::Servers { planted, reduction } => Kind::Servers {
                    find_planted: planted,
                    reduction,
                },
                ChildKind::Replicas { suite, bug } => Kind::Replicas { suite, bug },
                ChildKind::Logic { bug, every_crash } => Kind::Logic { bug, every_crash },
                ChildKind::Proxies { bug } => Kind::Proxies { bug },
                ChildKind::Resilience { bug } => Kind::Resilience { bug },
            };
            runner::child(seed, kind)
        }
        Action::World {
            seeds,
            planted,
            shrink,
            reduction,
        } => {
            if shrink {
                return shrink::shrink(seeds.range().start, planted, reduction);
            }
            let kind = Kind::Servers {
                find_planted: planted,
                reduction,
            };
            match (seeds.within, planted) {
                (Some(within), Some(planted)) => {
                    runner::find_planted(&planted.name(), kind, seeds.range().start, within)
                }
                _ => seeds.run(kind),
            }
        }
        Action::Etcd { seeds, planted } => seeds.run_replicas(Suite::Etcd, planted),
        Action::Replicas { seeds, planted } => seeds.run_replicas(Suite::Replicas, planted),
        Action::Status { seeds, planted } => seeds.run_replicas(Suite::Status, planted),
        Action::Witness { seeds, planted } => seeds.run_replicas(Suite::Witness, planted),
        Action::Machines { seeds, planted } => seeds.run_replicas(Suite::Machines, planted),
        Action::Logic {
            seeds,
            planted,
            every_crash,
        } => seeds.run_planted(planted, logic::planted_names(), |bug| Kind::Logic {
            bug,
            every_crash,
        }),
        Action::Resilience { seeds, planted } => {
            let names = proxies::resilience::planted_names();
            seeds.run_planted(planted, names, |bug| Kind::Resilience { bug })
        }
        Action::Proxy { seeds, planted } => {
            seeds.run_planted(planted, proxies::planted_names(), |bug| Kind::Proxies {
                bug,
            })
        }
    }
}
