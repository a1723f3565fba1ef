//! Tests of the pod's `restartPolicy` and of the restart backoff.

use super::harness::{Harness, pod};
use crate::Report;
use serde_json::json;

#[test]
fn restart_backoff_doubles_to_five_minutes_and_resets() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "nginx", "imagePullPolicy": "IfNotPresent"}]
    })));
    let mut waits = Vec::new();
    for attempt in 0..8 {
        harness.advance_s(1);
        harness.exited("app", attempt, 1);
        let terminated = harness.now;
        harness.settle(|harness| {
            if !waits.is_empty() || attempt > 0 {
                assert_eq!(harness.waiting("app"), "CrashLoopBackOff");
            }
        });
        waits.push(harness.now.duration_since(terminated).as_secs());
        assert_eq!(harness.restart_count("app"), attempt + 1);
    }
    assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
    harness.advance_s(601);
    harness.exited("app", 8, 0);
    let terminated = harness.now;
    harness.settle(|_| ());
    assert_eq!(
        harness.now, terminated,
        "the backoff must reset after ten minutes without a crash"
    );
}

#[test]
fn crash_loop_uses_kubelet_messages() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "nginx", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.exited("app", 0, 3);
    harness.settle(|_| ());
    harness.exited("app", 1, 3);
    harness.step();

    let status = harness.status();
    let app = &status.container_statuses.as_ref().unwrap()[0];
    let waiting = app.state.as_ref().unwrap().waiting.as_ref().unwrap();
    assert_eq!(
        waiting.message.as_deref(),
        Some("back-off 10s restarting failed container=app pod=web_default(u1)")
    );

    let last = app
        .last_state
        .as_ref()
        .unwrap()
        .terminated
        .as_ref()
        .unwrap();
    assert_eq!((last.exit_code, last.reason.as_deref()), (3, Some("Error")));
    assert!(
        harness.events().contains(
            &"Warning BackOff Back-off restarting failed container app in pod web_default(u1)"
                .to_owned()
        )
    );
    assert_eq!(harness.phase(), "Running");
}

#[test]
fn restart_policy_never_reaches_terminal_phase() {
    for (code, phase) in [(0, "Succeeded"), (2, "Failed")] {
        let mut harness = Harness::running(pod(json!({
            "restartPolicy": "Never",
            "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
        })));
        harness.exited("app", 0, code);
        assert_eq!(harness.actions(), ["RemoveSandbox"]);
        assert_eq!(harness.phase(), phase);
        harness.report(Report::SandboxRemoved);
        assert_eq!(harness.actions(), ["RemoveVolumes"]);
        harness.report(Report::VolumesRemoved);
        assert_eq!(harness.actions(), Vec::<String>::new());
        assert_eq!(harness.status().pod_ip.as_deref(), Some("10.42.0.5"));
    }
}

#[test]
fn on_failure_restarts_failures_only() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "OnFailure",
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.exited("app", 0, 1);
    harness.settle(|_| ());
    harness.exited("app", 1, 0);
    harness.step();
    assert_eq!(harness.phase(), "Succeeded");
    assert_eq!(harness.restart_count("app"), 1);
}

#[test]
fn image_change_restarts_container_regardless_of_policy() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "Never",
        "containers": [{"name": "app", "image": "x:1", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.pod.spec.as_mut().unwrap().containers[0].image = Some("x:2".to_owned());
    assert_eq!(
        harness.actions(),
        ["Stop app 30 ImageChanged", "Signal app SIGTERM 30"]
    );
    harness.exited("app", 0, 143);
    assert_eq!(harness.actions(), ["EnsureImage app x:2 IfNotPresent"]);
    assert_eq!(harness.phase(), "Running");
    harness.image_ready("app");
    assert_eq!(harness.actions(), ["Start app 1"]);
    harness.started("app", 1);
    assert_eq!(harness.actions(), Vec::<String>::new());
    harness.exited("app", 1, 0);
    harness.step();
    assert_eq!(harness.phase(), "Succeeded");
}
