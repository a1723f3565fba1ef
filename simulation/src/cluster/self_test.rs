//! `simulation cluster`: tests Trireme itself, under random faults.

use std::ops::Range;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use trireme_scenario::{Manifests, Scenario, Source};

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
            let mut manifests = Manifests::new(
                Source::parse(
                    "manifests.yaml",
                    include_bytes!("self_test/manifests.yaml"),
                    drop,
                )?,
                None,
            )?;
            let scenario = Scenario::load(
                "scenario.yaml",
                include_bytes!("self_test/scenario.yaml"),
                &mut manifests,
                Default::default(),
            )?;
            (manifests, scenario)
        }
        Suite::Controllers => {
            let faults = ["leader-loss", "leader-partition"]
                .map(|fault_type| json!({"type": fault_type, "random": 2, "for": "3s"}));
            (
                Manifests::default(),
                serde_json::from_value(json!({"duration": "30s", "faults": faults}))?,
            )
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
    output::publish(
        &report,
        &output::ReportFiles {
            html: file,
            ..Default::default()
        },
        output::Format::Text(trireme_scenario::Detail::Brief),
    )?;
    Ok(report.passed)
}
