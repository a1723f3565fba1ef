//! Simulates a range of seeds in parallel, and collects their results in a report.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, mpsc};
use std::time::Instant;

use anyhow::{Result, ensure};
use trireme_scenario::{Report, Run};

use super::job::{Job, SeedPlan};
use super::output::{clear_progress, show_progress};
use super::{child, shrink};

/// Returns the range that contains only `seed` or, if that is not set, `default`.
pub fn select(seed: Option<u64>, default: Range<u64>) -> Range<u64> {
    match seed {
        Some(seed) => seed..seed.saturating_add(1),
        None => default,
    }
}

/// Runs [`sweep`], and shrinks the first failing seed unless `only_faults` selects the faults.
pub fn sweep_and_shrink(
    job: &Job,
    seeds: Range<u64>,
    only_faults: Option<&[usize]>,
) -> Result<Report> {
    let mut report = sweep(job, seeds, only_faults)?;
    let is_smallest = job.isolates_faults() || report.simulated.faults.is_empty();
    if report.passed || only_faults.is_some() || is_smallest {
        return Ok(report);
    }

    let fault_count = report.simulated.faults.len();
    let smallest = shrink::shrink(job, std::mem::take(&mut report.simulated))?;

    report.add_shrunk(&job.manifests, &job.scenario, &smallest);
    show_run(&mut report, smallest, fault_count);
    Ok(report)
}

/// Simulates the seeds, with all faults or with those whose numbers are in `only_faults`.
pub fn sweep(job: &Job, seeds: Range<u64>, only_faults: Option<&[usize]>) -> Result<Report> {
    let fault_count = job.scenario.fault_count();
    for number in only_faults.unwrap_or_default() {
        ensure!(
            (1..=fault_count).contains(number),
            "invalid --only-faults: the scenario has {fault_count} fault(s)"
        );
    }
    ensure!(!seeds.is_empty(), "the range of seeds is empty");

    let seed_count = seeds.end - seeds.start;
    let selected_count = only_faults.map_or(fault_count, <[usize]>::len);
    let started = Instant::now();
    show_progress(&format!(
        "Simulating {seed_count} seed(s) with {selected_count} fault(s)"
    ));

    let mut report = Report {
        notes: job.manifests.notes.iter().cloned().collect(),
        ..Report::default()
    };
    simulate_in_parallel(job, seeds, only_faults, |seed, mut runs| {
        match report.add_seed(&job.manifests, &job.scenario, &runs) {
            Some(index) if report.failed_seeds == [seed] => {
                show_run(&mut report, runs.swap_remove(index), fault_count)
            }
            None if report.seeds == 1 => {
                let run = Run::concatenate(seed, runs);
                let complete_count = only_faults.map_or(run.faults.len(), |_| fault_count);
                show_run(&mut report, run, complete_count);
            }
            _ => {}
        }
        show_sweep_progress(&report, seed_count, started);
    })?;
    clear_progress();
    Ok(report)
}

/// Keeps every core busy with a batch of seeds, and passes the runs to `consume` in the order of their seeds.
fn simulate_in_parallel(
    job: &Job,
    seeds: Range<u64>,
    only_faults: Option<&[usize]>,
    mut consume: impl FnMut(u64, Vec<Run>),
) -> Result<()> {
    let unclaimed = Mutex::new(seeds.clone());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let max_batch_size = (seeds.end - seeds.start).div_ceil(cores as u64);
    let claim = || take_batch(job, &mut *unclaimed.lock().ok()?, max_batch_size);
    std::thread::scope(|scope| {
        let (sender, receiver) = mpsc::sync_channel(0);
        for _ in 0..cores {
            let sender = sender.clone();
            scope.spawn(move || {
                while let Some(batch) = claim() {
                    let plans = batch.clone().map(|seed| plan_seed(job, seed, only_faults));
                    let result = child::simulate_batch(job, plans.collect());
                    if sender.send((batch.start, result)).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);

        let mut finished = BTreeMap::new();
        let mut next_seed = seeds.start;
        for (seed, result) in receiver {
            finished.insert(seed, result);
            while let Some(result) = finished.remove(&next_seed) {
                for (seed, runs) in result? {
                    consume(seed, runs);
                    next_seed += 1;
                }
            }
        }
        Ok(())
    })
}

/// Removes the first seeds that have the same start from `seeds`, and returns them.
fn take_batch(job: &Job, seeds: &mut Range<u64>, max_size: u64) -> Option<Range<u64>> {
    let first = seeds.next()?;
    while !seeds.is_empty()
        && seeds.start - first < max_size
        && job.start_seed(seeds.start) == job.start_seed(first)
    {
        seeds.start += 1;
    }
    Some(first..seeds.start)
}

fn plan_seed(job: &Job, seed: u64, only_faults: Option<&[usize]>) -> SeedPlan {
    let mut faults = job.scenario.plan(&job.manifests, seed);
    if let Some(numbers) = only_faults {
        faults.retain(|fault| numbers.contains(&fault.number));
    }
    SeedPlan { seed, faults }
}

/// Makes `run` the run that the report shows. `fault_count` is the number of faults in the complete plan.
fn show_run(report: &mut Report, run: Run, fault_count: usize) {
    report.replay = run.replay_flags(fault_count);
    report.simulated = run;
}

fn show_sweep_progress(report: &Report, seed_count: u64, started: Instant) {
    let finished = report.seeds;
    let failed = report.failed_seeds.len();
    let seconds_per_seed = started.elapsed().as_secs_f64() / finished as f64;
    let remaining_s = seconds_per_seed * (seed_count - finished) as f64;
    show_progress(&format!(
        "{finished} of {seed_count} seeds, {failed} failed, about {remaining_s:.0} s left"
    ));
}
