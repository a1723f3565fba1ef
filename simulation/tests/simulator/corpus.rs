//! Checks the manual's table of failure stories against the simulator.
//!
//! `TRIREME_CORPUS_SEEDS` runs every story with that many seeds. By default, a share of the stories runs with one.

use std::path::{Path, PathBuf};

use crate::command::{report, simulator};

const MANUAL: &str = include_str!("../../../docs/testing/failure-stories.md");
const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus");
/// A short run takes every fourth story. Names start with their topic, so that covers most topics.
const SHORT_RUN_STEP: usize = 4;

struct Story {
    directory: PathBuf,
    needs_scenario: bool,
    severity: String,
    kind: &'static str,
    /// The end of the field's path.
    field: &'static str,
}

fn stories() -> Vec<Story> {
    let parse = |row: &'static str| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let (kind, field) = cells[4].split_once(' ').unwrap();
        Story {
            directory: Path::new(CORPUS).join(cells[1].trim_matches('`')),
            needs_scenario: cells[3].contains("scenario"),
            severity: cells[3].split(' ').next().unwrap().to_lowercase(),
            kind,
            field: field.trim_matches('`'),
        }
    };
    MANUAL
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(parse)
        .collect()
}

#[test]
fn the_table_lists_every_story_and_the_default_finds_four_in_five() {
    let stories = stories();
    assert_eq!(stories.len(), std::fs::read_dir(CORPUS).unwrap().count());
    for story in &stories {
        let has_scenario = story.directory.join("scenario.yaml").exists();
        assert_eq!(has_scenario, story.needs_scenario, "{:?}", story.directory);
    }

    let by_default = stories.iter().filter(|story| !story.needs_scenario).count();
    assert!(5 * by_default >= 4 * stories.len());
    assert!(MANUAL.contains(&format!("{by_default} of the {}", stories.len())));
}

#[test]
fn each_story_fails_at_its_field_and_passes_after_its_fix() {
    let seeds = std::env::var("TRIREME_CORPUS_SEEDS").ok();
    let step = if seeds.is_some() { 1 } else { SHORT_RUN_STEP };
    let seeds = seeds.as_deref().unwrap_or("1");
    for story in stories().iter().step_by(step) {
        let mut command = simulator("simulate -o json -f manifests.yaml");
        command
            .current_dir(&story.directory)
            .args(["--seeds", seeds]);
        if story.needs_scenario {
            command.args(["--scenario", "scenario.yaml"]);
        }

        let findings = report(&mut command, 1)["findings"].take();
        let is_named = findings.as_array().unwrap().iter().any(|finding| {
            finding["object"].as_str().unwrap().split(' ').next() == Some(story.kind)
                && finding["field"].as_str().unwrap().ends_with(story.field)
                && finding["severity"] == story.severity
        });
        assert!(is_named, "{}: {findings}", story.directory.display());
        report(command.args(["-f", "fix.yaml"]), 0);
    }
}
