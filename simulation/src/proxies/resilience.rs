//! Resilience simulation: two-sided properties of outlier detection and circuit breaking.
//!
//! Every seed runs one scenario for each ejection reason ([`outlier`]) and each circuit breaker ([`breaker`]), with
//! random settings and traffic. A scenario has its own real proxy, and sends it one event at a time, so the checkers
//! know exactly what the proxy must do. A scenario that does not exercise its reason or breaker fails the run.
//!
//! The proxies receive their configuration directly, without a control plane, because Istio's API cannot express all
//! of Envoy's ejection reasons and circuit breakers.

mod breaker;
mod fixture;
mod outlier;
mod upstreams;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::record::{Record, now_ms};
use crate::outcome::Outcome;
use crate::sim::Sim;
use crate::{bugs, determinism};

/// Maximum latency of a message. The timeouts and pauses of the scenarios assume this value.
const LATENCY: Duration = Duration::from_millis(1);
/// Simulated time within which all scenarios must finish. The longest scenario takes about two minutes.
const RUN_TIMEOUT_MS: u64 = 300_000;

/// A planted bug. It gives the proxy other settings than the checker, so that the proxy appears to misbehave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    NeverEjects,
    EjectsHealthyHost,
    ReturnsEarly,
    ReturnsLate,
    NeverRejects,
    RejectsAboveLimit,
    RejectsBelowLimit,
}

pub const BUGS: [(Bug, &str); 7] = [
    (Bug::NeverEjects, "never-ejects"),
    (Bug::EjectsHealthyHost, "ejects-healthy-host"),
    (Bug::ReturnsEarly, "returns-early"),
    (Bug::ReturnsLate, "returns-late"),
    (Bug::NeverRejects, "never-rejects"),
    (Bug::RejectsAboveLimit, "rejects-above-limit"),
    (Bug::RejectsBelowLimit, "rejects-below-limit"),
];

/// The inputs of one scenario.
struct Scenario {
    /// The name of the scenario, and of the simulated host that runs its client, proxy and upstreams.
    name: String,
    random: ChaCha8Rng,
    bug: Option<Bug>,
    record: Record,
}

/// Named counts of what a scenario has exercised.
type Counts = Vec<(&'static str, u64)>;

/// Starts scenarios, and collects their results.
struct Scenarios {
    sim: Sim,
    random: ChaCha8Rng,
    bug: Option<Bug>,
    record: Record,
    /// The counts of each scenario by name, or `None` while the scenario is running.
    results: Rc<RefCell<BTreeMap<String, Option<Counts>>>>,
}

impl Scenarios {
    /// Starts a scenario on its own simulated host. An error that the scenario returns is a violation.
    fn start<F>(&mut self, name: String, run: impl FnOnce(Scenario) -> F)
    where
        F: Future<Output = anyhow::Result<Counts>> + 'static,
    {
        let running = run(Scenario {
            name: name.clone(),
            random: ChaCha8Rng::seed_from_u64(self.random.random()),
            bug: self.bug,
            record: self.record.clone(),
        });
        let record = self.record.clone();
        let results = self.results.clone();
        results.borrow_mut().insert(name.clone(), None);
        self.sim.client(name.clone(), async move {
            let counts = running.await.unwrap_or_else(|error| {
                record.violation(format_args!("{name}: {error:#}"));
                Counts::new()
            });
            results.borrow_mut().insert(name, Some(counts));
            Ok(())
        });
    }

    /// Runs the simulation until all scenarios have finished, and returns the sums of their counts.
    fn finish(mut self) -> anyhow::Result<Counts> {
        while self.results.borrow().values().any(Option::is_none) && now_ms() < RUN_TIMEOUT_MS {
            self.sim.step()?;
        }
        let mut sums = BTreeMap::new();
        for (name, counts) in self.results.take() {
            if counts.is_none() {
                self.record.violation(format_args!(
                    "{name}: the scenario did not finish within {RUN_TIMEOUT_MS} ms"
                ));
            }
            for (name, count) in counts.into_iter().flatten() {
                *sums.entry(name).or_default() += count;
            }
        }
        Ok(sums.into_iter().collect())
    }
}

/// Runs the simulation for one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(seed: u64, bug: Option<&str>) -> anyhow::Result<Outcome> {
    determinism::begin(seed);
    let record = Record::default();
    let mut scenarios = Scenarios {
        sim: Sim::new(seed, LATENCY),
        random: ChaCha8Rng::seed_from_u64(seed),
        bug: bugs::find(&BUGS, bug)?,
        record: record.clone(),
        results: Rc::default(),
    };
    for (name, reason) in outlier::cases() {
        scenarios.start(name, |scenario| outlier::run(scenario, reason));
    }
    for (name, case) in breaker::cases() {
        scenarios.start(name, |scenario| breaker::run(scenario, case));
    }

    Ok(record.outcome(scenarios.finish()?))
}
