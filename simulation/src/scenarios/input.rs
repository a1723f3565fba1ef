//! Reads manifest files and the scenario file.

use std::path::{Path, PathBuf};

use anyhow::Result;
use trireme_client::manifests::{read, read_all};
use trireme_scenario::{Manifests, Scenario, Source};

use super::job::Job;

/// The name in titles and errors of the scenario that runs if no file is given.
pub const DEFAULT_SCENARIO_NAME: &str = "the default scenario";
const MAX_SCENARIO_BYTES: u64 = 1 << 20;

/// Reads the manifests in files and directories. `namespace` overrides the main namespace.
pub fn read_manifests(paths: &[PathBuf], namespace: Option<&str>) -> Result<Manifests> {
    let mut sources = Vec::new();
    for file in read_all(paths)? {
        let (name, bytes) = file?;
        sources.extend(Source::parse(&name, &bytes)?);
    }
    Ok(Manifests::new(sources, namespace)?)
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
