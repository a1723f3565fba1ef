//! `trireme simulate` and `trireme chaos run`: run a user's scenario in the [simulated cluster](crate::cluster), and on
//! a live one. The [`driver`] is the same for both.

pub mod driver;
mod experiments;
mod input;
mod live;
pub mod recorder;
mod rest;
pub mod seeds;

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use trireme_scenario::{Manifests, Report, Scenario};
use trireme_simulation_flags::{Common, Output, Run, Simulate};

use rest::Rest;

/// The manifests, scenario and options of a run.
#[derive(Default, Serialize, Deserialize)]
pub struct Job {
    pub manifests: Manifests,
    pub scenario: Scenario,
    /// Set if the run tests Trireme itself.
    pub suite: Option<crate::cluster::self_test::Suite>,
    /// A planted bug of the controllers.
    pub bug: Option<String>,
}

fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::LocalSet::new().block_on(&runtime, work)
}

/// Returns true if every seed passes.
pub fn simulate(flags: &Simulate) -> Result<bool> {
    let common = &flags.common;
    let file = flags.scenario.as_deref();
    check_writable(common.report.as_deref())?;
    let manifests = match flags.filename.is_empty() {
        true => block_on(async {
            input::snapshot(&Rest::connect(common)?, flags.all_namespaces).await
        })?,
        false => input::manifests(&flags.filename, common.namespace.as_deref())?,
    };
    let seeds = flags
        .seed
        .map_or(0..common.seeds, |it| it..it.saturating_add(1));
    let mut report = seeds::run(
        &input::job(file, manifests)?,
        seeds,
        flags.only_faults.as_deref(),
    )?;
    report.title = format!(
        "Simulation of {}",
        file.map_or("the default scenario".into(), Path::to_string_lossy)
    );
    publish(&report, common.report.as_deref(), common.output)
}

/// Returns true if the live run passes.
pub fn run_live(Run { scenario, common }: &Run) -> Result<bool> {
    let Common {
        report: file,
        output,
        seeds,
        ..
    } = common;
    check_writable(file.as_deref())?;
    let rest = Rest::connect(common)?;
    let mut job = input::job(Some(scenario), block_on(input::snapshot(&rest, false))?)?;
    live::prepare(&mut job).with_context(|| format!("cannot run {}", scenario.display()))?;
    let mut report = seeds::sweep(&job, 0..*seeds, None)?;
    report.title = format!("Live run of {}", scenario.display());
    block_on(live::run(rest, job, &mut report))?;
    publish(&report, file.as_deref(), *output)
}

/// Rejects a wrong path before a long run.
fn check_writable(report: Option<&Path>) -> Result<()> {
    let Some(file) = report else { return Ok(()) };
    let is_valid = !file.is_dir()
        && std::path::absolute(file)?
            .parent()
            .is_some_and(Path::is_dir);
    ensure!(
        is_valid,
        "invalid --report {}: expected a file in an existing directory",
        file.display()
    );
    Ok(())
}

pub fn publish(report: &Report, file: Option<&Path>, output: Output) -> Result<bool> {
    let text = match output {
        Output::Text => report.to_string(),
        Output::Json => serde_json::to_string(report)? + "\n",
    };
    let printed = std::io::stdout().write_all(text.as_bytes());
    if let Some(file) = file {
        std::fs::write(file, report.html())
            .with_context(|| format!("failed to write {}", file.display()))?;
    }
    match printed {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(error).context("failed to print the result")
        }
        _ => Ok(report.passed),
    }
}
