//! Pod lifecycle tests: each feeds reports to the state machine and checks the planned actions and the status.

mod devices;
mod harness;
mod manifest;
mod properties;
mod resize;
mod restarts;
mod sidecars;

use crate::{
    HookKind, ImageOutcome, Outcome, ProbeKind, ProbeOutcome, Report, StartFailure, admit, qos,
};
use harness::{Harness, pod};
use serde_json::json;

#[test]
fn pod_starts_and_becomes_ready() {
    let mut harness = Harness::new(pod(json!({
        "containers": [{"name": "app", "image": "nginx", "imagePullPolicy": "IfNotPresent"}]
    })));
    assert_eq!(
        harness.actions(),
        [
            "PrepareVolumes",
            "CreateSandbox",
            "EnsureImage app nginx IfNotPresent"
        ]
    );
    assert_eq!(harness.waiting("app"), "ContainerCreating");
    harness.image_ready("app");
    harness.report(Report::VolumesReady);
    assert_eq!(harness.actions(), Vec::<String>::new());
    harness.sandbox_ready("10.42.0.5");
    assert_eq!(harness.actions(), ["Start app 0"]);
    assert_eq!(harness.condition("Ready"), "False ContainersNotReady");
    harness.started("app", 0);
    assert_eq!(harness.actions(), Vec::<String>::new());
    assert_eq!(harness.phase(), "Running");
    assert_eq!(harness.condition("Ready"), "True ");
    assert_eq!(harness.condition("Initialized"), "True ");
    assert_eq!(harness.condition("PodReadyToStartContainers"), "True ");

    let status = harness.status();
    assert_eq!(status.pod_ip.as_deref(), Some("10.42.0.5"));
    assert_eq!(status.qos_class.as_deref(), Some("BestEffort"));
    let app = &status.container_statuses.unwrap()[0];
    assert!(app.ready && app.started == Some(true));
    assert_eq!(app.container_id.as_deref(), Some("trireme://app-0"));
    assert_eq!(
        harness.events(),
        [
            "Normal Pulled Container image \"nginx\" already present on machine",
            "Normal Created Created container: app",
            "Normal Started Started container app",
        ]
    );
}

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
fn permanent_init_failure_fails_pod() {
    let mut harness = Harness::new(pod(json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "one", "image": "x", "imagePullPolicy": "IfNotPresent"}],
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("one");
    harness.step();
    harness.started("one", 0);
    harness.exited("one", 0, 9);
    assert_eq!(harness.actions(), ["RemoveSandbox"]);
    assert_eq!(harness.phase(), "Failed");
    assert_eq!(harness.waiting("app"), "PodInitializing");
}

#[test]
fn pull_failure_shows_registry_error() {
    let mut harness = Harness::new(pod(json!({
        "containers": [{"name": "app", "image": "nosuch:1", "imagePullPolicy": "Always"}]
    })));
    harness.step();
    let failed = |harness: &mut Harness| {
        harness.report(Report::Image {
            container: "app".to_owned(),
            image: "nosuch:1".to_owned(),
            outcome: ImageOutcome::Failed {
                reason: "ErrImagePull".to_owned(),
                message: "manifest unknown".to_owned(),
            },
        });
        harness.step();
    };
    failed(&mut harness);
    assert_eq!(harness.waiting("app"), "ErrImagePull");
    assert_eq!(harness.waiting_message("app"), "manifest unknown");
    harness.advance_s(3);
    harness.step();
    assert_eq!(harness.waiting("app"), "ImagePullBackOff");
    assert_eq!(
        harness.waiting_message("app"),
        "Back-off pulling image \"nosuch:1\": ErrImagePull: manifest unknown"
    );
    assert_eq!(
        harness.events(),
        [
            "Warning Failed Failed to pull image \"nosuch:1\": manifest unknown",
            "Warning Failed Error: ErrImagePull",
            "Normal BackOff Back-off pulling image \"nosuch:1\"",
            "Warning Failed Error: ImagePullBackOff",
        ]
    );

    let mut waits = Vec::new();
    for _ in 0..7 {
        let failed_at = harness.now;
        while harness.last_actions() != ["EnsureImage app nosuch:1 Always"] {
            harness.wake();
        }
        waits.push(harness.now.duration_since(failed_at).as_secs());
        failed(&mut harness);
    }

    // The image pull backoff starts at 10 seconds and doubles up to 300. The first measured wait is 7, because the test
    // has already advanced the clock by three seconds.
    assert_eq!(waits, [7, 20, 40, 80, 160, 300, 300]);
}

