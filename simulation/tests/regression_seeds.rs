//! Regression tests for the simulator. The seeds that once found bugs must pass, and the simulator must find each planted
//! bug, which is a known bug that can be enabled at runtime.

use std::process::Command;

/// The simulator must detect each planted server bug within this many seeds. The tests search for a seed, because any
/// change to the servers' timing changes what a given seed does.
const WORLD_BUGS_WITHIN: &str = "20";

/// The simulator must detect each deliberately injected (planted) controller bug within this many random seeds. The bug
/// must cause the violation that `CONTROLLER_BUGS` lists for it.
const CONTROLLER_BUGS_WITHIN: &str = "16";
const CONTROLLER_BUGS: [(&str, &str); 4] = [
    ("silent-pod-replaced", "is running twice"),
    ("stale-job-trusted", " succeeded"),
    ("claim-uid-ignored", "holds the data of claim"),
    ("eviction-forgotten", "healthy pods are left"),
];

/// The simulator must detect each deliberately injected (planted) proxy bug within this many random seeds.
const PROXY_BUGS_WITHIN: &str = "20";

/// The status simulation must detect each of its planted bugs within this many seeds.
const STATUS_BUGS_WITHIN: &str = "60";

/// The replica simulation must detect each of its planted bugs within this many seeds.
const REPLICA_BUGS_WITHIN: &str = "40";
/// The planted bugs of the replica simulation, each with a part of the violation that it must cause. A bug without such
/// a text can break several properties.
const REPLICA_BUGS: [(&str, &str); 19] = [
    ("old-id-reused", ""),
    ("damage-ignored", ""),
    ("wiped-unconfirmed", "no intact copy exists"),
    ("sync-skipped", ""),
    ("scrub-skipped", "did not all become intact voters"),
    ("comparison-skipped", "did not all become intact voters"),
    ("promoted-early", "made no progress"),
    ("removal-unchecked", "unsafe membership changes"),
    ("fixed-timeouts", ""),
    ("fixed-lease", "made no progress"),
    ("only-voter-loses-quorum", "made no progress"),
    ("removed-voter-retained", "stayed as a learner"),
    ("hung-leader-stays", "whose disk hangs was not replaced"),
    ("minority-leader-blocks-election", "made no progress"),
    ("dead-leader-unnoticed", "did not report a silent server"),
    (
        "stuck-server-healthy",
        "did not report that it is unhealthy",
    ),
    ("snapshot-restarted", "snapshot transfer did not complete"),
    ("deletes-rejected", "a delete was rejected"),
    ("space-not-freed", "did not free space"),
];

/// Runs the simulator, asserts whether it succeeds, and returns its standard output followed by its standard error.
fn simulate(kind: &str, arguments: &[&str], should_succeed: bool) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulation"));
    let output = command.arg(kind).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let succeeded = output.status.success();
    assert_eq!(succeeded, should_succeed, "{kind} {arguments:?}: {text}");
    text
}

fn passes(kind: &str, arguments: &[&str]) -> String {
    simulate(kind, arguments, true)
}

fn fails(kind: &str, arguments: &[&str]) -> String {
    simulate(kind, arguments, false)
}

fn seeds(name: &str) -> Vec<String> {
    let path = format!("{}/seeds/{name}.seeds", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).unwrap();
    let lines = text
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    let seeds: Vec<String> = lines
        .map(|line| line.split(':').next().unwrap().trim().to_owned())
        .collect();
    assert!(!seeds.is_empty(), "no seeds in {name}");
    seeds
}

/// Returns the first seed that finds a planted bug, and the simulator's output. That seed must pass without the bug.
fn find_planted(kind: &str, bug: &str, within: &str) -> (String, String) {
    let text = passes(kind, &["--planted", bug, "--within", within]);
    let found = text.split("found by seed ").nth(1).unwrap();
    let seed = found.split(',').next().unwrap().to_owned();
    passes(kind, &["--seed", &seed]);
    (seed, text)
}

/// Asserts that `bugs` lists every planted bug of a simulation. The error message for an unknown bug names them all.
fn assert_complete(kind: &str, bugs: &[(&str, &str)]) {
    let message = fails(kind, &["--planted", "?"]);
    let names: Vec<&str> = bugs.iter().map(|(bug, _)| *bug).collect();
    let expected = format!("one of {}, all", names.join(", "));
    assert!(message.contains(&expected), "{message}");
}

