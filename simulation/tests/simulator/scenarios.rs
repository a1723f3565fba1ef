//! Tests of `trireme simulate`, and of the whole-cluster simulation behind it.

use std::fs::File;

use serde_json::Value;

use crate::command::{report, run, simulator};
use crate::workspace::Workspace;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/scenarios");

/// Simulates an example in its directory, with its manifests on standard input.
fn simulate(example: &str, flags: &str, expected_code: i32) -> Value {
    let directory = format!("{EXAMPLES}/{example}");
    let manifests = File::open(format!("{directory}/manifests.yaml")).unwrap();
    let mut command = simulator(&format!("simulate -o json -f - {flags}"));
    report(
        command.current_dir(directory).stdin(manifests),
        expected_code,
    )
}

#[test]
fn each_example_fails_is_explained_and_passes_after_its_fix() {
    let manual =
        std::fs::read_to_string(format!("{EXAMPLES}/../../testing/scenario-examples.md")).unwrap();
    for (example, object, field) in [
        (
            "retry-storm",
            "VirtualService",
            "spec.http[0].retries.attempts",
        ),
        (
            "outlier-detection",
            "DestinationRule",
            "spec.trafficPolicy.outlierDetection.maxEjectionPercent",
        ),
        ("zone-loss", "Deployment", "spec.template.spec.nodeSelector"),
    ] {
        let report = simulate(example, "--scenario scenario.yaml --seeds 2", 1);
        let finding = &report["findings"][0];
        assert_eq!(report["failedSeeds"], serde_json::json!([0, 1]));
        assert_eq!(finding["object"], format!("{object} default/checkout"));
        assert_eq!(finding["field"], field);
        assert!(
            manual.contains(finding["suggestion"].as_str().unwrap()),
            "{finding}"
        );
        simulate(example, "-f fix.yaml --scenario scenario.yaml --seeds 2", 0);
    }
}

#[test]
fn a_failing_seed_shrinks_to_its_cause_and_replays_exactly() {
    let scenario = "--scenario ../../../../simulation/tests/default-faults.yaml";
    let report = simulate("zone-loss", &format!("{scenario} --seeds 1"), 1);
    let faults = report["simulated"]["faults"].as_array().unwrap();
    assert_eq!(faults.len(), 1);
    assert_eq!(faults[0]["type"], "zone-loss");
    assert_eq!(faults[0]["target"], "a");

    let flags = report["replay"].as_str().unwrap();
    let replay = simulate("zone-loss", &format!("{scenario} {flags}"), 1);
    assert!(replay["simulated"] == report["simulated"]);
}

#[test]
fn a_seed_that_shares_its_start_replays_alone() {
    let arguments = "-f fix.yaml --scenario ../../../../simulation/tests/random-errors.yaml";
    let sweep = simulate("zone-loss", &format!("{arguments} --seeds 18"), 1);
    let failed_seeds = sweep["failedSeeds"].as_array().unwrap();

    let mut verdicts = std::collections::BTreeSet::new();
    for seed in 10..18 {
        let has_failed = failed_seeds.contains(&seed.into());
        let flags = format!("{arguments} --seed {seed}");
        simulate("zone-loss", &flags, has_failed.into());
        verdicts.insert(has_failed);
    }
    assert_eq!(verdicts.len(), 2, "the seeds must differ after their start");
}

#[test]
fn input_that_cannot_run_is_an_error_and_not_a_verdict() {
    for (arguments, expected) in [
        (
            "-f manifests.yaml --scenario ../../../../simulation/tests/one-node.yaml --seeds 1",
            "checkout lacks 4 ready pod(s) before any fault is injected: 0/",
        ),
        (
            "-f manifests.yaml --scenario fix.yaml",
            "fix.yaml:1: unknown field `apiVersion`",
        ),
        (
            "-f scenario.yaml",
            "scenario.yaml, document 1: apiVersion and kind are required",
        ),
        (
            "-f ../../../../simulation/tests/unknown-scheduler.yaml --seeds 1",
            r#"the scheduler "batch" is not running"#,
        ),
        (
            "-f manifests.yaml --junit a.out --sarif ./a.out",
            "would overwrite",
        ),
        (
            "-f manifests.yaml --baseline b.json --update-baseline --sarif b.json",
            "would overwrite",
        ),
        ("-f /dev/zero", "exceeds the limit of 64 MiB"),
        (
            "-f manifests.yaml --report missing/report.html",
            "invalid --report",
        ),
    ] {
        let mut command = simulator(&format!("simulate {arguments}"));
        let stderr = run(command.current_dir(format!("{EXAMPLES}/zone-loss")), 2).stderr;
        assert!(stderr.contains(expected), "{arguments}: {stderr}");
    }
}

#[test]
fn the_whole_cluster_finds_planted_bugs() {
    for (seed, bug, violation) in [
        (0, "silent-pod-replaced", "a pod never runs twice"),
        (4, "claim-uid-ignored", "holds the data of claim"),
    ] {
        // Naming the faults skips the shrinking.
        let arguments = format!(
            "cluster --suite controllers --seed {seed} --only-faults 1,2,3,4 --planted {bug}"
        );
        let stdout = run(&mut simulator(&arguments), 1).stdout;
        assert!(stdout.contains(violation), "{stdout}");
    }
}

#[test]
fn claims_get_volumes() {
    let manifest = "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
        template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: db, volumeMounts: [{name: data, mountPath: /data}]}]}},
        volumeClaimTemplates: [{metadata: {name: data}, spec: {resources: {requests: {storage: 1Gi}}}}]}}";
    let workspace = Workspace::new(manifest, "");
    let mut command = simulator("simulate -f app.yaml --seed 0 --only-faults");
    let stdout = run(command.current_dir(workspace.path()), 0).stdout;
    assert!(stdout.contains("PASS  every workload is ready"), "{stdout}");
}

#[test]
fn pods_that_depend_on_their_platform_start() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/platform");
    let mut command = simulator("simulate -f manifests.yaml --scenario scenario.yaml --seed 0");
    let stdout = run(command.current_dir(directory), 0).stdout;
    assert!(stdout.contains("PASS  every workload is ready"), "{stdout}");
    assert!(stdout.contains("Readiness gates always pass"), "{stdout}");
}
