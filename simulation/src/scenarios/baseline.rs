//! Reads and writes the baseline file, which lists the findings that a team has accepted.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;
use trireme_scenario::{Report, Suppression};
use trireme_simulation_flags::Simulate;

use super::output;

/// Enough for several findings about each object of the largest input.
const MAX_BASELINE_BYTES: u64 = 8 << 20;

/// Returns the entries of `--baseline`. The file must exist, unless the run is to write it.
pub fn read(flags: &Simulate) -> Result<Vec<Suppression>> {
    let Some(file) = &flags.baseline else {
        return Ok(Vec::new());
    };
    if !file.exists() {
        ensure!(
            flags.update_baseline,
            "the baseline {} does not exist; create it with --update-baseline",
            file.display()
        );
        output::check_path("--baseline", file)?;
        return Ok(Vec::new());
    }
    let bytes = trireme_client::manifests::read(file, MAX_BASELINE_BYTES)?;
    Ok(Suppression::parse_baseline(
        &file.to_string_lossy(),
        &bytes,
    )?)
}

/// Replaces the baseline with the findings of a report.
pub fn write(file: &Path, report: &Report, previous: &[Suppression]) -> Result<()> {
    ensure!(
        report.can_be_baseline(),
        "the baseline is unchanged, because the scenario did not run completely"
    );
    let entries = report.baseline(previous);
    output::write_file(file, &trireme_yaml::manifest::to_string(&json!(entries))?)?;
    eprintln!("Wrote {} finding(s) to {}", entries.len(), file.display());
    Ok(())
}
