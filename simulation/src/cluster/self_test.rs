//! `simulation cluster`: tests Trireme itself, under random faults.

use std::ops::Range;
use std::path::Path;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::json;
use trireme_scenario::{Manifests, Scenario, Source};
use trireme_simulation_flags::Output;

use crate::scenarios::{self, Job, seeds};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Suite {
    /// An application in the mesh and clients of the store, with faults of every type.
    Application,
    /// One of the controller workloads per seed, with faults of the leader.
    Controllers,
}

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
                Source::parse("manifests.yaml", include_bytes!("self_test/manifests.yaml"))?,
                None,
            )?;
            let scenario = Scenario::load(
                "scenario.yaml",
                include_bytes!("self_test/scenario.yaml"),
                &mut manifests,
            )?;
            (manifests, scenario)
        }
        Suite::Controllers => {
            let faults = ["leader-loss", "leader-partition"]
                .map(|it| json!({"type": it, "random": 2, "for": "3s"}));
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
    let mut report = seeds::run(&job, range, only)?;
    let shown = &report.simulated;
    let replay = seeds::simulate(&job, shown.seed, shown.faults.clone())?;
    ensure!(
        replay.timeline == shown.timeline,
        "determinism: two runs of {} differ",
        report.replay
    );
    if report.passed {
        report
            .notes
            .push(format!("All invariants held in {} seed(s).", report.seeds));
    }
    report.title = "Simulation of a whole cluster".into();
    scenarios::publish(&report, file, Output::Text)
}
