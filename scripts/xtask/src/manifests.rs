//! Checks manifests for unused dependencies, test binaries for crates without tests, and unit tests that never run.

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
    let builds_tests = !disables_unit_tests(&text, directory.join("src/lib.rs").exists());
    if !has_tests && !text.contains("\ntest = false\n") {
        findings.push(format!(
            "{}: src has no tests but is compiled again for them; set `test = false` under [lib] or [[bin]]",
            relative(root, manifest)
        ));
    }
    if has_tests && !builds_tests {
        findings.push(format!(
            "{}: the unit tests in src never run; remove `test = false`",
            relative(root, manifest)
        ));
    }
    Ok(())
}

/// Returns true if the manifest sets `test = false` for the target that contains the crate's modules: the library, or
/// `src/main.rs` in a crate without one.
fn disables_unit_tests(manifest: &str, has_library: bool) -> bool {
    manifest.split("\n[").any(|section| {
        let has_line = |expected: &str| section.lines().any(|line| line == expected);
        let is_main_target = if has_library {
            has_line("lib]")
        } else {
            has_line("[bin]]")
                && (has_line("path = \"src/main.rs\"") || !section.contains("\npath = "))
        };
        is_main_target && has_line("test = false")
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_setting_on_the_main_target() {
        assert!(disables_unit_tests(
            "[package]\n[lib]\ntest = false\n",
            true
        ));
        assert!(disables_unit_tests(
            "[package]\n[[bin]]\npath = \"src/main.rs\"\ntest = false\n",
            false
        ));
    }

    #[test]
    fn ignores_doctests_and_other_targets() {
        assert!(!disables_unit_tests(
            "[package]\n[lib]\ndoctest = false\n",
            true
        ));
        assert!(!disables_unit_tests(
            "[package]\n[[bin]]\npath = \"src/main.rs\"\ntest = false\n",
            true
        ));
        assert!(!disables_unit_tests(
            "[package]\n[[bin]]\npath = \"src/bin/shim.rs\"\ntest = false\n",
            false
        ));
    }
}
