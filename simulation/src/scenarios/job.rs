//! The input of a scenario run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trireme_scenario::{Manifests, Millis, PlannedFault, Scenario};

/// Covers the longest backoff of a controller, twice.
const STALL_MARGIN: Duration = Duration::from_secs(60);
/// A start is given time for a CPU limit of a tenth of a core.
const MAX_THROTTLING: u32 = 10;
/// The number of consecutive seeds that share a started cluster, and with it the placement of the pods. It is also the
/// default number of seeds, which share nothing.
const SEEDS_PER_START: u64 = 10;

/// A seed with the faults to inject.
#[derive(Serialize, Deserialize)]
pub struct SeedPlan {
    pub seed: u64,
    /// All or some of the faults that the scenario plans for the seed.
    pub faults: Vec<PlannedFault>,
}

/// The manifests, scenario and options that all seeds of a command share.
#[derive(Default, Serialize, Deserialize)]
pub struct Job {
    /// The application under test.
    pub manifests: Manifests,
    /// The load, faults and expectations.
    pub scenario: Scenario,
    /// Set if the run tests Trireme itself instead of a user's application.
    pub suite: Option<Suite>,
    /// The name of a bug to plant in the controllers.
    pub bug: Option<String>,
}

impl Job {
    /// Returns the latency up to which a request counts as quiet, or `None` if the simulation must omit no request.
    pub fn idle_latency(&self) -> Option<Millis> {
        self.scenario
            .mode
            .idle_latency
            .filter(|_| self.suite.is_none())
    }

    /// Returns true if each fault is injected into its own copy of the cluster.
    pub fn isolates_faults(&self) -> bool {
        self.scenario.mode.steady_time.is_some()
    }

    /// Returns the seed that determines the cluster of `seed` until the end of the warm-up.
    pub fn start_seed(&self, seed: u64) -> u64 {
        // Isolated faults already share a start, and their seeds differ in little else.
        if seed < SEEDS_PER_START || self.isolates_faults() || self.suite.is_some() {
            return seed;
        }
        seed - seed % SEEDS_PER_START
    }

    /// Returns the paths that the load and the calls request from each workload.
    pub fn request_paths(&self) -> BTreeMap<String, BTreeSet<String>> {
        let applications = self.scenario.applications.values();
        let calls = applications.flat_map(|application| &application.calls);
        let loads = self.scenario.load.iter().map(|load| &load.service);
        let targets = loads
            .chain(calls)
            .filter_map(|destination| self.manifests.target(destination).ok());

        let mut paths: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for target in targets {
            for workload in self.manifests.workloads_behind(&target.service) {
                let requested = paths.entry(workload.id).or_default();
                requested.insert(target.path.clone());
            }
        }
        paths
    }

    /// Returns the time without progress after which a start, a drain or a rollout counts as stuck.
    pub fn stall_timeout(&self) -> Duration {
        let replacement_times = self.manifests.workloads().map(|workload| {
            let application = self.scenario.application(&workload.id);
            let own_time = application.startup + application.shutdown + application.latency;
            (own_time + workload.replacement_delay()).duration()
                + application.startup_cpu.duration() * MAX_THROTTLING
        });
        STALL_MARGIN + replacement_times.max().unwrap_or_default()
    }
}

/// A test of Trireme itself, which `simulation cluster` runs. The comments of the variants are its help text.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Suite {
    /// An application in the mesh and clients of the store, with faults of every type.
    Application,
    /// One of the controller workloads per seed, with faults of the leader.
    Controllers,
}
