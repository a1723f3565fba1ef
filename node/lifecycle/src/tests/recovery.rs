//! Tests of recovery from a lost sandbox and from an agent restart.

use super::harness::{Harness, pod};
use crate::{PodRuntime, ProbeKind, ProbeOutcome, Report, runs_at_most_once};
use k8s_openapi::api::core::v1::Pod;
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

/// Returns a harness for the pod of `before`, with its latest status, after a power loss has left `checkpoint`.
fn after_power_loss(before: &Harness, checkpoint: Option<&PodRuntime>) -> Harness {
    let mut pod = before.pod.clone();
    pod.status = Some(before.status());
    let mut harness = Harness::new(pod);
    if let Some(checkpoint) = checkpoint {
        harness.runtime = checkpoint.clone();
        harness.exited("app", 0, 137);
        harness.report(Report::SandboxLost);
    }
    harness
        .runtime
        .restore_from_status(&harness.pod, harness.now);
    harness
}

fn pod_with_policy(policy: &str) -> Pod {
    pod(
        json!({"restartPolicy": policy, "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]}),
    )
}

#[test]
fn a_reported_run_counts_although_the_checkpoint_lacks_it() {
    for (policy, exit_code, phase, restarts) in [
        ("Never", None, "Failed", 0),
        ("Never", Some(0), "Succeeded", 0),
        ("OnFailure", Some(0), "Succeeded", 0),
        ("OnFailure", None, "Running", 1),
        ("Always", None, "Running", 1),
    ] {
        let mut before = Harness::running(pod_with_policy(policy));
        let stale = before.runtime.clone();
        if let Some(exit_code) = exit_code {
            before.exited("app", 0, exit_code);
            before.step();
        }

        for checkpoint in [None, Some(&stale)] {
            let mut harness = after_power_loss(&before, checkpoint);
            harness.step();
            if restarts > 0 {
                harness.report(Report::VolumesReady);
                harness.sandbox_ready("10.42.0.9");
                harness.step();
                harness.image_ready("app");
                harness.settle(|_| ());
            }
            assert_eq!(
                (harness.phase(), harness.restart_count("app")),
                (phase, restarts),
                "{policy}"
            );
        }
    }
}

#[test]
fn an_unreported_start_fails_a_pod_that_runs_at_most_once() {
    assert!(!runs_at_most_once(&pod_with_policy("OnFailure"), "app"));
    let mut harness = Harness::new(pod_with_policy("Never"));
    assert!(runs_at_most_once(&harness.pod, "app"));

    harness.runtime.restore_lost_run("app", 0, harness.now);
    assert!(
        harness
            .actions()
            .iter()
            .all(|action| !action.starts_with("Start"))
    );
    assert_eq!(harness.phase(), "Failed");
}