#[test]
fn config_error_is_retried() {
    let mut harness = Harness::new(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("app");
    assert_eq!(harness.actions(), ["Start app 0"]);
    harness.report(Report::StartFailed {
        container: "app".to_owned(),
        attempt: 0,
        failure: StartFailure::Config("configmap \"nosuch\" not found".to_owned()),
    });
    assert_eq!(harness.actions(), Vec::<String>::new());
    assert_eq!(harness.waiting("app"), "CreateContainerConfigError");
    assert_eq!(
        harness.waiting_message("app"),
        "configmap \"nosuch\" not found"
    );
    assert_eq!(harness.restart_count("app"), 0);
    harness.report(Report::TryAgain);
    assert_eq!(harness.actions(), ["Start app 0"]);
    harness.started("app", 0);
    harness.step();
    assert_eq!(harness.condition("Ready"), "True ");
    assert_eq!(harness.restart_count("app"), 0);
}

#[test]
fn start_error_counts_as_exit_code_128() {
    let mut harness = Harness::new(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("app");
    harness.step();
    for attempt in 0..2 {
        harness.report(Report::StartFailed {
            container: "app".to_owned(),
            attempt,
            failure: StartFailure::Run {
                id: format!("app-{attempt}"),
                message: "exec: \"nosuch\": executable file not found in $PATH".to_owned(),
            },
        });
        harness.step();
        if attempt == 0 {
            assert_eq!(harness.waiting("app"), "RunContainerError");
            harness.image_ready("app");
            assert_eq!(harness.actions(), ["Start app 1"]);
        }
    }

    assert_eq!(harness.waiting("app"), "CrashLoopBackOff");
    let status = harness.status();
    let app = &status.container_statuses.as_ref().unwrap()[0];
    let last = app
        .last_state
        .as_ref()
        .unwrap()
        .terminated
        .as_ref()
        .unwrap();
    assert_eq!(
        (last.exit_code, last.reason.as_deref()),
        (128, Some("StartError"))
    );
}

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
fn liveness_kills_and_restarts_after_the_threshold() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{
            "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
            "livenessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 5, "failureThreshold": 3,
                               "initialDelaySeconds": 7, "terminationGracePeriodSeconds": 4}
        }]
    })));
    let started_at = harness.now;
    for n in 0..3 {
        harness.wake();
        assert_eq!(harness.last_actions(), ["Probe app Liveness"]);
        assert_eq!(harness.now.duration_since(started_at).as_secs(), 7 + 5 * n);
        harness.probed(
            "app",
            0,
            ProbeKind::Liveness,
            ProbeOutcome::Failure("refused".to_owned()),
        );
        harness.step();
    }

    assert_eq!(
        harness.last_actions(),
        ["Stop app 4 Liveness", "Signal app SIGTERM 4"]
    );
    assert_eq!(
        &harness.events()[..],
        [
            "Warning Unhealthy Liveness probe failed: refused",
            "Warning Unhealthy Liveness probe failed: refused",
            "Warning Unhealthy Liveness probe failed: refused",
            "Normal Killing Container app failed liveness probe, will be restarted",
        ]
    );
    harness.exited("app", 0, 143);
    harness.settle(|_| ());
    assert_eq!(harness.restart_count("app"), 1);
}

#[test]
fn readiness_follows_its_thresholds_and_waits_for_startup() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{
            "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
            "startupProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1},
            "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 2, "successThreshold": 2, "failureThreshold": 2}
        }]
    })));
    assert_eq!(harness.last_actions(), ["Probe app Startup"]);
    harness.probed(
        "app",
        0,
        ProbeKind::Startup,
        ProbeOutcome::Failure("no".to_owned()),
    );
    harness.wake();
    assert_eq!(harness.last_actions(), ["Probe app Startup"]);
    assert_eq!(harness.started_flag("app"), Some(false));
    harness.probed("app", 0, ProbeKind::Startup, ProbeOutcome::Success);
    assert_eq!(harness.actions(), ["Probe app Readiness"]);
    assert_eq!(harness.started_flag("app"), Some(true));

    let mut readiness = Vec::new();
    for outcome in [true, true, false, false, true, true] {
        let outcome = if outcome {
            ProbeOutcome::Success
        } else {
            ProbeOutcome::Failure("no".to_owned())
        };
        harness.probed("app", 0, ProbeKind::Readiness, outcome);
        harness.step();
        readiness.push(harness.condition("Ready").starts_with("True"));
        harness.wake();
        assert_eq!(harness.last_actions(), ["Probe app Readiness"]);
    }
    assert_eq!(readiness, [false, true, true, false, false, true]);
}

