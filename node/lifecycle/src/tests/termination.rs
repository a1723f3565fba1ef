//! Tests of pod termination: deletion, grace periods, deadlines and rejection.

use super::harness::{Harness, pod};
use crate::{HookKind, Outcome, Report, admit};
use serde_json::json;

#[test]
fn deletion_runs_hook_then_sigterm_then_sigkill() {
    let mut harness = Harness::running(pod(json!({
        "terminationGracePeriodSeconds": 5,
        "containers": [{
            "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
            "lifecycle": {"preStop": {"exec": {"command": ["/bin/stop"]}}}
        }]
    })));
    harness.delete(5);
    assert_eq!(
        harness.actions(),
        ["Terminate 5", "Stop app 5 PodEnds", "Hook app PreStop"]
    );
    harness.advance_s(2);
    harness.report(Report::HookDone {
        container: "app".to_owned(),
        attempt: 0,
        kind: HookKind::PreStop,
        error: None,
    });
    assert_eq!(harness.actions(), ["Signal app SIGTERM 3"]);
    assert_eq!(harness.phase(), "Running");
    harness.wake();
    assert_eq!(harness.last_actions(), ["Signal app SIGKILL 0"]);
    assert_eq!(
        harness
            .now
            .duration_since(harness.deleted_at.unwrap())
            .as_secs(),
        5
    );
    harness.exited("app", 0, 137);
    assert_eq!(harness.actions(), ["RemoveSandbox"]);
    harness.report(Report::SandboxRemoved);
    assert_eq!(harness.actions(), ["RemoveVolumes"]);
    harness.report(Report::VolumesRemoved);
    assert_eq!(harness.actions(), ["DeleteObject"]);
    assert_eq!(harness.phase(), "Failed");
    harness.report(Report::DeleteFailed);
    assert_eq!(harness.actions(), Vec::<String>::new());
    harness.wake();
    assert_eq!(harness.last_actions(), ["DeleteObject"]);
    harness.report(Report::Deleted);
    assert_eq!(harness.actions(), ["CleanUp"]);
}

#[test]
fn force_deletion_has_one_second_grace() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.report(Report::Deleted);
    assert_eq!(
        harness.actions(),
        ["Terminate 1", "Stop app 1 PodEnds", "Signal app SIGTERM 1"]
    );
    harness.wake();
    assert_eq!(harness.last_actions(), ["Signal app SIGKILL 0"]);
}

#[test]
fn second_deletion_shortens_grace_period() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.delete(30);
    harness.step();
    harness.advance_s(4);
    harness.delete(2);
    harness.step();
    harness.wake();
    assert_eq!(harness.last_actions(), ["Signal app SIGKILL 0"]);
    assert_eq!(
        harness
            .now
            .duration_since(harness.deleted_at.unwrap())
            .as_secs(),
        2
    );
}

/// A container must get its full grace period, even if time passes between marking it as stopping and sending its stop
/// signal.
#[test]
fn late_signal_keeps_full_grace_period() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    let deleted = harness.now;
    harness.delete(2);
    // Evaluate the pod several times, 3 ms apart. The `Terminate`, `Stop` and `Signal` actions each come from a
    // separate evaluation.
    for _ in 0..4 {
        let plan = crate::decide(&harness.pod, &harness.runtime, harness.now);
        for action in &plan.actions {
            harness.runtime.begin(action, harness.now);
        }
        harness.now += jiff::SignedDuration::from_millis(3);
    }
    harness.wake();
    assert_eq!(harness.last_actions(), ["Signal app SIGKILL 0"]);
    assert!(harness.now.duration_since(deleted).as_millis() >= 2000);
}

#[test]
fn deletion_waits_for_start_in_progress() {
    let mut harness = Harness::new(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("app");
    harness.step();
    harness.delete(30);
    assert_eq!(harness.actions(), ["Terminate 30"]);
    harness.started("app", 0);
    assert_eq!(
        harness.actions(),
        ["Stop app 30 PodEnds", "Signal app SIGTERM 30"]
    );
}

#[test]
fn active_deadline_fails_pod() {
    let mut harness = Harness::running(pod(json!({
        "activeDeadlineSeconds": 60, "terminationGracePeriodSeconds": 3,
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.wake();
    assert_eq!(harness.last_actions()[0], "Terminate 3 DeadlineExceeded");
    harness.exited("app", 0, 143);
    harness.step();
    assert_eq!(harness.phase(), "Failed");
    assert_eq!(harness.status().reason.as_deref(), Some("DeadlineExceeded"));
}

#[test]
fn rejected_pod_fails_without_container_statuses() {
    let node = serde_json::from_value(json!({
        "metadata": {"name": "n1", "labels": {"disk": "ssd"}},
        "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "2"}}
    }))
    .unwrap();
    let one = |spec: serde_json::Value| pod(spec);
    let big =
        one(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": "1500m"}}}]}));
    assert_eq!(admit::admit(&node, &[], &big), Ok(()));
    let rejected = admit::admit(&node, &[&big], &big).unwrap_err();
    assert_eq!(rejected.reason, "OutOfcpu");
    assert_eq!(
        rejected.message,
        "Pod was rejected: Node didn't have enough resource: cpu, requested: 1500, used: 1500, capacity: 2000"
    );
    let mismatched = one(json!({"nodeSelector": {"disk": "hdd"}, "containers": [{"name": "a"}]}));
    assert_eq!(
        admit::admit(&node, &[], &mismatched).unwrap_err().reason,
        "NodeAffinity"
    );
    let small = one(json!({"containers": [{"name": "a"}]}));
    assert_eq!(
        admit::admit(&node, &[&small, &small], &small)
            .unwrap_err()
            .reason,
        "OutOfpods"
    );
    let port = |address: &str, protocol: &str| {
        let port =
            json!({"containerPort": 80, "hostPort": 8080, "hostIP": address, "protocol": protocol});
        one(json!({"containers": [{"name": "a", "ports": [port]}]}))
    };
    let holder = port("10.0.0.1", "TCP");
    let beside = |other: &k8s_openapi::api::core::v1::Pod| {
        admit::admit(&node, &[&holder], other).map_err(|outcome| outcome.reason)
    };
    assert_eq!(beside(&port("10.0.0.1", "UDP")), Ok(()));
    assert_eq!(beside(&port("10.0.0.2", "TCP")), Ok(()));
    assert_eq!(beside(&port("", "TCP")), Err("NodePorts".to_owned()));

    let mut harness = Harness::new(mismatched);
    harness.runtime.outcome = Some(Outcome {
        phase: "Failed".to_owned(),
        reason: "NodeAffinity".to_owned(),
        message: "no".to_owned(),
    });
    assert_eq!(harness.actions(), ["Terminate 30 NodeAffinity"]);
    assert_eq!(harness.phase(), "Failed");
    assert_eq!(harness.status().container_statuses, None);
}

#[test]
fn pod_in_failed_phase_is_not_started() {
    let mut terminated = pod(json!({"containers": [{"name": "app", "image": "x"}]}));
    terminated.status =
        serde_json::from_value(json!({"phase": "Failed", "reason": "Evicted"})).unwrap();
    let mut harness = Harness::new(terminated);
    assert_eq!(harness.actions(), ["Terminate 30 Evicted"]);
    assert_eq!(harness.phase(), "Failed");
}
