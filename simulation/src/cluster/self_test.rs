//! `simulation cluster`: tests Trireme itself, under random faults.

use std::ops::Range;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use trireme_scenario::{LoadOptions, Manifests, Scenario, Source};
use trireme_simulation_flags::Common;

use crate::scenarios::job::{Job, Suite};
use crate::scenarios::{child, output, seeds};

/// Runs the seeds of a suite, shrinks the first failure, and checks that the reported seed replays exactly. Returns true
/// if all seeds pass.
pub fn run(
    suite: Suite,
    range: Range<u64>,
    only: Option<&[usize]>,
    bug: Option<String>,
    file: Option<&Path>,
) -> Result<bool> {
    let (manifests, scenario) = match suite {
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
        suite: Some(suite),
        bug,
    };
    let mut report = seeds::sweep_and_shrink(&job, range, only)?;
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
    let flags = Common {
        report: file.map(Path::to_owned),
        ..Common::default()
    };
    output::publish(&report, &flags)?;
    Ok(report.passed)
}
