//! Who is started again, when it is not the pod's policy that says so.

use super::world::{World, pod};
use crate::{ImageOutcome, Report};
use serde_json::{Value, json};

fn ruled(name: &str, policy: &str, action: &str) -> Value {
    let rule = json!({"action": action, "exitCodes": {"operator": "NotIn", "values": [0, 1]}});
    json!({"name": name, "image": "x", "restartPolicy": policy, "restartPolicyRules": [rule]})
}

#[test]
fn a_containers_rules_come_before_its_policy_and_that_before_the_pods() {
    let mut world = World::running(pod(
        json!({"containers": [ruled("app", "Never", "Restart")]}),
    ));
    world.exited("app", 0, 42);
    world.settle(|_| {});
    assert_eq!(world.restart_count("app"), 1);
    world.exited("app", 1, 1);
    assert_eq!(world.begun(), ["RemoveSandbox"]);
    assert_eq!(world.phase(), "Failed");
}

#[test]
fn one_containers_end_has_the_whole_pod_begin_anew() {
    let mut world = World::running(pod(json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "init", "image": "x"}, ruled("watch", "Always", "RestartAllContainers")],
        "containers": [{"name": "done", "image": "x"}, {"name": "app", "image": "x"}]
    })));
    world.exited("done", 0, 0);
    world.exited("watch", 0, 42);
    assert_eq!(
        world.begun(),
        ["Stop app 0 AllRestart", "Signal app SIGKILL 0"]
    );
    assert_eq!(
        world.condition("AllContainersRestarting"),
        "True RestartAllContainersStarted"
    );
    world.exited("app", 0, 137);
    assert_eq!(world.begun(), ["BeginAnew", "EnsureImage init x Always"]);
    assert_eq!(world.condition("AllContainersRestarting"), "False ");
    world.image_ready("init");
    assert_eq!(world.begun(), ["Start init 1"]);
    world.started("init", 1);
    world.exited("init", 1, 0);
    world.settle(|_| {});
    for name in ["init", "watch", "done", "app"] {
        assert_eq!(world.restart_count(name), 1, "{name}");
    }
    // The sidecar's end after the work is done is no reason.
    world.exited("done", 1, 0);
    world.exited("app", 1, 0);
    world.step();
    world.exited("watch", 1, 143);
    assert_eq!(world.begun(), ["RemoveSandbox"]);
    assert_eq!(world.phase(), "Succeeded");
}

#[test]
fn a_sidecar_that_is_down_holds_up_no_restart_of_the_application() {
    let mut world = World::running(pod(json!({
        "initContainers": [{"name": "side", "image": "x", "restartPolicy": "Always"}],
        "containers": [{"name": "app", "image": "x"}]
    })));
    world.exited("side", 0, 1);
    world.exited("app", 0, 1);
    assert_eq!(
        world.begun(),
        ["EnsureImage side x Always", "EnsureImage app x Always"]
    );
}

#[test]
fn another_image_is_asked_for_at_once() {
    let mut world = World::new(pod(json!({"containers": [{"name": "app", "image": "x"}]})));
    world.step();
    world.report(Report::Image {
        container: "app".to_owned(),
        image: "x".to_owned(),
        outcome: ImageOutcome::Failed {
            reason: "ErrImagePull".to_owned(),
            message: String::new(),
        },
    });
    // After one that failed, and after one that is there and has not run yet.
    for image in ["y", "z"] {
        world.pod.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
        assert_eq!(world.begun(), [format!("EnsureImage app {image} Always")]);
        world.image_ready("app");
    }
}
