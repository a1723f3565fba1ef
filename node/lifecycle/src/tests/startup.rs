//! Tests of pod startup: volumes, the sandbox, image pulls, container creation and the postStart hook.

use super::harness::{Harness, pod};
use crate::{HookKind, ImageOutcome, Report, StartFailure};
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
fn pod_fails_when_the_attach_limit_is_exceeded() {
    let mut harness = Harness::new(pod(json!({
        "containers": [{"name": "app", "image": "nginx"}]
    })));
    harness.step();
    harness.report(Report::AttachLimitExceeded("pv".to_owned()));
    harness.step();
    assert_eq!(harness.phase(), "Failed");
    assert_eq!(
        harness.status().reason.as_deref(),
        Some("VolumeAttachmentLimitExceeded")
    );
}
