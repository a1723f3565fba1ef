//! Simulates a range of seeds in parallel, and collects their results in a report.

use std::ops::Range;
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use trireme_scenario::{PlannedFault, Report, Run};

use super::job::Job;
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
    if report.passed || only_faults.is_some() {
        return Ok(report);
    }

    let fault_count = report.simulated.faults.len();
    let smallest = shrink::shrink(job, std::mem::take(&mut report.simulated))?;

    // The findings of the smallest run come first. If it needs no fault, the others only distract.
    let other_findings = std::mem::take(&mut report.findings);
    report.explain(&job.manifests, &job.scenario, &smallest);
    if !smallest.faults.is_empty() {
        report.add_findings(other_findings);
    }

    show_run(&mut report, smallest, fault_count);
    Ok(report)
}

/// Simulates the seeds, with all faults or with those whose numbers are in `only_faults`.
pub fn sweep(job: &Job, seeds: Range<u64>, only_faults: Option<&[usize]>) -> Result<Report> {
    let fault_count = job.scenario.plan(&job.manifests, seeds.start).len();
    for number in only_faults.unwrap_or_default() {
        ensure!(
            (1..=fault_count).contains(number),
            "invalid --only-faults: the scenario has {fault_count} fault(s)"
        );
    }
    ensure!(!seeds.is_empty(), "the range of seeds is empty");

    let seed_count = seeds.end - seeds.start;
    let started = Instant::now();
    show_progress(&format!(
        "Simulating {seed_count} seed(s) of {} with {fault_count} fault(s)",
        job.scenario.duration
    ));

    let mut report = Report {
        notes: job.manifests.notes.iter().cloned().collect(),
        ..Report::default()
    };
    let parallelism = std::thread::available_parallelism().map_or(1, usize::from);
    let mut remaining = seeds;
    while !remaining.is_empty() {
        let batch: Vec<u64> = remaining.by_ref().take(parallelism).collect();
        for run in simulate_in_parallel(job, &batch, only_faults)? {
            add_run(&mut report, job, run, fault_count);
        }
        show_sweep_progress(&report, seed_count, started);
    }
    clear_progress();
    Ok(report)
}

fn simulate_in_parallel(
    job: &Job,
    seeds: &[u64],
    only_faults: Option<&[usize]>,
) -> Result<Vec<Run>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for &seed in seeds {
            let faults = plan_faults(job, seed, only_faults);
            threads.push(scope.spawn(move || child::simulate(job, seed, faults)));
        }

        let mut runs = Vec::new();
        for thread in threads {
            let result = thread
                .join()
                .map_err(|_| anyhow!("the thread that runs a seed panicked"))?;
            runs.push(result?);
        }
        Ok(runs)
    })
}

fn plan_faults(job: &Job, seed: u64, only_faults: Option<&[usize]>) -> Vec<PlannedFault> {
    let mut faults = job.scenario.plan(&job.manifests, seed);
    if let Some(numbers) = only_faults {
        faults.retain(|fault| numbers.contains(&fault.number));
    }
    faults
}

fn add_run(report: &mut Report, job: &Job, run: Run, fault_count: usize) {
    report.add_seed(&job.scenario, run.seed, &run.timeline);
    report.explain(&job.manifests, &job.scenario, &run);

    let is_first_seed = report.seeds == 1;
    let is_first_failure = report.failed_seeds == [run.seed];
    if is_first_seed || is_first_failure {
        show_run(report, run, fault_count);
    }
}

/// Makes `run` the run that the report shows. `fault_count` is the number of faults in the complete plan.
fn show_run(report: &mut Report, run: Run, fault_count: usize) {
    report.replay = replay_flags(&run, fault_count);
    report.simulated = run;
}

fn replay_flags(run: &Run, fault_count: usize) -> String {
    let seed = run.seed;
    if run.faults.len() == fault_count {
        return format!("--seed {seed}");
    }
    if run.faults.is_empty() {
        return format!("--seed {seed} --only-faults");
    }

    let numbers: Vec<String> = run
        .faults
        .iter()
        .map(|fault| fault.number.to_string())
        .collect();
    format!("--seed {seed} --only-faults {}", numbers.join(","))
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
