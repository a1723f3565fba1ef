//! Tests of sidecar containers: init containers with `restartPolicy: Always` (KEP-753).

use super::harness::{Harness, pod};
use crate::{HookKind, ProbeKind, ProbeOutcome, Report};
use serde_json::json;

#[test]
fn init_containers_run_in_order_and_sidecars_stay() {
    let mut harness = Harness::new(pod(json!({
        "initContainers": [
            {"name": "one", "image": "x", "imagePullPolicy": "IfNotPresent"},
            {"name": "mesh", "image": "x", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always"},
            {"name": "two", "image": "x", "imagePullPolicy": "IfNotPresent"}
        ],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    assert_eq!(harness.waiting("app"), "PodInitializing");
    harness.image_ready("one");
    assert_eq!(harness.actions(), ["Start one 0"]);
    harness.started("one", 0);
    assert_eq!(harness.actions(), Vec::<String>::new());
    assert_eq!(harness.phase(), "Pending");
    harness.exited("one", 0, 0);
    assert_eq!(harness.actions(), ["EnsureImage mesh x IfNotPresent"]);
    harness.image_ready("mesh");
    harness.step();
    harness.started("mesh", 0);
    assert_eq!(harness.actions(), ["EnsureImage two x IfNotPresent"]);
    assert_eq!(
        harness.condition("Initialized"),
        "False ContainersNotInitialized"
    );
    harness.image_ready("two");
    harness.step();
    harness.started("two", 0);
    harness.exited("two", 0, 0);
    assert_eq!(harness.actions(), ["EnsureImage app x IfNotPresent"]);
    harness.image_ready("app");
    harness.step();
    harness.started("app", 0);
    harness.step();
    assert_eq!(harness.phase(), "Running");
    assert_eq!(harness.condition("Ready"), "True ");

    // A sidecar is restarted, but completed init containers are not.
    harness.exited("mesh", 0, 0);
    assert_eq!(harness.actions(), ["EnsureImage mesh x IfNotPresent"]);
    assert_eq!(harness.phase(), "Running");
}

#[test]
fn sidecars_stop_after_app_containers() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "Never",
        "initContainers": [
            {"name": "a", "image": "x", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always"},
            {"name": "b", "image": "x", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always"}
        ],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.exited("app", 0, 0);
    harness.step();
    assert_eq!(
        harness.phase(),
        "Running",
        "the pod must not finish before its sidecars have exited"
    );
    assert_eq!(
        harness.last_actions(),
        ["Stop b 30 PodEnds", "Signal b SIGTERM 30"]
    );
    harness.exited("b", 0, 143);
    assert_eq!(
        harness.actions(),
        ["Stop a 30 PodEnds", "Signal a SIGTERM 30"]
    );
    harness.exited("a", 0, 143);
    assert_eq!(harness.actions(), ["RemoveSandbox"]);
    assert_eq!(harness.phase(), "Succeeded");
}

#[test]
fn sidecar_hook_runs_at_once_but_its_signal_waits() {
    let mut harness = Harness::running(pod(json!({
        "initContainers": [{
            "name": "mesh", "image": "x", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always",
            "lifecycle": {"preStop": {"exec": {"command": ["/bin/drain"]}}}
        }],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.delete(30);
    let actions = harness.actions();
    for expected in ["Hook mesh PreStop", "Signal app SIGTERM 30"] {
        assert!(
            actions.iter().any(|action| action == expected),
            "{actions:?}"
        );
    }

    harness.report(Report::HookDone {
        container: "mesh".to_owned(),
        attempt: 0,
        kind: HookKind::PreStop,
        error: None,
    });
    assert_eq!(harness.actions(), Vec::<String>::new());
    harness.advance_s(10);
    harness.exited("app", 0, 0);
    assert_eq!(harness.actions(), ["Signal mesh SIGTERM 20"]);
}

#[test]
fn sidecar_probes_gate_app_start_and_pod_readiness() {
    let mut harness = Harness::new(pod(json!({
        "initContainers": [
            {"name": "mesh", "image": "x", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always",
             "startupProbe": {"httpGet": {"port": 15021}, "periodSeconds": 1},
             "readinessProbe": {"httpGet": {"port": 15021}, "periodSeconds": 1, "failureThreshold": 1}}
        ],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("mesh");
    harness.step();
    harness.started("mesh", 0);
    assert_eq!(harness.actions(), ["Probe mesh Startup"]);

    let fails = || ProbeOutcome::Failure("connection refused".to_owned());
    harness.probed("mesh", 0, ProbeKind::Startup, fails());
    harness.wake();
    assert_eq!(
        harness.last_actions(),
        ["Probe mesh Startup"],
        "the app container must not start yet"
    );
    harness.probed("mesh", 0, ProbeKind::Startup, ProbeOutcome::Success);
    assert_eq!(
        harness.actions(),
        ["Probe mesh Readiness", "EnsureImage app x IfNotPresent"]
    );
    harness.image_ready("app");
    harness.step();
    harness.started("app", 0);
    harness.step();
    assert_eq!(
        harness.condition("ContainersReady"),
        "False ContainersNotReady"
    );
    harness.probed("mesh", 0, ProbeKind::Readiness, ProbeOutcome::Success);
    harness.step();
    assert_eq!(harness.condition("ContainersReady"), "True ");
    harness.advance_s(2);
    harness.step();
    harness.probed("mesh", 0, ProbeKind::Readiness, fails());
    harness.step();
    assert_eq!(harness.condition("Ready"), "False ContainersNotReady");
    assert_eq!(harness.phase(), "Running");

    // The sidecar crashes and restarts without affecting the app container.
    harness.exited("mesh", 0, 139);
    assert_eq!(harness.actions(), ["EnsureImage mesh x IfNotPresent"]);
    harness.image_ready("mesh");
    harness.step();
    harness.started("mesh", 1);
    harness.step();
    assert_eq!(harness.restart_count("mesh"), 1);
    assert_eq!(harness.restart_count("app"), 0);
}

#[test]
fn sidecar_gets_two_seconds_after_grace_period_expires() {
    let mut harness = Harness::running(pod(json!({
        "terminationGracePeriodSeconds": 5,
        "initContainers": [
            {"name": "mesh", "image": "x", "imagePullPolicy": "IfNotPresent", "restartPolicy": "Always"}
        ],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.delete(5);
    assert_eq!(
        harness.actions(),
        ["Terminate 5", "Stop app 5 PodEnds", "Signal app SIGTERM 5"]
    );
    harness.advance_s(5);
    assert_eq!(
        harness.actions(),
        [
            "Stop mesh 2 PodEnds",
            "Signal app SIGKILL 0",
            "Signal mesh SIGTERM 2"
        ]
    );
    harness.advance_s(2);
    assert_eq!(harness.actions(), ["Signal mesh SIGKILL 0"]);
    harness.exited("mesh", 0, 137);
    harness.exited("app", 0, 137);
    assert_eq!(harness.actions(), ["RemoveSandbox"]);
}
