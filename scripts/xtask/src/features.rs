//! Checks that the product build and the test build use the same Cargo features.
//!
//! Cargo unifies features across a build. If a test enables an extra feature of a crate, that crate and all its
//! dependents are compiled twice: once by `make up` without the feature, and again by `make test` with the feature.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Cargo package selection of `make up`, as in `scripts/build.sh`.
const PRODUCT_SELECTION: &[&str] = &["-p", "trireme", "-p", "trireme-proxy", "-e", "normal"];
/// Package selection of `make test`.
const TEST_SELECTION: &[&str] = &["--workspace", "-e", "normal,dev"];

/// Adds a finding for each crate that the product build compiles with a set of Cargo features that the test build does
/// not use. Such a crate is compiled twice.
///
/// Build dependencies are skipped, because the features that `cargo tree` shows for them differ from the features that
/// Cargo actually enables.
pub fn check(findings: &mut Vec<String>) -> Result<()> {
    let test_features = features(TEST_SELECTION)?;
    for (package, sets) in features(PRODUCT_SELECTION)? {
        let all = test_features.get(&package).cloned().unwrap_or_default();
        for product_set in sets.difference(&all) {
            let test_sets: Vec<&str> = all.iter().map(String::as_str).collect();
            findings.push(format!(
                "{package} is compiled twice: with the features [{product_set}] for the product and [{}] for the \
                 tests; enable the missing features in a product crate",
                test_sets.join("] or [")
            ));
        }
    }
    Ok(())
}

/// Maps each package and version to the feature sets that it is compiled with.
fn features(selection: &[&str]) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let cargo =
        std::env::var_os("CARGO").context("CARGO is not set; run this with `cargo xtask`")?;
    let output = Command::new(cargo)
        .args(["tree", "--locked", "--prefix", "none", "-f", "{p}\t{f}\t"])
        .args(selection)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cargo tree failed: {stderr}");
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in String::from_utf8(output.stdout)?.lines() {
        if let [package, features, _] = *line.split('\t').collect::<Vec<_>>() {
            let sets = found.entry(package.to_owned()).or_default();
            sets.insert(features.to_owned());
        }
    }
    Ok(found)
}
