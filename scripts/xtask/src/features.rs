//! One set of features for the product and for all that is built beside it.
//!
//! Cargo gives every crate the features that anything in a build asks for. Where a test asks for one more than the
//! product does, that crate and all that stands on it is compiled twice: by `make up`, and again by `make test`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// What `make up` builds, as in scripts/build.sh.
const PRODUCT: &[&str] = &["-p", "trireme", "-p", "trireme-proxy", "-e", "normal"];
/// What `make test` builds.
const EVERYTHING: &[&str] = &["--workspace", "-e", "normal,dev"];

/// Adds the crates that the product has with features with which no crate is compiled for the tests.
///
/// What build scripts stand on is left out: `cargo tree` shows it with features that cargo does not build it with.
pub fn differences(findings: &mut Vec<String>) -> Result<()> {
    let everything = features(EVERYTHING)?;
    for (package, sets) in features(PRODUCT)? {
        let all = everything.get(&package).cloned().unwrap_or_default();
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

/// Package and version to the sets of features that it is compiled with.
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
