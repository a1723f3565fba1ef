//! Tests of liveness, readiness and startup probes.

use super::harness::{Harness, pod};
use crate::{ProbeKind, ProbeOutcome};
use serde_json::json;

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
