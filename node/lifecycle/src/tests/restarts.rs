//! Tests of restarts that do not follow the pod's restart policy: container rules, sidecars and image changes.

use super::harness::{Harness, pod};
use crate::{ImageOutcome, Report};
use serde_json::{Value, json};

fn with_restart_rule(name: &str, policy: &str, action: &str) -> Value {
    let rule = json!({"action": action, "exitCodes": {"operator": "NotIn", "values": [0, 1]}});
    json!({"name": name, "image": "x", "restartPolicy": policy, "restartPolicyRules": [rule]})
}

#[test]
fn container_rules_override_restart_policies() {
    let mut harness = Harness::running(pod(
        json!({"containers": [with_restart_rule("app", "Never", "Restart")]}),
    ));
    harness.exited("app", 0, 42);
    harness.settle(|_| {});
    assert_eq!(harness.restart_count("app"), 1);
    harness.exited("app", 1, 1);
    assert_eq!(harness.actions(), ["RemoveSandbox"]);
    assert_eq!(harness.phase(), "Failed");
}

#[test]
fn restart_all_containers_restarts_whole_pod() {
    let mut harness = Harness::running(pod(json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "init", "image": "x"}, with_restart_rule("watch", "Always", "RestartAllContainers")],
        "containers": [{"name": "done", "image": "x"}, {"name": "app", "image": "x"}]
    })));
    harness.exited("done", 0, 0);
    harness.exited("watch", 0, 42);
    assert_eq!(
        harness.actions(),
        ["Stop app 0 AllRestart", "Signal app SIGKILL 0"]
    );
    assert_eq!(
        harness.condition("AllContainersRestarting"),
        "True RestartAllContainersStarted"
    );
    harness.exited("app", 0, 137);
    assert_eq!(
        harness.actions(),
        ["RestartAll", "EnsureImage init x Always"]
    );
    assert_eq!(harness.condition("AllContainersRestarting"), "False ");
    harness.image_ready("init");
    assert_eq!(harness.actions(), ["Start init 1"]);
    harness.started("init", 1);
    harness.exited("init", 1, 0);
    harness.settle(|_| {});
    for name in ["init", "watch", "done", "app"] {
        assert_eq!(harness.restart_count(name), 1, "{name}");
    }

    // Once all app containers have finished, the exit of the sidecar `watch` does not restart the pod, despite the
    // sidecar's restart rule.
    harness.exited("done", 1, 0);
    harness.exited("app", 1, 0);
    harness.step();
    harness.exited("watch", 1, 143);
    assert_eq!(harness.actions(), ["RemoveSandbox"]);
    assert_eq!(harness.phase(), "Succeeded");
}

#[test]
fn crashed_sidecar_does_not_block_app_restart() {
    let mut harness = Harness::running(pod(json!({
        "initContainers": [{"name": "side", "image": "x", "restartPolicy": "Always"}],
        "containers": [{"name": "app", "image": "x"}]
    })));
    harness.exited("side", 0, 1);
    harness.exited("app", 0, 1);
    assert_eq!(
        harness.actions(),
        ["EnsureImage side x Always", "EnsureImage app x Always"]
    );
}

#[test]
fn changed_image_is_pulled_immediately() {
    let mut harness = Harness::new(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    harness.step();
    harness.report(Report::Image {
        container: "app".to_owned(),
        image: "x".to_owned(),
        outcome: ImageOutcome::Failed {
            reason: "ErrImagePull".to_owned(),
            message: String::new(),
        },
    });
    // Change the image twice: first after a failed pull, and then after a successful pull but before the container has
    // started.
    for image in ["y", "z"] {
        harness.pod.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
        assert_eq!(
            harness.actions(),
            [format!("EnsureImage app {image} Always")]
        );
        harness.image_ready("app");
    }
}

#[test]
fn changed_image_resets_the_restart_backoff() {
    let mut harness = Harness::running(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    harness.exited("app", 0, 1);
    harness.settle(|_| {});
    harness.exited("app", 1, 1);

    harness.pod.spec.as_mut().unwrap().containers[0].image = Some("y".to_owned());
    harness.settle(|_| {});
    assert_eq!(harness.restart_count("app"), 2);
    let back_off = harness.runtime.containers["app"].back_off.as_ref().unwrap();
    assert_eq!(back_off.delay_s, crate::backoff::INITIAL_S);
}
