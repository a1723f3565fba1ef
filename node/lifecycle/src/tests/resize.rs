//! Pods that get more or less while they run.

use super::world::{World, pod};
use crate::Report;
use crate::resize::{self, Allocation, Refusal, Resized};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use std::sync::Arc;

fn asking(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": memory}})
}

/// A pod whose first container takes more memory only by a restart.
fn world() -> World {
    let pod = pod(json!({"containers": [
        {"name": "a", "image": "x", "resources": asking("1", "1Gi"),
         "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]},
        {"name": "b", "image": "x", "resources": asking("1", "1Gi")}]}));
    let mut world = World::running(pod.clone());
    world.runtime.allocated = Some(Allocation::of(&pod));
    world
}

impl World {
    fn wants(&mut self, container: usize, resources: Value) {
        let generation = self.pod.metadata.generation.map(|it| it + 1);
        self.pod.metadata.generation = generation;
        let containers = &mut self.pod.spec.as_mut().unwrap().containers;
        containers[container].resources = Some(serde_json::from_value(resources).unwrap());
    }

    fn judged(&mut self, refusal: Option<Refusal>) {
        let wish = resize::wish(&self.pod, &self.runtime).expect("a wish");
        let generation = self.pod.metadata.generation;
        self.report(Report::ResizeJudged {
            wish: Box::new(wish),
            generation,
            refusal,
        });
    }

    fn resized(&mut self, containers: &[(&str, u32)], last: bool, error: Option<&str>) {
        let named = containers
            .iter()
            .map(|(name, it)| ((*name).to_owned(), *it));
        self.report(Report::Resized(Box::new(Resized {
            allocation: self.runtime.allocated.clone().unwrap(),
            containers: named.collect(),
            widened: true,
            last,
            error: error.map(str::to_owned),
        })));
    }

    /// What a container was granted, and what it has.
    fn cpu(&self, container: usize) -> (String, String) {
        let status = &self.status().container_statuses.unwrap()[container];
        let has = status.resources.as_ref().unwrap().requests.as_ref();
        let granted = status.allocated_resources.as_ref();
        (
            granted.unwrap()["cpu"].0.clone(),
            has.unwrap()["cpu"].0.clone(),
        )
    }
}

#[test]
fn what_is_granted_gets_into_force_without_a_restart() {
    let mut world = world();
    world.wants(1, asking("2", "1Gi"));
    assert_eq!(world.begun(), [""; 0], "a wish alone changes nothing");
    assert_eq!(world.cpu(1), ("1".into(), "1".into()));
    world.judged(None);
    assert_eq!(world.begun(), ["Resize b and the pod"]);
    assert_eq!(world.cpu(1), ("2".into(), "1".into()));
    assert_eq!(world.condition("PodResizeInProgress"), "True ");
    world.resized(&[("b", 0)], true, None);
    assert_eq!(world.begun(), [""; 0]);
    assert_eq!(world.cpu(1), ("2".into(), "2".into()));
    assert_eq!(world.condition("PodResizeInProgress"), "");
    assert_eq!(world.restart_count("b"), 0);
    let told = world.told();
    assert!(
        told[0].starts_with(
            "Normal ResizeStarted Pod resize started: {\"containers\":[{\"name\":\"a\""
        ),
        "{told:?}"
    );
    assert!(told[1].starts_with("Normal ResizeCompleted Pod resize completed: "));
}

#[test]
fn a_container_that_says_so_is_started_anew() {
    let mut world = world();
    world.wants(0, asking("1", "2Gi"));
    world.judged(None);
    // The pod has room for both before anything else happens.
    assert_eq!(
        world.begun(),
        [
            "Resize  with room",
            "Stop a 30 Resized",
            "Signal a SIGTERM 30"
        ]
    );
    assert!(
        world
            .told()
            .contains(&"Normal Killing Container a resize requires restart".to_owned())
    );
    world.resized(&[], false, None);
    assert_eq!(world.begun(), [""; 0]);
    world.exited("a", 0, 0);
    assert_eq!(
        world.begun(),
        ["Resize  and the pod", "EnsureImage a x Always"]
    );
    world.resized(&[], true, None);
    world.image_ready("a");
    assert_eq!(
        world.begun(),
        ["Start a 1"],
        "at once, whatever it ended with"
    );
    world.started("a", 1);
    assert_eq!(world.begun(), [""; 0]);
    assert_eq!((world.restart_count("a"), world.restart_count("b")), (1, 0));
}

#[test]
fn what_does_not_fit_is_tried_again() {
    let mut world = world();
    world.wants(1, asking("1", "1Mi"));
    world.judged(None);
    world.step();
    let error = "cannot decrease memory limits: it uses more";
    world.resized(&[], false, Some(error));
    assert_eq!(world.begun(), [""; 0]);
    assert_eq!(world.condition("PodResizeInProgress"), "True Error");
    world.wake();
    assert_eq!(world.last_begun(), ["Resize b and the pod"]);
    world.resized(&[], false, Some(error));
    let errors = world
        .told()
        .iter()
        .filter(|it| it.contains("ResizeError"))
        .count();
    assert_eq!(errors, 1, "told once");
    // Something else is granted while the next try is under way.
    world.wake();
    let before = world.runtime.allocated.clone().unwrap();
    world.wants(1, asking("1", "3Gi"));
    world.judged(None);
    assert_eq!(world.begun(), [""; 0], "one after the other");
    world.report(Report::Resized(Box::new(Resized {
        allocation: before,
        containers: vec![("b".to_owned(), 0)],
        widened: true,
        last: true,
        error: None,
    })));
    assert_eq!(world.begun(), ["Resize b and the pod"]);
    world.resized(&[("b", 0)], true, None);
    assert_eq!(world.begun(), [""; 0]);
    assert_eq!(world.condition("PodResizeInProgress"), "");
}

#[test]
fn a_wish_without_room_waits_and_says_so() {
    let mut world = world();
    let deferred = Refusal {
        reason: "Deferred".to_owned(),
        message: "Node didn't have enough resource: cpu".to_owned(),
    };
    world.wants(1, asking("9", "1Gi"));
    world.judged(Some(deferred.clone()));
    assert_eq!(world.begun(), [""; 0]);
    assert_eq!(world.condition("PodResizePending"), "True Deferred");
    let since = world.runtime.pending.as_ref().unwrap().since;
    world.advance_s(60);
    world.judged(Some(deferred));
    assert_eq!(world.runtime.pending.as_ref().unwrap().since, since);
    assert_eq!(world.told().len(), 1, "{:?}", world.told());
    // Whoever takes the wish back waits for nothing.
    world.wants(1, asking("1", "1Gi"));
    world.step();
    assert_eq!(world.condition("PodResizePending"), "");
}

#[test]
fn a_restarted_agent_goes_on_with_it() {
    let mut world = world();
    world.wants(1, asking("2", "1Gi"));
    world.judged(None);
    world.step();
    let kept = serde_json::to_string(&world.runtime).unwrap();
    world.runtime = serde_json::from_str(&kept).unwrap();
    world.runtime.adopt(|_, _| true);
    assert_eq!(world.begun(), ["Resize b and the pod"]);
    world.wants(1, asking("3", "1Gi"));
    let pod = Arc::new(world.pod.clone());
    let given = resize::given(&pod, &world.runtime);
    let containers = &given.spec.as_ref().unwrap().containers;
    let asks = containers[1].resources.as_ref().unwrap().requests.as_ref();
    assert_eq!(asks.unwrap()["cpu"].0, "2", "what a new instance would get");
}

#[test]
fn the_node_grants_what_it_has() {
    let node: Node = serde_json::from_value(json!({"metadata": {"name": "n"},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}}}))
    .unwrap();
    let one = |cpu: &str| -> Pod {
        pod(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}))
    };
    let other = one("2");
    let judge = |cpu: &str| resize::judge(&node, &[&other], &one(cpu));
    assert_eq!(judge("2"), Ok(()));
    let refusal = |reason: &str, message: &str| {
        Err(Refusal {
            reason: reason.to_owned(),
            message: message.to_owned(),
        })
    };
    assert_eq!(
        judge("2500m"),
        refusal(
            "Deferred",
            "Node didn't have enough resource: cpu, requested: 2500, used: 2000, capacity: 4000"
        )
    );
    assert_eq!(
        judge("5"),
        refusal(
            "Infeasible",
            "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000"
        )
    );
}

#[test]
fn important_pods_are_served_first() {
    let runtime = crate::PodRuntime::default();
    let turn = |priority: i32, wants: &str, has: &str| {
        let of = |cpu: &str| {
            pod(json!({"priority": priority,
                "containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}))
        };
        resize::turn(&of(wants), &of(has), &runtime)
    };
    let mut turns = [turn(1, "2", "1"), turn(9, "2", "1"), turn(0, "1", "2")];
    turns.sort();
    assert_eq!(
        turns,
        [turn(0, "1", "2"), turn(9, "2", "1"), turn(1, "2", "1")]
    );
}

#[test]
fn a_generation_is_seen_only_with_the_verdict_on_its_wish() {
    let mut world = world();
    world.wants(0, asking("2", "1Gi"));
    world.step();
    assert_eq!(world.status().observed_generation, None);
    world.judged(None);
    world.step();
    assert_eq!(
        world.status().observed_generation,
        world.pod.metadata.generation
    );
    assert_eq!(world.condition("PodResizeInProgress"), "True ");
}
