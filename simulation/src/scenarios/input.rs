//! Reads manifest files and the scenario file.

use std::path::Path;

use anyhow::Result;
use trireme_client::manifests::{Selection, Traversal, read};
use trireme_scenario::{Manifests, Scenario, Source};
use trireme_simulation_flags::Simulate;

use super::job::Job;

/// The name in titles and errors of the scenario that runs if no file is given.
pub const DEFAULT_SCENARIO_NAME: &str = "the default scenario";
const MAX_SCENARIO_BYTES: u64 = 1 << 20;

/// Reads the manifests in the files and directories that the flags name.
pub fn read_manifests(flags: &Simulate) -> Result<Manifests> {
    let warn = |warning: String| eprintln!("Warning: {warning}");
    let traversal = Traversal::from_flag(flags.directories.recursive);
    let selection = Selection::new(&flags.filename, traversal)?;
    for warning in &selection.warnings {
        warn(warning.to_string());
    }

    let mut sources = Vec::new();
    for file in selection.read() {
        let (name, bytes) = file?;
        sources.extend(Source::parse(&name, &bytes, warn)?);
    }
    Ok(Manifests::new(sources, flags.common.namespace.as_deref())?)
}

/// Loads a scenario file for the manifests, or the default scenario if there is no file.
pub fn load_job(scenario_file: Option<&Path>, mut manifests: Manifests) -> Result<Job> {
    let scenario = match scenario_file {
        Some(file) => {
            let bytes = read(file, MAX_SCENARIO_BYTES)?;
            Scenario::load(&file.to_string_lossy(), &bytes, &mut manifests)?
        }
        None => Scenario::load(DEFAULT_SCENARIO_NAME, b"{}", &mut manifests)?,
    };
    Ok(Job {
        manifests,
        scenario,
        ..Job::default()
    })
}
