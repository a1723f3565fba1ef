//! Checks manifests for wasted build time: unused dependencies, and test binaries for crates without tests.

use std::path::Path;

use anyhow::{Context, Result};

use crate::{relative, sources};

/// Dependencies that are only listed to select features or a version. The workspace manifest gives the reasons.
const FEATURE_ONLY_DEPENDENCIES: &[&str] = &["idna_adapter"];

pub fn check(root: &Path, manifest: &Path, findings: &mut Vec<String>) -> Result<()> {
    let directory = manifest
        .parent()
        .context("a manifest has no parent directory")?;
    let text = std::fs::read_to_string(manifest)?;
    let crate_sources = read(&directory.join("src"))?;
    if crate_sources.is_empty() {
        return Ok(());
    }

    let tests = ["tests", "examples", "benches"].map(|name| read(&directory.join(name)));
    let tests = tests.into_iter().collect::<Result<String>>()?;
    // Skip crates with generated code, because that code uses dependencies that no source file mentions.
    let generates = text.contains("tonic-prost-build");
    for section in text.split("\n[").filter(|_| !generates) {
        let (name, lines) = section.split_once("]\n").unwrap_or_default();
        let (searched, location) = match name {
            "dependencies" => (&[&crate_sources][..], "src"),
            "dev-dependencies" => (&[&crate_sources, &tests][..], "tests"),
            _ => continue,
        };
        for line in lines.lines() {
            let Some((dependency, _)) = line.split_once(" = ") else {
                continue;
            };
            let is_used = searched.iter().any(|text| uses_crate(text, dependency));
            if !is_used && !FEATURE_ONLY_DEPENDENCIES.contains(&dependency) {
                findings.push(format!(
                    "{}: nothing in {location} uses {dependency}, but the build still waits for it; remove it",
                    relative(root, manifest)
                ));
            }
        }
    }

    let has_tests = crate_sources.contains("#[test]")
        || crate_sources.contains("::test]")
        || crate_sources.contains("::test(");
    if !has_tests && !text.contains("\ntest = false\n") {
        findings.push(format!(
            "{}: src has no tests but is compiled again for them; set `test = false` under [lib] or [[bin]]",
            relative(root, manifest)
        ));
    }
    Ok(())
}

/// Returns true if `text` uses the crate, as opposed to another item with the same name.
fn uses_crate(text: &str, dependency: &str) -> bool {
    let word = dependency.replace('-', "_");
    text.match_indices(&word).any(|(at, _)| {
        let before = text[..at].chars().next_back().unwrap_or(' ');
        let after = &text[at + word.len()..];
        !before.is_alphanumeric()
            && !['_', ':', '.'].contains(&before)
            && ["::", ";", " as ", "}", ",", ")"]
                .iter()
                .any(|next| after.starts_with(next))
    })
}

/// Returns the concatenated sources of a directory, without comments.
fn read(directory: &Path) -> Result<String> {
    let mut text = String::new();
    if directory.exists() {
        for file in sources(directory)? {
            for line in std::fs::read_to_string(file)?.lines() {
                text.push_str(line.split("//").next().unwrap_or_default());
                text.push('\n');
            }
        }
    }
    Ok(text)
}
