//! The parameters of a server simulation, which are derived from the random seed. This module also defines the options
//! that omit parts of a simulation in order to minimize a failing run.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use trireme_raft::Timing;

use crate::disk::DiskProfile;
use crate::fault::Weights;

/// Known server bugs that the simulator can enable at runtime in the production build.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Planted {
    /// Writes are reported as durable without being synced.
    SyncSkipped,
    /// A leader finalizes a cluster version without checking that all members support it.
    LevelUnasked,
}

/// The sequence numbers of the faults to inject, written on the command line as `3,7` or `none`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultNumbers(pub BTreeSet<u64>);

/// A command-line argument that is not a list of fault numbers.
#[derive(Debug, thiserror::Error)]
#[error("invalid fault numbers {text:?}: expected a list such as 3,7, or {NO_FAULTS}")]
pub struct InvalidFaultNumbers {
    text: String,
}

impl FromStr for FaultNumbers {
    type Err = InvalidFaultNumbers;

    fn from_str(text: &str) -> Result<FaultNumbers, InvalidFaultNumbers> {
        if text == NO_FAULTS {
            return Ok(FaultNumbers::default());
        }
        let numbers = text.split(',').map(str::parse);
        let numbers: Result<BTreeSet<u64>, _> = numbers.collect();
        let numbers = numbers.map_err(|_| InvalidFaultNumbers { text: text.into() })?;
        Ok(FaultNumbers(numbers))
    }
}

const NO_FAULTS: &str = "none";

impl fmt::Display for FaultNumbers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str(NO_FAULTS);
        }
        let numbers: Vec<String> = self.0.iter().map(u64::to_string).collect();
        f.write_str(&numbers.join(","))
    }
}

/// Options that omit parts of a simulation to minimize a failing run. The remaining parts are unchanged, unless they
/// depend on an omitted part.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reduction {
    /// Inject only the faults with these numbers (for example 3,7, or none).
    #[arg(long)]
    pub only_faults: Option<FaultNumbers>,
    /// Maximum duration of the fault phase, in milliseconds.
    #[arg(long)]
    pub fault_ms: Option<u64>,
    /// Maximum number of clients.
    #[arg(long)]
    pub clients: Option<u64>,
    /// Maximum number of watchers.
    #[arg(long)]
    pub watchers: Option<u64>,
    /// Disable membership changes.
    #[arg(long)]
    pub steady: bool,
    /// Disable upgrades and rollbacks.
    #[arg(long)]
    pub one_release: bool,
}

impl Reduction {
    /// Returns the reductions as command-line arguments.
    pub fn arguments(&self) -> Vec<String> {
        let only_faults = self.only_faults.as_ref();
        let arguments = [
            only_faults.map(|numbers| format!("--only-faults={numbers}")),
            self.fault_ms.map(|limit| format!("--fault-ms={limit}")),
            self.clients.map(|limit| format!("--clients={limit}")),
            self.watchers.map(|limit| format!("--watchers={limit}")),
            self.steady.then(|| "--steady".to_owned()),
            self.one_release.then(|| "--one-release".to_owned()),
        ];
        arguments.into_iter().flatten().collect()
    }
}

/// All parameters of a server simulation that are derived from the random seed at the start of the run.
#[derive(Debug)]
pub struct Plan {
    pub servers: u64,
    pub clients: u64,
    pub watchers: u64,
    pub think_ms: u64,
    pub fault_ms: u64,
    pub pause_ms: u64,
    pub latency_ms: u64,
    /// History retention: how long overwritten revisions remain readable.
    pub history: Duration,
    /// Maximum interval between membership changes. 0 disables them.
    pub change_ms: u64,
    /// If true, all disks are full for a while at the end of the run.
    pub full_disks: bool,
    /// Mean interval between upgrades or rollbacks of a server. If the interval is not 0, the servers start with
    /// Trireme's first release. If the interval is 0, all servers run the current release throughout.
    pub upgrade_ms: u64,
    pub disk: DiskProfile,
    /// True if [`Planted::SyncSkipped`] is planted in the initial servers.
    pub skips_syncs: bool,
    pub weights: Weights,
    pub timing: Timing,
}

impl Plan {
    pub fn choose(random: &mut ChaCha8Rng, bug: Option<&str>, reduction: &Reduction) -> Plan {
        let planted = bug.and_then(|name| Planted::from_str(name, false).ok());
        let sync_min_us = random.random_range(200..=2_000);
        let mut plan = Plan {
            servers: if random.random_bool(0.7) { 3 } else { 5 },
            clients: random.random_range(3..=6),
            watchers: 3,
            think_ms: random.random_range(20..=80),
            fault_ms: random.random_range(20_000..=40_000),
            pause_ms: random.random_range(500..=2_500),
            latency_ms: random.random_range(1..=5),
            history: Duration::from_millis(random.random_range(1_000..=10_000)),
            change_ms: if random.random_bool(0.5) {
                random.random_range(1_000..=8_000)
            } else {
                0
            },
            full_disks: random.random_bool(0.4),
            upgrade_ms: if random.random_bool(0.5) {
                random.random_range(500..=4_000)
            } else {
                0
            },
            disk: DiskProfile {
                sync_min_us,
                sync_max_us: sync_min_us + random.random_range(200..=10_000),
                reports_size: false,
            },
            skips_syncs: planted == Some(Planted::SyncSkipped),
            weights: Weights::choose(random),
            timing: Timing {
                // Retain few entries, so that a briefly unavailable follower often needs a snapshot.
                snapshot_entries: random.random_range(40..=800),
                keep_entries: random.random_range(5..=60),
                finalize_ms: random.random_range(100..=5_000),
                finalize_unchecked: planted == Some(Planted::LevelUnasked),
                ..Timing::simulated()
            },
        };

        let limit = |value: &mut u64, limit: Option<u64>| {
            *value = limit.map_or(*value, |limit| limit.min(*value))
        };
        limit(&mut plan.fault_ms, reduction.fault_ms);
        limit(&mut plan.clients, reduction.clients);
        limit(&mut plan.watchers, reduction.watchers);
        limit(&mut plan.change_ms, reduction.steady.then_some(0));
        limit(&mut plan.upgrade_ms, reduction.one_release.then_some(0));
        plan
    }
}