#[test]
fn every_planted_bug_of_servers_is_found_in_a_few_seeds() {
    find_planted("world", "level_unasked", WORLD_BUGS_WITHIN);
    let (seed, text) = find_planted("world", "sync_skipped", WORLD_BUGS_WITHIN);
    assert!(
        text.contains("VIOLATES the same state at the same index")
            || text.contains("VIOLATES no acknowledged write is lost"),
        "seed {seed} violates a different property: {text}"
    );
}

#[test]
fn every_planted_bug_of_replicas_is_found_in_a_few_seeds() {
    for (bug, violation) in REPLICA_BUGS {
        let (_, text) = find_planted("replicas", bug, REPLICA_BUGS_WITHIN);
        assert!(text.contains(violation), "{bug}: no {violation:?}: {text}");
    }
    assert_complete("replicas", &REPLICA_BUGS);
}

#[test]
fn a_witness_that_remains_the_leader_is_found_in_a_few_seeds() {
    let (_, text) = find_planted("witness", "witness-leads", REPLICA_BUGS_WITHIN);
    assert!(text.contains("the witness did not give up"), "{text}");
}

#[test]
fn every_planted_bug_of_machine_events_is_found_in_a_few_seeds() {
    for bug in ["mount-ignored", "views-ignored", "clock-correction-ignored"] {
        find_planted("machines", bug, REPLICA_BUGS_WITHIN);
    }
}

#[test]
fn every_planted_bug_of_the_status_is_found_in_a_few_seeds() {
    for (bug, violation) in [
        ("links-unprobed", "a cluster without faults reports"),
        ("stuck-server-healthy", "falsely claims"),
    ] {
        let (_, text) = find_planted("status", bug, STATUS_BUGS_WITHIN);
        assert!(text.contains(violation), "{text}");
    }
}

/// The command line that `--shrink` prints must reproduce the failure without any further arguments.
#[test]
fn a_failing_simulation_is_shrunk() {
    let (seed, _) = find_planted("world", "sync_skipped", WORLD_BUGS_WITHIN);
    let planted = ["--seed", &seed, "--planted", "sync_skipped", "--shrink"];
    let text = passes("world", &planted);
    let command = text.lines().last().unwrap();
    let arguments: Vec<&str> = command.split_whitespace().skip(2).collect();
    let only_faults = arguments
        .iter()
        .find_map(|argument| argument.strip_prefix("--only-faults="));
    assert!(
        only_faults.is_some_and(|numbers| numbers.split(',').count() < 10),
        "{text}"
    );
    fails("world", &arguments);
}

#[test]
fn regression_seeds_pass() {
    for kind in ["world", "replicas", "machines", "status", "logic", "proxy"] {
        for seed in seeds(kind) {
            passes(kind, &["--seed", &seed]);
        }
    }
}

#[test]
fn every_planted_bug_of_proxies_is_found_in_a_few_seeds() {
    let planted = ["--planted", "all", "--within", PROXY_BUGS_WITHIN];
    let text = passes("proxy", &planted);
    assert_eq!(text.matches(": found by seed").count(), 12);
    for violation in [
        "a request for spiffe",
        "was not renewed in time",
        "a client without an identity has reached",
    ] {
        assert!(text.contains(violation), "{text}");
    }
}

#[test]
fn every_planted_bug_of_controllers_is_found_in_a_few_seeds() {
    for (bug, violation) in CONTROLLER_BUGS {
        let planted = ["--planted", bug, "--within", CONTROLLER_BUGS_WITHIN];
        let text = passes("logic", &planted);
        assert!(text.contains(violation), "{bug}: no {violation:?}: {text}");
    }
    assert_complete("logic", &CONTROLLER_BUGS);
}

#[test]
fn a_seed_is_deterministic() {
    for kind in ["proxy", "logic", "replicas"] {
        passes(kind, &["--seeds", "0..2", "--twice"]);
    }
    let in_range = passes("world", &["--seeds", "0..2", "--twice"]);
    let alone = passes("world", &["--seed", "1", "--trace"]);
    let trace_hash = |text: &str| {
        let line = text.lines().find(|line| line.starts_with("seed 1:"));
        let (_, rest) = line.unwrap().split_once("trace ").unwrap();
        rest.trim_end_matches(" twice").to_owned()
    };
    assert_eq!(trace_hash(&in_range), trace_hash(&alone));
}

#[test]
fn a_stale_etcd_read_is_found_in_a_few_seeds() {
    find_planted("etcd", "stale-read", REPLICA_BUGS_WITHIN);
}

#[test]
fn cluster_regression_seeds_pass() {
    for seed in seeds("cluster") {
        passes("cluster", &["--seed", &seed]);
    }
}
