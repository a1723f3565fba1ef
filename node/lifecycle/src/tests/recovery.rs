//! Tests of recovery from a lost sandbox and from an agent restart.

use super::harness::{Harness, pod};
use crate::{ProbeKind, ProbeOutcome, Report};
use serde_json::json;

#[test]
fn lost_sandbox_is_recreated_and_reruns_init() {
    let mut harness = Harness::running(pod(json!({
        "initContainers": [{"name": "one", "image": "x", "imagePullPolicy": "IfNotPresent"}],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.exited("app", 0, 137);
    harness.report(Report::SandboxLost);
    harness.step();
    harness.sandbox_ready("10.42.0.9");
    harness.image_ready("one");
    harness.step();
    assert_eq!(harness.last_actions(), ["Start one 1"]);
    harness.started("one", 1);
    harness.exited("one", 1, 0);
    harness.image_ready("app");
    harness.settle(|_| ());
    assert_eq!(harness.restart_count("app"), 1);
    assert_eq!(harness.status().pod_ip.as_deref(), Some("10.42.0.9"));
}

#[test]
fn adoption_restarts_nothing() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
                        "readinessProbe": {"tcpSocket": {"port": 80}}}]
    })));
    harness.probed("app", 0, ProbeKind::Readiness, ProbeOutcome::Success);
    harness.step();
    let before = harness.status();
    let checkpoint = serde_json::to_string(&harness.runtime).unwrap();
    harness.runtime = serde_json::from_str(&checkpoint).unwrap();
    harness.runtime.adopt(|_, _| true);
    assert_eq!(harness.actions(), Vec::<String>::new());
    assert_eq!(harness.status(), before);
}

#[test]
fn interrupted_sandbox_setup_is_cleaned_up() {
    let mut harness = Harness::new(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    for _ in 0..2 {
        assert!(
            harness
                .actions()
                .iter()
                .any(|action| action == "CreateSandbox")
        );
        harness.runtime.adopt(|_, _| false);
    }
    harness.delete(30);
    assert_eq!(harness.actions(), ["Terminate 30", "RemoveSandbox"]);
}

#[test]
fn interrupted_volume_setup_is_cleaned_up() {
    let mut harness = Harness::new(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    let prepares = |harness: &mut Harness| {
        harness
            .actions()
            .iter()
            .any(|action| action == "PrepareVolumes")
    };
    assert!(prepares(&mut harness));
    harness.runtime.adopt(|_, _| false);
    assert!(prepares(&mut harness));
    harness.report(Report::VolumesReady);
    assert!(!prepares(&mut harness));
    // Simulate a node reboot during which the pod was deleted. The pod's volumes must still be cleaned up.
    harness.report(Report::VolumesLost);
    harness.runtime.adopt(|_, _| false);
    harness.delete(30);
    assert_eq!(harness.actions(), ["Terminate 30", "RemoveSandbox"]);
    harness.report(Report::SandboxRemoved);
    assert_eq!(harness.actions(), ["RemoveVolumes"]);
}
