//! Shrinks a failing simulation: shortens the fault phase and removes clients and faults, as long as the reduced run
//! still violates the same property. Like the simulation, shrinking is deterministic.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::plan::{FaultNumbers, Plan, Reduction};
use crate::runner::{Kind, Simulation};

/// Maximum number of simulation runs. Each takes a few seconds.
const MAX_RUNS: u64 = 200;
/// Number of increments into which the fault phase is divided when shorter durations are tried.
const TIME_STEPS: u64 = 8;

/// Returns the property name of a violation: the text before the details, without digits.
fn property(violation: &str) -> String {
    let text = violation.split(": ").next().unwrap_or_default();
    text.chars()
        .filter(|character| !character.is_ascii_digit())
        .collect()
}

struct Shrinker {
    /// Returns the simulation to run with a reduction.
    kind: fn(Reduction) -> Kind,
    seed: u64,
    bug: Option<String>,
    /// The properties that the original simulation run violated. A reduced run counts as the same failure only if it
    /// violates at least one of them.
    properties: BTreeSet<String>,
    best: Reduction,
    /// Numbers of the faults in the smallest failing run.
    faults: Vec<u64>,
    /// The trace lines of the faults in `faults`.
    fault_lines: Vec<String>,
    runs: u64,
}

impl Shrinker {
    /// Runs the simulation with `change` applied to the best reduction so far. If the simulation still fails, keeps the
    /// change and returns true.
    fn attempt(&mut self, description: &str, change: impl FnOnce(&mut Reduction)) -> Result<bool> {
        let mut reduction = self.best.clone();
        change(&mut reduction);
        if self.runs >= MAX_RUNS || (self.runs > 0 && reduction == self.best) {
            return Ok(false);
        }
        self.runs += 1;
        let simulation = Simulation {
            kind: (self.kind)(reduction.clone()),
            bug: self.bug.clone(),
        };

        let report = simulation.run(self.seed)?;
        let violated: BTreeSet<String> = report
            .violations
            .iter()
            .map(|violation| property(violation))
            .collect();
        if self.properties.is_empty() {
            self.properties.clone_from(&violated);
        }

        let fails = !violated.is_disjoint(&self.properties);
        println!("{description}: {}", if fails { "fails" } else { "passes" });
        if fails {
            self.best = reduction;
            let lines = report
                .trace
                .lines()
                .filter(|line| line[7..].starts_with(" fault "));
            self.fault_lines = lines.map(str::to_owned).collect();
            let numbers = self
                .fault_lines
                .iter()
                .filter_map(|line| line.split(" number ").nth(1));
            self.faults = numbers.filter_map(|number| number.parse().ok()).collect();
        }
        Ok(fails)
    }

    /// Removes faults in chunks of decreasing size, down to one at a time (delta debugging).
    fn fewer_faults(&mut self) -> Result<()> {
        let mut chunk = self.faults.len();
        while chunk > 0 {
            let mut at = 0;
            while at < self.faults.len() {
                let end = self.faults.len().min(at + chunk);
                let mut remaining = self.faults.clone();
                let omitted: Vec<u64> = remaining.drain(at..end).collect();
                let description = format!("without faults {omitted:?}, {} left", remaining.len());
                let remaining = FaultNumbers(remaining.into_iter().collect());
                if !self.attempt(&description, |next| next.only_faults = Some(remaining))? {
                    at = end;
                }
            }
            chunk /= 2;
        }
        Ok(())
    }
}

/// Shrinks a failing seed, and prints the command that reproduces the minimal failure.
pub fn shrink(
    kind: fn(Reduction) -> Kind,
    seed: u64,
    bug: Option<String>,
    reduction: Reduction,
) -> Result<()> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let plan = Plan::choose(&mut random, bug.as_deref(), &reduction);
    let mut shrinker = Shrinker {
        kind,
        seed,
        bug,
        properties: BTreeSet::new(),
        best: Reduction::default(),
        faults: Vec::new(),
        fault_lines: Vec::new(),
        runs: 0,
    };
    if !shrinker.attempt(&format!("seed {seed}"), |next| *next = reduction)? {
        bail!("seed {seed} passes, so there is nothing to shrink");
    }

    for step in 1..TIME_STEPS {
        let fault_ms = plan.fault_ms * step / TIME_STEPS;
        let description = format!("faults for {fault_ms} ms");
        if shrinker.attempt(&description, |next| next.fault_ms = Some(fault_ms))? {
            break;
        }
    }

    if plan.change_ms > 0 {
        shrinker.attempt("no membership changes", |next| next.steady = true)?;
    }
    if plan.upgrade_ms > 0 {
        shrinker.attempt("one release", |next| next.one_release = true)?;
    }

    shrinker.fewer_faults()?;
    for clients in 1..plan.clients {
        let description = format!("{clients} clients");
        if shrinker.attempt(&description, |next| next.clients = Some(clients))? {
            break;
        }
    }

    shrinker.attempt("no watchers", |next| next.watchers = Some(0))?;
    // With fewer clients, fewer faults may be enough to reproduce the failure, so try to remove faults again.
    shrinker.fewer_faults()?;
    println!("after {} runs, these faults remain:", shrinker.runs);
    for line in &shrinker.fault_lines {
        println!("{line}");
    }

    let planted = shrinker.bug.map(|bug| format!(" --planted {bug}"));
    let planted = planted.unwrap_or_default();
    let arguments = shrinker.best.arguments().join(" ");
    let command = kind(shrinker.best).command();
    println!("simulation {command} --seed {seed}{planted} {arguments}");
    Ok(())
}
