//! Tests of `trireme simulate`, and of the whole-cluster simulation behind it.

use std::fs::File;
use std::process::{Command, Stdio};

use serde_json::Value;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/scenarios");

/// Runs the simulator in an example's directory. Returns its exit code, standard output and standard error.
fn run(example: &str, arguments: &str, input: impl Into<Stdio>) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulation"));
    let output = command
        .args(arguments.split(' '))
        .current_dir(format!("{EXAMPLES}/{example}"))
        .stdin(input)
        .output()
        .unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

fn simulate(example: &str, arguments: &str, expected_code: i32) -> Value {
    let manifests = File::open(format!("{EXAMPLES}/{example}/manifests.yaml")).unwrap();
    let (code, stdout, stderr) = run(
        example,
        &format!("simulate -o json -f - {arguments}"),
        manifests,
    );
    assert_eq!(code, expected_code, "{example}: {stderr} {stdout:.2000}");
    serde_json::from_str(&stdout).unwrap()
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
        assert_eq!(
            [&finding["object"], &finding["field"]],
            [&format!("{object} default/checkout"), field]
        );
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
    assert_eq!(
        faults
            .iter()
            .map(|fault| [&fault["type"], &fault["target"]])
            .collect::<Vec<_>>(),
        [["zone-loss", "a"]]
    );
    let replay = simulate(
        "zone-loss",
        &format!("{scenario} {}", report["replay"].as_str().unwrap()),
        1,
    );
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
        simulate(
            "zone-loss",
            &format!("{arguments} --seed {seed}"),
            has_failed.into(),
        );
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
        let (code, _, stderr) = run("zone-loss", &format!("simulate {arguments}"), Stdio::null());
        assert!(
            code == 2 && stderr.contains(expected),
            "{arguments}: {code} {stderr}"
        );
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
        let (code, stdout, stderr) = run("", &arguments, Stdio::null());
        assert!(code == 1 && stdout.contains(violation), "{stdout} {stderr}");
    }
}

#[test]
fn claims_get_volumes() {
    let manifest = "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
        template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: db, volumeMounts: [{name: data, mountPath: /data}]}]}},
        volumeClaimTemplates: [{metadata: {name: data}, spec: {resources: {requests: {storage: 1Gi}}}}]}}";
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut writer, manifest.as_bytes()).unwrap();
    drop(writer);
    let (code, stdout, stderr) = run("", "simulate -f - --seed 0 --only-faults", reader);
    assert!(
        code == 0 && stdout.contains("PASS  every workload is ready"),
        "{stdout} {stderr}"
    );
}

#[test]
fn pods_that_depend_on_their_platform_start() {
    let (code, stdout, stderr) = run(
        "../../../simulation/tests/platform",
        "simulate -f manifests.yaml --scenario scenario.yaml --seed 0",
        Stdio::null(),
    );
    assert!(
        code == 0
            && stdout.contains("PASS  every workload is ready")
            && stdout.contains("Readiness gates always pass"),
        "{stdout} {stderr}"
    );
}
