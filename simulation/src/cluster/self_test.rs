//! `simulation cluster`: tests Trireme itself, with a built-in application and random faults of every type.

use std::ops::Range;
use std::path::Path;

use anyhow::{Result, ensure};
use trireme_scenario::{Manifests, Scenario, Source};
use trireme_simulate_flags::Output;

use crate::scenarios::{self, Job, seeds};

pub fn run(
    range: Range<u64>,
    only: Option<&[usize]>,
    bug: Option<String>,
    file: Option<&Path>,
) -> Result<bool> {
    let mut manifests = Manifests::new(
        Source::parse("manifests.yaml", include_bytes!("self_test/manifests.yaml"))?,
        None,
    )?;
    let scenario = Scenario::load(
        "scenario.yaml",
        include_bytes!("self_test/scenario.yaml"),
        &mut manifests,
    )?;
    let job = Job {
        manifests,
        scenario,
        checks_store: true,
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
    report.title = "Simulation of a whole cluster".into();
    scenarios::publish(&report, file, Output::Text)
}
