//! `trireme simulate` and `trireme chaos run`: run a user's scenario in the [simulated cluster](crate::cluster), and on
//! a live one. The [`driver`] is the same for both.

pub mod api;
mod baseline;
pub mod child;
mod created;
pub mod driver;
mod experiments;
pub mod failover;
mod input;
pub mod job;
mod live;
pub mod load;
pub mod maintenance;
mod measure;
pub mod output;
pub mod pods;
pub mod readiness;
pub mod recorder;
mod render;
mod rest;
pub mod seeds;
mod shrink;
mod snapshot;
mod symptoms;
mod workload_status;

use anyhow::{Context, Result};
use trireme_scenario::{LoadOptions, Manifests, Profile, Severity};
use trireme_simulation_flags::{self as flags, Run, Simulate};

use rest::RestClient;
use snapshot::Scope;

/// Runs `trireme simulate`. Returns true if every seed passes.
pub fn simulate(flags: &Simulate) -> Result<bool> {
    let common = &flags.common;
    if let Some(file) = &flags.measure {
        return block_on(measure::run(common, file));
    }

    let scenario_file = flags.scenario.as_deref();
    let inputs = flags.filename.iter().chain(&flags.values);
    let inputs = Vec::from_iter(inputs.chain(&flags.scenario).chain(&flags.baseline));
    output::check_report_paths(common, &inputs)?;
    let baseline = baseline::read(flags)?;

    let profile = flags.profile.map(|profile| match profile {
        flags::Profile::Trireme => Profile::Trireme,
        flags::Profile::Kubernetes => Profile::Kubernetes,
    });
    let options = LoadOptions {
        profile,
        is_live: false,
    };
    let mut job = input::load_job(scenario_file, read_manifests(flags)?, options)?;
    job.scenario.mode.fail_on = match flags.fail_on {
        flags::Severity::Error => Severity::Error,
        flags::Severity::Warning => Severity::Warning,
        flags::Severity::Note => Severity::Note,
    };
    if !flags.update_baseline {
        job.scenario.suppressions.extend(baseline.iter().cloned());
    }

    let seed_range = seeds::select(flags.seed, 0..common.seeds);
    let mut report = seeds::sweep_and_shrink(&job, seed_range, flags.only_faults.as_deref())?;

    report.title = match scenario_file {
        Some(file) => format!("Simulation of {}", file.display()),
        None => format!("Simulation of {}", input::DEFAULT_SCENARIO_NAME),
    };
    report.strict = flags.strict;
    report.finish(&job.manifests, &job.scenario);
    output::publish(&report, common)?;

    match &flags.baseline {
        Some(file) if flags.update_baseline => {
            baseline::write(file, &report, &baseline).map(|()| true)
        }
        _ => Ok(report.passed),
    }
}

/// Runs `trireme chaos run`: simulates the scenario for a prediction, then runs it on the live cluster. Returns true if
/// the live run passes.
pub fn run_live(flags: &Run) -> Result<bool> {
    let common = &flags.common;
    let scenario_file = flags.scenario.as_path();
    output::check_report_paths(common, &[&flags.scenario])?;

    let rest = RestClient::from_flags(common)?;
    let manifests = block_on(snapshot::read(&rest, Scope::OneNamespace))?;
    let options = LoadOptions {
        profile: None,
        is_live: true,
    };
    let mut job = input::load_job(Some(scenario_file), manifests, options)?;
    live::prepare(&mut job).with_context(|| format!("cannot run {}", scenario_file.display()))?;

    let mut report = seeds::sweep(&job, 0..common.seeds, None)?;
    report.title = format!("Live run of {}", scenario_file.display());
    block_on(live::run(rest, job, &mut report))?;

    output::publish(&report, common)?;
    Ok(report.passed)
}

/// Reads the manifests from the given files or, if there are none, from the live cluster.
fn read_manifests(flags: &Simulate) -> Result<Manifests> {
    if !flags.filename.is_empty() || flags.kustomize.is_some() {
        return input::read_manifests(flags);
    }

    let scope = if flags.all_namespaces {
        Scope::AllNamespaces
    } else {
        Scope::OneNamespace
    };
    let rest = RestClient::from_flags(&flags.common)?;
    block_on(snapshot::read(&rest, scope))
}

fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::LocalSet::new().block_on(&runtime, work)
}
