//! Simulates each seed in its own process, and shrinks the first one that fails.

use std::io::{IsTerminal, Write};
use std::ops::Range;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use trireme_scenario::{PlannedFault, Report, Run, Timeline};

use super::Job;
use crate::{cluster, runner};

/// A run's CPU limit, which only ends a run that hangs.
const BASE_CPU_S: u64 = 600;
const CPU_S_PER_SIMULATED_S: u64 = 20;
const MAX_SHRINK_RUNS: usize = 200;

/// Entry point of a seed's process. Reads the run from standard input and prints its timeline.
pub fn child() -> Result<()> {
    let (job, seed, faults) = serde_json::from_str(&std::io::read_to_string(std::io::stdin())?)?;
    let result = runner::on_simulation_thread(move || cluster::run(job, seed, faults));
    println!(
        "{}",
        serde_json::to_string(&result.map_err(|error| format!("{error:#}")))?
    );
    std::process::exit(0)
}

pub fn simulate(job: &Job, seed: u64, faults: Vec<PlannedFault>) -> Result<Run> {
    let mut command =
        runner::child_command(BASE_CPU_S + CPU_S_PER_SIMULATED_S * job.scenario.duration.0 / 1000);
    let mut child = command
        .arg("scenario-child")
        .stdin(Stdio::piped())
        .spawn()
        .context("failed to start the simulation process")?;
    child
        .stdin
        .take()
        .context("the process has no input")?
        .write_all(&serde_json::to_vec(&(job, seed, &faults))?)?;
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "the simulation of seed {seed} crashed: {}, {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    let timeline = serde_json::from_slice::<Result<Timeline, String>>(&output.stdout)?;
    Ok(Run::new(
        seed,
        faults,
        timeline.map_err(|error| anyhow!(error))?,
    ))
}

/// Shows one line of progress. A terminal keeps only the latest.
pub fn progress(line: &str) {
    match std::io::stderr().is_terminal() {
        true => eprint!("\r\x1b[K{line}"),
        false if !line.is_empty() => eprintln!("{line}"),
        false => {}
    }
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn in_parallel(
    job: &Job,
    runs: impl Iterator<Item = (u64, Vec<PlannedFault>)>,
) -> Result<Vec<Run>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = runs
            .map(|(seed, faults)| scope.spawn(move || simulate(job, seed, faults)))
            .collect();
        threads
            .into_iter()
            .map(|it| {
                it.join()
                    .map_err(|_| anyhow!("the thread that runs a seed panicked"))?
            })
            .collect()
    })
}

/// Runs the seeds, with all faults or with those whose numbers are in `only`.
pub fn sweep(job: &Job, mut seeds: Range<u64>, only: Option<&[usize]>) -> Result<Report> {
    let Job {
        manifests,
        scenario,
        ..
    } = job;
    let count = scenario.plan(manifests, seeds.start).len();
    ensure!(
        only.into_iter()
            .flatten()
            .all(|it| (1..=count).contains(it)),
        "invalid --only-faults: the scenario has {count} fault(s)"
    );

    let plan = |seed| {
        (
            seed,
            scenario
                .plan(manifests, seed)
                .into_iter()
                .filter(|it| only.is_none_or(|only| only.contains(&it.number)))
                .collect(),
        )
    };
    let mut report = Report {
        notes: manifests.notes.iter().cloned().collect(),
        ..Report::default()
    };
    let total = seeds.end.saturating_sub(seeds.start);
    let started = Instant::now();
    ensure!(total > 0, "the range of seeds is empty");
    progress(&format!(
        "Simulating {total} seed(s) of {} with {count} fault(s)",
        scenario.duration
    ));
    while !seeds.is_empty() {
        for run in in_parallel(job, seeds.by_ref().take(cpus()).map(plan))? {
            report.add_seed(scenario, run.seed, &run.timeline);
            report.explain(manifests, scenario, &run);
            if report.seeds == 1 || report.failed_seeds == [run.seed] {
                (report.replay, report.simulated) = (replay_flags(&run, count), run);
            }
        }
        let left_s =
            started.elapsed().as_secs_f64() / report.seeds as f64 * (total - report.seeds) as f64;
        progress(&format!(
            "{} of {total} seeds, {} failed, about {left_s:.0} s left",
            report.seeds,
            report.failed_seeds.len()
        ));
    }
    progress("");
    Ok(report)
}

fn replay_flags(run: &Run, all_faults: usize) -> String {
    let numbers: Vec<_> = run.faults.iter().map(|it| it.number.to_string()).collect();
    match numbers.len() == all_faults {
        true => format!("--seed {}", run.seed),
        false => format!("--seed {} --only-faults {}", run.seed, numbers.join(","))
            .trim_end()
            .into(),
    }
}

/// Runs the seeds and, unless `only` is given, shrinks the first failure.
pub fn run(job: &Job, seeds: Range<u64>, only: Option<&[usize]>) -> Result<Report> {
    let mut report = sweep(job, seeds, only)?;
    if !report.passed && only.is_none() {
        let all_faults = report.simulated.faults.len();
        let run = shrink(job, std::mem::take(&mut report.simulated))?;
        // The findings of the smallest run come first. If it needs no fault, the others only distract.
        let others = std::mem::take(&mut report.findings);
        report.explain(&job.manifests, &job.scenario, &run);
        if !run.faults.is_empty() {
            report.add_findings(others);
        }
        (report.replay, report.simulated) = (replay_flags(&run, all_faults), run);
    }
    Ok(report)
}

/// Removes ever smaller groups of faults while the run keeps its first failure, until no single fault can be removed.
fn shrink(job: &Job, mut best: Run) -> Result<Run> {
    let failures = |run: &Run| {
        let verdicts = job
            .scenario
            .verdicts(&run.timeline)
            .into_iter()
            .map(|it| !it.passed);
        [!run.timeline.violations.is_empty()]
            .into_iter()
            .chain(verdicts)
            .collect::<Vec<_>>()
    };
    let kept = failures(&best).iter().position(|it| *it).unwrap_or(0);
    let mut group = best.faults.len();
    let mut start = 0;
    let mut tried = Vec::new();
    while group > 0 && tried.len() < MAX_SHRINK_RUNS {
        if start >= best.faults.len() {
            (group, start) = (if group == 1 { 0 } else { group.div_ceil(2) }, 0);
            continue;
        }
        let mut faults = best.faults.clone();
        faults.drain(start..faults.len().min(start + group));
        start += group;
        if !tried.contains(&faults) {
            progress(&format!(
                "Shrinking seed {}: trying {} of {} fault(s)",
                best.seed,
                faults.len(),
                best.faults.len()
            ));
            tried.push(faults.clone());
            let run = simulate(job, best.seed, faults)?;
            if failures(&run)[kept] {
                (best, start) = (run, 0);
            }
        }
    }
    progress("");
    Ok(best)
}
