//! Deterministic worlds: the real servers on a simulated network, clock and disk.
//!
//! In: a seed. It decides the number of servers, latencies, disks, faults and their weights, and
//! what clients do. Out: a trace of everything that can be seen, the same byte for byte each time,
//! and a verdict on the properties of `check/`: linearizability per key, the same state at the same
//! index, no acknowledged write lost, one leader a term, watches without gap or repeat; and after
//! healing, one leader and equal servers within a bound, and a write acknowledged within a bound of the
//! leader's death.
//!
//! What runs is the product: `trireme-raft`'s replica (openraft, log, state machine, gRPC between
//! servers), `trireme-api`'s handlers and `trireme-server`'s compaction, over simulated machines and their TCP ([`sim`]) and a
//! [`disk`] that a crash robs of what was not synced, and that stalls and runs full. What makes it deterministic is in
//! [`determinism`]; besides, a world runs on one thread, one world a process, with addresses fixed.
//!
//! Known bugs are kept to prove that the simulator sees: `--planted leader_restore` lets a restarted
//! leader resume its old term, `--planted level_unasked` lets one propose what other members may not know. They are
//! hidden switches of `trireme-raft` that are off unless a world sets them: one build serves both.
//!
//! `--shrink` makes a failing world smaller: faults are numbered and draw apart, so that any of them can be left out.
//!
//! [`logic`] is state and decisions alone, without servers, at thousands of decisions a second: all controllers and the
//! scheduler, beside machines that are cut off and lose their power. `trireme-controllers` has bugs of its own to put back.
//!
//! Another kind of world, [`proxies`], has proxies between clients and upstreams, and the control plane that
//! configures them; the bugs that `trireme-proxy-core` can have put back (`planted`, switches again)
//! are each to be found there.
//!
//! An operator changes the membership meanwhile: servers go, their disks are wiped, and others with new ids come at
//! the same addresses.
//!
//! In some worlds all servers begin as the first release, and their programs are exchanged for later ones, and back, while
//! everything goes on. In the end all are of one release, and agree on its [level](trireme_state::level).
//!
//! Deliberately not here: TLS (certificates would be most of the work of a dial; that a peer is who it should be is
//! tested over real TLS in `server/raft/tests`), RocksDB's own files (its engine is tested against the same contract
//! as the [`disk`]), clocks that run apart, bits that flip on disks or wires, the node agents, and the loop of
//! controllers and scheduler.

mod client;
mod connection;
mod determinism;
mod disk;
mod fault;
mod lister;
mod logic;
mod machine;
mod operator;
mod plan;
mod proxies;
mod record;
mod runner;
mod server;
mod shrink;
mod sim;
mod upgrade;
mod verdict;
mod watcher;
mod world;

use std::ops::Range;

use clap::{Args, Parser, Subcommand};
use plan::{Planted, Reduction};
use runner::Kind;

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
    /// From A up to, but not including, B: A..B.
    #[arg(long, value_parser = range)]
    seeds: Option<Range<u64>>,
    /// As many seeds as begin within that time, from the first on; the range is printed.
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<u64>,
    /// Runs each seed in two processes and compares their traces.
    #[arg(long)]
    twice: bool,
    /// Prints the trace.
    #[arg(long)]
    trace: bool,
    /// Succeeds when that many seeds find the planted bug.
    #[arg(long, requires = "planted")]
    within: Option<u64>,
}

#[derive(Subcommand)]
enum Action {
    /// The servers, clients and faults of a seed, or of many.
    World {
        #[command(flatten)]
        seeds: Seeds,
        /// Puts a known bug back.
        #[arg(long)]
        planted: Option<Planted>,
        /// Makes the world of a seed that fails smaller, and prints what is left.
        #[arg(long, requires = "seed")]
        shrink: bool,
        #[command(flatten)]
        reduction: Reduction,
    },
    /// The state machine beside a model, scheduler and controllers driven to a fixpoint: of a seed, or of many.
    Logic {
        #[command(flatten)]
        seeds: Seeds,
        /// Puts a known bug back; `all`, with --within, one after the other.
        #[arg(long, value_parser = planted_in_controllers)]
        planted: Option<String>,
        /// A crash after every write of every workload, not after some that the seed chooses.
        #[arg(long)]
        every_crash: bool,
    },
    /// Proxies, their clients and upstreams, and the faults of a seed, or of many.
    Proxy {
        #[command(flatten)]
        seeds: Seeds,
        /// Puts a known bug back; `all`, with --within, one after the other.
        #[arg(long, value_parser = planted_in_proxies)]
        planted: Option<String>,
    },
    /// One world in this process; for the other commands.
    #[command(hide = true)]
    Child {
        seed: u64,
        #[command(subcommand)]
        kind: ChildKind,
    },
}

#[derive(Subcommand)]
enum ChildKind {
    Servers {
        #[arg(long)]
        planted: Option<Planted>,
        #[command(flatten)]
        reduction: Reduction,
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
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let malformed = || format!("invalid seed range {text:?}: expected A..B");
    let (start, end) = text.split_once("..").ok_or_else(malformed)?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| malformed());
    Ok(number(start)?..number(end)?)
}

/// Every bug that there is of its kind.
const ALL: &str = "all";

fn planted_in_proxies(text: &str) -> Result<String, String> {
    planted_name(text, proxies::planted_names())
}

fn planted_in_controllers(text: &str) -> Result<String, String> {
    planted_name(text, logic::planted_names())
}

fn planted_name(text: &str, names: impl Iterator<Item = &'static str>) -> Result<String, String> {
    let known: Vec<&str> = names.chain([ALL]).collect();
    if known.contains(&text) {
        return Ok(text.to_owned());
    }
    Err(format!("expected one of {}", known.join(", ")))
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
        runner::seeds(self.range(), &options)
    }

    /// Runs with a planted bug, or requires that it, or each one, is found.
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

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Action::Child { seed, kind } => {
            let kind = match kind {
                ChildKind::Servers { planted, reduction } => Kind::Servers {
                    find_planted: planted,
                    reduction,
                },
                ChildKind::Logic { bug, every_crash } => Kind::Logic { bug, every_crash },
                ChildKind::Proxies { bug } => Kind::Proxies { bug },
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
        Action::Logic {
            seeds,
            planted,
            every_crash,
        } => seeds.run_planted(planted, logic::planted_names(), |bug| Kind::Logic {
            bug,
            every_crash,
        }),
        Action::Proxy { seeds, planted } => {
            seeds.run_planted(planted, proxies::planted_names(), |bug| Kind::Proxies {
                bug,
            })
        }
    }
}
