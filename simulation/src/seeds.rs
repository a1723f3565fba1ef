//! The flags that select seeds, and the output for the seeds that they select.

use std::collections::VecDeque;
use std::io::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use clap::{Arg, Args};

use crate::runner::{Kind, Report, Simulation};
use crate::{seed_range, trace_report};

/// The `--planted` value that selects every bug of a simulation.
const ALL_BUGS: &str = "all";

#[derive(Args)]
pub struct Seeds {
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Range of seeds to run, as A..B (B is excluded).
    #[arg(long, value_parser = seed_range::parse)]
    seeds: Option<Range<u64>>,
    /// Run consecutive seeds until this many minutes have passed, and print the range that was covered.
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<u64>,
    /// Run each seed in two processes and compare their traces.
    #[arg(long)]
    twice: bool,
    /// Print the trace.
    #[arg(long)]
    trace: bool,
    /// Succeed only if the planted bug is found within this many seeds.
    #[arg(long, requires = "planted")]
    within: Option<u64>,
    /// Write an HTML report of the seed to this file.
    #[arg(long, requires = "seed")]
    report: Option<PathBuf>,
    /// Plant a known bug.
    #[arg(long)]
    pub planted: Option<String>,
}

/// An invalid value of `--planted`.
#[derive(Debug, thiserror::Error)]
#[error("expected one of {}, {ALL_BUGS}", .known.join(", "))]
struct UnknownBug {
    known: Vec<String>,
}

/// Restricts `--planted` to the bugs of `kind`.
pub fn one_bug(kind: Kind) -> impl FnOnce(Arg) -> Arg {
    move |flag| flag.value_parser(kind.bugs())
}

/// Restricts `--planted` to the bugs of `kind` and `all`.
pub fn one_bug_or_all(kind: Kind) -> impl FnOnce(Arg) -> Arg {
    let parse = move |text: &str| {
        let known = kind.planted_names();
        if text == ALL_BUGS || known.iter().any(|name| name == text) {
            return Ok(text.to_owned());
        }
        Err(UnknownBug { known })
    };
    let help = "Plant a known bug. With --within, `all` tests each bug in turn";
    move |flag| flag.value_parser(parse).help(help)
}

impl Seeds {
    pub fn range(&self) -> Range<u64> {
        match (self.seed, &self.seeds) {
            (Some(seed), _) => seed..seed + 1,
            (None, Some(seeds)) => seeds.clone(),
            (None, None) if self.minutes.is_some() => 0..u64::MAX,
            (None, None) => 0..1,
        }
    }

    /// Runs the seeds. With `--within`, requires instead that each selected bug is found.
    pub fn run(&self, kind: Kind) -> anyhow::Result<()> {
        if let (Some(within), Some(bug)) = (self.within, &self.planted) {
            let names = match bug == ALL_BUGS {
                true => kind.planted_names(),
                false => vec![bug.clone()],
            };
            for name in names {
                find_planted(&kind, &name, self.range().start, within)?;
            }
            return Ok(());
        }

        let bug = self.planted.clone();
        let simulation = Simulation { kind, bug };
        if let (Some(seed), Some(file)) = (self.seed, &self.report) {
            let result = self.run_seed(&simulation, seed)?;
            let report = trace_report::convert(simulation.kind.command(), seed, result);
            std::fs::write(file, report.html())?;
        }
        std::thread::scope(|scope| self.run_range(scope, &simulation))
    }

    fn run_seed(&self, simulation: &Simulation, seed: u64) -> anyhow::Result<Report> {
        let report = match self.twice {
            true => simulation.run_twice(seed)?,
            false => simulation.run(seed)?,
        };
        if self.trace {
            std::io::stdout().write_all(report.trace.as_bytes())?;
        }
        Ok(report)
    }

