//! Shrinks a failing run to the faults that it needs, by delta debugging.

use anyhow::Result;
use trireme_scenario::{Outcome, Run, evaluate};

use super::child;
use super::job::Job;
use super::output::{clear_progress, show_progress};

/// Bounds the time of shrinking. The result is then smaller than the original run, but may not be minimal.
const MAX_ATTEMPTS: usize = 200;

/// The failure that a shrunk run must keep.
#[derive(Clone, Copy)]
enum Failure {
    /// An invariant of the cluster is violated.
    Violation,
    /// The expectation with this index fails.
    Expectation(usize),
}

impl Failure {
    /// Returns the first failure of a run. A violated invariant takes precedence over the expectations.
    fn first_in(run: &Run, job: &Job) -> Failure {
        match new_failures(run, job).position(|has_failed| has_failed) {
            Some(index) if run.timeline.violations.is_empty() => Failure::Expectation(index),
            _ => Failure::Violation,
        }
    }

    fn occurs_in(self, run: &Run, job: &Job) -> bool {
        match self {
            Failure::Violation => !run.timeline.violations.is_empty(),
            Failure::Expectation(index) => new_failures(run, job).nth(index) == Some(true),
        }
    }
}

/// Returns for each expectation whether it has a failure that is not suppressed.
fn new_failures(run: &Run, job: &Job) -> impl Iterator<Item = bool> {
    let outcomes = evaluate(&job.manifests, &job.scenario, run, None);
    outcomes
        .into_iter()
        .map(|outcome| outcome.as_ref().is_some_and(Outcome::is_new_failure))
}

/// Removes ever smaller groups of faults while the run keeps its first failure, until no single fault can be removed.
pub fn shrink(job: &Job, failing: Run) -> Result<Run> {
    let failure = Failure::first_in(&failing, job);
    let seed = failing.seed;
    let mut smallest = failing;
    let mut attempts = Vec::new();

    let halve = |size: &usize| (*size > 1).then(|| size.div_ceil(2));
    for group_size in std::iter::successors(Some(smallest.faults.len()), halve) {
        // Try to remove each group of consecutive faults, and start over after each success.
        let mut start = 0;
        while start < smallest.faults.len() && attempts.len() < MAX_ATTEMPTS {
            let mut faults = smallest.faults.clone();
            let end = faults.len().min(start + group_size);
            faults.drain(start..end);
            start = end;
            if attempts.contains(&faults) {
                continue;
            }
            attempts.push(faults.clone());

            show_progress(&format!(
                "Shrinking seed {seed}: trying {} of {} fault(s)",
                faults.len(),
                smallest.faults.len()
            ));
            let run = child::simulate(job, seed, faults)?.swap_remove(0);
            if failure.occurs_in(&run, job) {
                smallest = run;
                start = 0;
            }
        }
    }

    clear_progress();
    Ok(smallest)
}