#[test]
fn transition_times_change_only_with_condition_status() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    let first = harness.status();
    harness.advance_s(100);
    harness.step();
    assert_eq!(
        harness.status(),
        first,
        "the status must not change when nothing happens"
    );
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
fn both_addresses_are_reported() {
    let mut harness = Harness::new(pod(
        json!({"containers": [{"name": "app", "image": "nginx"}]}),
    ));
    harness.runtime.second_host_ip = Some("fd00::2".to_owned());
    harness.step();
    harness.report(Report::SandboxReady {
        ip: "10.42.0.5".to_owned(),
        second_ip: Some("fd42::5".to_owned()),
    });
    harness.step();

    let status = harness.status();
    assert_eq!(status.pod_ip.as_deref(), Some("10.42.0.5"));
    assert_eq!(status.host_ip.as_deref(), Some("192.168.1.2"));
    let pod_ips: Vec<String> = status
        .pod_ips
        .unwrap()
        .into_iter()
        .map(|it| it.ip)
        .collect();
    let host_ips: Vec<String> = status
        .host_ips
        .unwrap()
        .into_iter()
        .map(|it| it.ip)
        .collect();
    assert_eq!(pod_ips, ["10.42.0.5", "fd42::5"]);
    assert_eq!(host_ips, ["192.168.1.2", "fd00::2"]);

    // A sandbox that was created without IPv6 has only one address.
    harness.sandbox_ready("10.42.0.6");
    harness.step();
    assert_eq!(harness.status().pod_ips.unwrap().len(), 1);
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
        assert!(harness.actions().iter().any(|it| it == "CreateSandbox"));
        harness.runtime.adopt(|_, _| false);
    }
    harness.delete(30);
    assert_eq!(harness.actions(), ["Terminate 30", "RemoveSandbox"]);
}

#[test]
fn interrupted_volume_setup_is_cleaned_up() {
    let mut harness = Harness::new(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    let prepares =
        |harness: &mut Harness| harness.actions().iter().any(|it| it == "PrepareVolumes");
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
        admit::admit(&node, &[&holder], other).map_err(|it| it.reason)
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

#[test]
fn post_start_failure_stops_the_container() {
    let mut harness = Harness::running(pod(json!({
        "containers": [{
            "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
            "lifecycle": {"postStart": {"exec": {"command": ["/nosuch"]}}}
        }]
    })));
    assert_eq!(harness.last_actions(), ["Hook app PostStart"]);
    assert_eq!(harness.condition("Ready"), "False ContainersNotReady");
    harness.report(Report::HookDone {
        container: "app".to_owned(),
        attempt: 0,
        kind: HookKind::PostStart,
        error: Some("no such file".to_owned()),
    });
    assert_eq!(harness.actions(), ["Signal app SIGTERM 30"]);
}

#[test]
fn computes_qos_class() {
    let of = |resources: serde_json::Value| {
        qos::class(&pod(
            json!({"containers": [{"name": "a", "resources": resources}]}),
        ))
    };
    assert_eq!(of(json!({})), "BestEffort");
    assert_eq!(
        of(json!({"limits": {"cpu": "1", "memory": "1Gi"}})),
        "Guaranteed"
    );
    assert_eq!(
        of(
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}})
        ),
        "Guaranteed"
    );
    assert_eq!(of(json!({"requests": {"cpu": "1"}})), "Burstable");
    assert_eq!(of(json!({"limits": {"memory": "1Gi"}})), "Burstable");
}

#[test]
fn keeps_qos_class_from_api_server() {
    let mut api_pod = pod(json!({"containers": [{
        "name": "app", "image": "x", "imagePullPolicy": "IfNotPresent",
        "resources": {"requests": {"cpu": "100m"}}
    }]}));
    api_pod.status.get_or_insert_default().qos_class = Some("BestEffort".to_owned());
    let status = Harness::running(api_pod).status();
    assert_eq!(status.qos_class.as_deref(), Some("BestEffort"));
}

#[test]
fn oom_kill_is_reported() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "Never",
        "containers": [{"name": "app", "image": "x", "imagePullPolicy": "IfNotPresent"}]
    })));
    harness.report(Report::Exited {
        container: "app".to_owned(),
        attempt: 0,
        exit_code: 137,
        signal: Some(9),
        oom_killed: true,
        message: "last words".to_owned(),
        at: harness.now,
    });
    harness.step();
    let status = harness.status();
    let terminated = status.container_statuses.unwrap()[0]
        .state
        .clone()
        .unwrap()
        .terminated
        .unwrap();
    assert_eq!(terminated.reason.as_deref(), Some("OOMKilled"));
    assert_eq!(terminated.message.as_deref(), Some("last words"));
    assert_eq!(terminated.exit_code, 137);
    assert!(!harness.actions().iter().any(|a| a.starts_with("Start")));
}
