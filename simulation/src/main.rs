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
//! Known bugs can be planted to prove that the simulator detects them. `--planted sync_skipped` makes the disks
//! ignore syncs, and `--planted level_unasked` lets a leader finalize a cluster version that other members may not
//! support. Both are runtime switches, so the simulator tests the same build that ships.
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
//! [`network_feed`] simulates servers and the nodes that follow their network feed. Each node's state must converge to
//! what a full list gives, and no pod may start before its NetworkPolicies are enforced.
//!
//! [`cluster`] joins servers, controllers and proxies with the control loop and the node agents' logic. [`scenarios`] runs
//! a user's manifests in it. The package ships this binary as `trireme-simulate`.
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

mod bugs;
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
mod network_feed;
mod operator;
mod outcome;
mod plan;
mod pod_writer;
mod process;
mod proxies;
mod record;
mod replicas;
mod runner;
mod scenarios;
mod seed_range;
mod seeds;
mod server;
mod shrink;
mod sim;
mod trace_report;
mod upgrade;
mod verdict;
mod watcher;
mod world;

use clap::{Args, Parser, Subcommand};
use plan::Reduction;
use replicas::Suite;
use runner::Kind;
use seeds::{Seeds, one_bug, one_bug_or_all};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Runs deterministic simulations of Trireme's servers, controllers and proxies")]
struct Arguments {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Simulate what failures would do to your manifests.
    Simulate(trireme_simulation_flags::Simulate),
    /// Run a scenario on a live cluster.
    #[command(subcommand)]
    Chaos(ChaosCommand),
    /// Simulate servers, nodes and proxies together, and shrink the first failing seed.
    Cluster(cluster::self_test::Flags),
    /// Run one seed of a scenario in this process.
    #[command(hide = true)]
    ScenarioChild,
    /// Simulate a cluster of servers with clients and faults, for one or more seeds.
    #[command(mut_arg("planted", one_bug(Kind::Servers(Reduction::default()))))]
    World(ShrinkableSeeds),
    /// Simulate nodes that follow the network feed and enforce NetworkPolicies under faults, for one or more seeds.
    #[command(mut_arg("planted", one_bug(Kind::NetworkFeed(Reduction::default()))))]
    NetworkFeed(ShrinkableSeeds),
    /// Simulate Raft replicas with damaged stores, hostile networks and lasting faults, for one or more seeds.
    #[command(mut_arg("planted", one_bug_or_all(Kind::Replicas(Suite::Replicas))))]
    Replicas(Seeds),
    /// Simulate the transactions, watches, leases and locks of the etcd API under faults.
    #[command(mut_arg("planted", one_bug(Kind::Replicas(Suite::Etcd))))]
    Etcd(Seeds),
    /// Simulate Raft replicas on two sites with a distant witness, and the loss of each site and of the witness.
    #[command(mut_arg("planted", one_bug(Kind::Replicas(Suite::Witness))))]
    Witness(Seeds),
    /// Simulate Raft replicas whose machines are reverted, reinstalled, cloned, moved, renamed or mounted late.
    #[command(mut_arg("planted", one_bug(Kind::Replicas(Suite::Machines))))]
    Machines(Seeds),
    /// Try each claim of `trireme status`, from every server, under lasting faults.
    #[command(mut_arg("planted", one_bug(Kind::Replicas(Suite::Status))))]
    Status(Seeds),
    /// Compare the state machine with a model, and run the scheduler and controllers to convergence, for one or more
    /// seeds.
    #[command(mut_arg("planted", one_bug_or_all(Kind::Logic { every_crash: false })))]
    Logic {
        #[command(flatten)]
        seeds: Seeds,
        /// Inject a crash after every write of every workload, instead of after a sample chosen by the seed.
        #[arg(long)]
        every_crash: bool,
    },
    /// Simulate proxies with clients, upstreams and faults, for one or more seeds.
    #[command(mut_arg("planted", one_bug_or_all(Kind::Proxies)))]
    Proxy(Seeds),
    /// Simulate every ejection reason of outlier detection and every circuit breaker, for one or more seeds.
    #[command(mut_arg("planted", one_bug_or_all(Kind::Resilience)))]
    Resilience(Seeds),
    /// Run one simulation in this process. Used internally by the other commands.
    #[command(hide = true)]
    Child {
        seed: u64,
        /// A [`runner::Simulation`], as JSON.
        simulation: String,
    },
}

/// The flags of a simulation whose failing runs can be minimized.
#[derive(Args)]
struct ShrinkableSeeds {
    #[command(flatten)]
    seeds: Seeds,
    /// Minimize a failing seed, and print the smallest configuration that still fails.
    #[arg(long, requires = "seed")]
    shrink: bool,
    #[command(flatten)]
    reduction: Reduction,
}

impl ShrinkableSeeds {
    fn run(self, kind: fn(Reduction) -> Kind) -> anyhow::Result<()> {
        let seeds = self.seeds;
        match self.shrink {
            true => shrink::shrink(kind, seeds.range().start, seeds.planted, self.reduction),
            false => seeds.run(kind(self.reduction)),
        }
    }
}

#[derive(Subcommand)]
enum ChaosCommand {
    Run(trireme_simulation_flags::Run),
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
        Action::Cluster(flags) => exit(cluster::self_test::run(flags)),
        Action::ScenarioChild => scenarios::child::main(),
        Action::Child { seed, simulation } => runner::child(seed, &simulation),
        Action::World(seeds) => seeds.run(Kind::Servers),
        Action::NetworkFeed(seeds) => seeds.run(Kind::NetworkFeed),
        Action::Replicas(seeds) => seeds.run(Kind::Replicas(Suite::Replicas)),
        Action::Etcd(seeds) => seeds.run(Kind::Replicas(Suite::Etcd)),
        Action::Witness(seeds) => seeds.run(Kind::Replicas(Suite::Witness)),
        Action::Machines(seeds) => seeds.run(Kind::Replicas(Suite::Machines)),
        Action::Status(seeds) => seeds.run(Kind::Replicas(Suite::Status)),
        Action::Logic { seeds, every_crash } => seeds.run(Kind::Logic { every_crash }),
        Action::Proxy(seeds) => seeds.run(Kind::Proxies),
        Action::Resilience(seeds) => seeds.run(Kind::Resilience),
    }
}
