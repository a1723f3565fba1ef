//! `simulation cluster`: tests Trireme itself, under random faults.

use std::ops::Range;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use serde_json::json;
use trireme_controllers::planted;
use trireme_scenario::{LoadOptions, Manifests, Scenario, Source};
use trireme_simulation_flags::Common;

use crate::scenarios::job::{Job, Suite};
use crate::scenarios::{child, output, seeds};
use crate::{bugs, seed_range};

#[derive(clap::Args)]
pub struct Flags {
    #[arg(long, value_enum, default_value = "application")]
    suite: Suite,
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Range of seeds to run, as A..B (B is excluded).
    #[arg(long, value_parser = seed_range::parse, default_value = "0..1")]
    seeds: Range<u64>,
    /// Inject only the faults with these numbers.
    #[arg(long, requires = "seed", value_delimiter = ',', num_args = 0..=1)]
    only_faults: Option<Vec<usize>>,
    /// Plant a known bug.
    #[arg(long, value_parser = bugs::values(planted::ALL))]
    planted: Option<String>,
    /// Write an HTML report to this file.
    #[arg(long)]
    report: Option<PathBuf>,
}

/// Runs the seeds of a suite, shrinks the first failure, and checks that the reported seed replays exactly. Returns true
/// if all seeds pass.
pub fn run(flags: Flags) -> Result<bool> {
    let (manifests, scenario) = match flags.suite {
        Suite::Application => {
            let manifests_yaml = include_bytes!("self_test/manifests.yaml");
            let sources = Source::parse("manifests.yaml", manifests_yaml, drop)?;
            let mut manifests = Manifests::new(sources, None)?;

            let scenario_yaml = include_bytes!("self_test/scenario.yaml");
            let options = LoadOptions::default();
            let scenario = Scenario::load("scenario.yaml", scenario_yaml, &mut manifests, options)?;
            (manifests, scenario)
        }
        Suite::Controllers => {
            let faults = ["leader-loss", "leader-partition"]
                .map(|fault_type| json!({"type": fault_type, "random": 2, "for": "3s"}));
            let scenario = serde_json::from_value(json!({"duration": "30s", "faults": faults}))?;
            (Manifests::default(), scenario)
        }
    };

    let job = Job {
        manifests,
        scenario,
        suite: Some(flags.suite),
        bug: flags.planted,
    };
    let range = seeds::select(flags.seed, flags.seeds);
    let mut report = seeds::sweep_and_shrink(&job, range, flags.only_faults.as_deref())?;
    let shown = &report.simulated;
    let replay = child::simulate(&job, shown.seed, shown.faults.clone())?;
    ensure!(
        replay[0].timeline == shown.timeline,
        "determinism: two runs of {} differ",
        report.replay
    );
    if report.passed {
        report
            .notes
            .push(format!("All invariants held in {} seed(s).", report.seeds));
    }
    report.title = "Simulation of a whole cluster".into();
    let common = Common {
        report: flags.report,
        ..Common::default()
    };
    output::publish(&report, &common)?;
    Ok(report.passed)
}