    /// Runs the seeds in parallel, one per CPU, and prints a line for each in order. The error lists the seeds that
    /// violate a property.
    fn run_range<'scope>(
        &'scope self,
        scope: &'scope std::thread::Scope<'scope, '_>,
        simulation: &'scope Simulation,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let range = self.range();
        let limit = self.minutes.map(Duration::from_mins);
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let parallelism = match self.trace {
            true => 1,
            false => (cpus / self.runs_per_seed()).max(1),
        };

        let mut failed = Vec::new();
        let mut total = Report::default();
        let mut end = range.start;
        let mut running = VecDeque::new();
        loop {
            let expired = limit.is_some_and(|limit| started.elapsed() >= limit);
            while running.len() < parallelism && end < range.end && !expired {
                let seed = end;
                let run = move || {
                    let seed_started = Instant::now();
                    let report = self.run_seed(simulation, seed)?;
                    anyhow::Ok((report, seed_started.elapsed()))
                };
                running.push_back((seed, scope.spawn(run)));
                end += 1;
            }

            let Some((seed, run)) = running.pop_front() else {
                break;
            };
            let (report, wall_time) = run
                .join()
                .map_err(|_| anyhow!("the thread that runs a seed panicked"))??;
            println!(
                "seed {seed}: {}, trace {}{}",
                self.statistics(&simulation.kind, &report, wall_time),
                report.trace_hash(),
                if self.twice { " twice" } else { "" },
            );
            print_violations(seed, &report);
            if !report.violations.is_empty() {
                failed.push(seed);
            }
            total.add_totals(report);
        }

        println!(
            "{} seeds, --seeds {}..{end}{}: {}",
            end - range.start,
            range.start,
            if self.twice { ", each twice" } else { "" },
            self.statistics(&simulation.kind, &total, started.elapsed()),
        );
        if !failed.is_empty() {
            let command = simulation.kind.command();
            bail!(
                "seeds {failed:?} violate properties; run `{command} --seed N --trace` for details"
            );
        }
        Ok(())
    }

    fn runs_per_seed(&self) -> usize {
        if self.twice { 2 } else { 1 }
    }

    /// Formats the speed and the counters of a report. The speed is in simulated seconds per second or, for the logic
    /// simulation, in decisions and commands per second.
    fn statistics(&self, kind: &Kind, report: &Report, wall_time: Duration) -> String {
        let wall_s = wall_time.as_secs_f64();
        let per_second = |amount: f64| amount / wall_s * self.runs_per_seed() as f64;
        let speed = if let Kind::Logic { .. } = kind {
            let decided: u64 = report.counts.iter().take(2).map(|(_, count)| count).sum();
            let rate = per_second(decided as f64);
            format!("in {wall_s:.1} s ({rate:.0} decisions/s)")
        } else {
            let simulated_s = report.simulated_ms as f64 / 1e3;
            let rate = per_second(simulated_s);
            format!("{simulated_s:.1} simulated s in {wall_s:.1} s ({rate:.0}x)")
        };

        let counts = report.counts.iter();
        let counts = counts.map(|(name, count)| format!("{count} {name}"));
        format!("{speed}, {}", Vec::from_iter(counts).join(", "))
    }
}

fn print_violations(seed: u64, report: &Report) {
    for violation in &report.violations {
        println!("seed {seed} VIOLATES {violation}");
    }
}

/// Runs up to `within` seeds with a planted bug, and prints the first seed that detects it. Fails if none does.
fn find_planted(kind: &Kind, name: &str, first: u64, within: u64) -> anyhow::Result<()> {
    let simulation = Simulation {
        kind: kind.clone(),
        bug: Some(name.to_owned()),
    };
    let started = Instant::now();
    for seed in first..first + within {
        let report = simulation.run(seed)?;
        if report.violations.is_empty() {
            println!("seed {seed}: not found");
            continue;
        }
        print_violations(seed, &report);
        println!(
            "{name}: found by seed {seed}, after {} seeds and {:.1} s",
            seed - first + 1,
            started.elapsed().as_secs_f64()
        );
        return Ok(());
    }
    bail!("{name} was not found within {within} seeds")
}
