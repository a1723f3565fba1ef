//! Tests of in-place pod resize.

use super::harness::{Harness, pod};
use crate::Report;
use crate::resize::{self, Allocation, ResizeRejection, Resized};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use std::sync::Arc;

fn requesting(cpu: &str, memory: &str) -> Value {
    json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"memory": memory}})
}

/// Returns a running pod whose first container must restart when its memory is resized.
fn resizable_pod() -> Harness {
    let pod = pod(json!({"containers": [
        {"name": "a", "image": "x", "resources": requesting("1", "1Gi"),
         "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]},
        {"name": "b", "image": "x", "resources": requesting("1", "1Gi")}]}));
    let mut harness = Harness::running(pod.clone());
    harness.runtime.allocated = Some(Allocation::of(&pod));
    harness
}

impl Harness {
    fn request_resize(&mut self, container: usize, resources: Value) {
        let generation = self
            .pod
            .metadata
            .generation
            .map(|generation| generation + 1);
        self.pod.metadata.generation = generation;
        let containers = &mut self.pod.spec.as_mut().unwrap().containers;
        containers[container].resources = Some(serde_json::from_value(resources).unwrap());
    }

    fn evaluate_resize(&mut self, rejection: Option<ResizeRejection>) {
        let requested =
            resize::pending_request(&self.pod, &self.runtime).expect("a pending resize request");
        let generation = self.pod.metadata.generation;
        self.report(Report::ResizeEvaluated {
            requested: Box::new(requested),
            generation,
            rejection,
        });
    }

    fn resized(&mut self, containers: &[(&str, u32)], last: bool, error: Option<&str>) {
        let resized = containers
            .iter()
            .map(|(name, attempt)| ((*name).to_owned(), *attempt));
        self.report(Report::Resized(Box::new(Resized {
            allocation: self.runtime.allocated.clone().unwrap(),
            containers: resized.collect(),
            widened: true,
            last,
            error: error.map(str::to_owned),
        })));
    }

    /// Returns the pod's allocated and actual CPU request.
    fn pod_cpu(&self) -> (String, String) {
        let status = self.status();
        let allocated = status.allocated_resources.unwrap();
        let actual = status.resources.unwrap().requests.unwrap();
        (allocated["cpu"].0.clone(), actual["cpu"].0.clone())
    }

    /// Returns a container's allocated and actual CPU request.
    fn cpu(&self, container: usize) -> (String, String) {
        let status = &self.status().container_statuses.unwrap()[container];
        let actual = status.resources.as_ref().unwrap().requests.as_ref();
        let granted = status.allocated_resources.as_ref();
        (
            granted.unwrap()["cpu"].0.clone(),
            actual.unwrap()["cpu"].0.clone(),
        )
    }
}

#[test]
fn admitted_resize_applies_without_restart() {
    let mut harness = resizable_pod();
    harness.request_resize(1, requesting("2", "1Gi"));
    assert_eq!(
        harness.actions(),
        [""; 0],
        "a request must have no effect until it is admitted"
    );
    assert_eq!(harness.cpu(1), ("1".into(), "1".into()));
    harness.evaluate_resize(None);
    assert_eq!(harness.actions(), ["Resize b final"]);
    assert_eq!(harness.cpu(1), ("2".into(), "1".into()));
    assert_eq!(harness.condition("PodResizeInProgress"), "True ");
    harness.resized(&[("b", 0)], true, None);
    assert_eq!(harness.actions(), [""; 0]);
    assert_eq!(harness.cpu(1), ("2".into(), "2".into()));
    assert_eq!(harness.condition("PodResizeInProgress"), "");
    assert_eq!(harness.restart_count("b"), 0);
    let events = harness.events();
    assert!(
        events[0].starts_with(
            "Normal ResizeStarted Pod resize started: {\"containers\":[{\"name\":\"a\""
        ),
        "{events:?}"
    );
    assert!(events[1].starts_with("Normal ResizeCompleted Pod resize completed: "));
}

#[test]
fn resize_policy_restarts_container() {
    let mut harness = resizable_pod();
    harness.request_resize(0, requesting("1", "2Gi"));
    harness.evaluate_resize(None);
    // Before anything else happens, the pod cgroup is enlarged to fit both the old and the new resources.
    assert_eq!(
        harness.actions(),
        [
            "Resize  partial",
            "Stop a 30 Resized",
            "Signal a SIGTERM 30"
        ]
    );
    assert!(
        harness
            .events()
            .contains(&"Normal Killing Container a resize requires restart".to_owned())
    );
    harness.resized(&[], false, None);
    assert_eq!(harness.actions(), [""; 0]);
    harness.exited("a", 0, 0);
    assert_eq!(
        harness.actions(),
        ["Resize  final", "EnsureImage a x Always"]
    );
    harness.resized(&[], true, None);
    harness.image_ready("a");
    assert_eq!(
        harness.actions(),
        ["Start a 1"],
        "the container must restart immediately, regardless of its exit code"
    );
    harness.started("a", 1);
    assert_eq!(harness.actions(), [""; 0]);
    assert_eq!(
        (harness.restart_count("a"), harness.restart_count("b")),
        (1, 0)
    );
}

#[test]
fn failed_resize_is_retried() {
    let mut harness = resizable_pod();
    harness.request_resize(1, requesting("1", "1Mi"));
    harness.evaluate_resize(None);
    harness.step();
    let error = "cannot decrease memory limits: it uses more";
    harness.resized(&[], false, Some(error));
    assert_eq!(harness.actions(), [""; 0]);
    assert_eq!(harness.condition("PodResizeInProgress"), "True Error");
    harness.wake();
    assert_eq!(harness.last_actions(), ["Resize b final"]);
    harness.resized(&[], false, Some(error));

    let errors = harness
        .events()
        .iter()
        .filter(|event| event.contains("ResizeError"))
        .count();
    assert_eq!(errors, 1, "the error must be reported once");

    // The node admits a second resize while the failed first resize is being retried. The second must not be applied
    // until the first has finished.
    harness.wake();
    let before = harness.runtime.allocated.clone().unwrap();
    harness.request_resize(1, requesting("1", "3Gi"));
    harness.evaluate_resize(None);
    assert_eq!(harness.actions(), [""; 0], "resizes must not overlap");
    harness.report(Report::Resized(Box::new(Resized {
        allocation: before,
        containers: vec![("b".to_owned(), 0)],
        widened: true,
        last: true,
        error: None,
    })));
    assert_eq!(harness.actions(), ["Resize b final"]);
    harness.resized(&[("b", 0)], true, None);
    assert_eq!(harness.actions(), [""; 0]);
    assert_eq!(harness.condition("PodResizeInProgress"), "");
}

#[test]
fn deferred_resize_sets_pending_condition() {
    let mut harness = resizable_pod();
    let deferred = ResizeRejection {
        reason: "Deferred".to_owned(),
        message: "Node didn't have enough resource: cpu".to_owned(),
    };
    harness.request_resize(1, requesting("9", "1Gi"));
    harness.evaluate_resize(Some(deferred.clone()));
    assert_eq!(harness.actions(), [""; 0]);
    assert_eq!(harness.condition("PodResizePending"), "True Deferred");
    let since = harness.runtime.pending.as_ref().unwrap().since;
    harness.advance_s(60);
    harness.evaluate_resize(Some(deferred));
    assert_eq!(harness.runtime.pending.as_ref().unwrap().since, since);
    assert_eq!(harness.events().len(), 1, "{:?}", harness.events());
    // Reverting the request clears the pending condition.
    harness.request_resize(1, requesting("1", "1Gi"));
    harness.step();
    assert_eq!(harness.condition("PodResizePending"), "");
}

#[test]
fn resize_resumes_after_agent_restart() {
    let mut harness = resizable_pod();
    harness.request_resize(1, requesting("2", "1Gi"));
    harness.evaluate_resize(None);
    harness.step();
    let checkpoint = serde_json::to_string(&harness.runtime).unwrap();
    harness.runtime = serde_json::from_str(&checkpoint).unwrap();
    harness.runtime.adopt(|_, _| true);
    assert_eq!(harness.actions(), ["Resize b final"]);
    harness.request_resize(1, requesting("3", "1Gi"));
    let pod = Arc::new(harness.pod.clone());
    let allocated = resize::allocated_pod(&pod, &harness.runtime);
    let containers = &allocated.spec.as_ref().unwrap().containers;
    let requests = containers[1].resources.as_ref().unwrap().requests.as_ref();
    assert_eq!(
        requests.unwrap()["cpu"].0,
        "2",
        "a new container must get the allocated value"
    );
}

#[test]
fn admission_checks_node_capacity() {
    let node: Node = serde_json::from_value(json!({"metadata": {"name": "n"},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}}}))
    .unwrap();
    let one = |cpu: &str| -> Pod {
        pod(json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}))
    };
    let other = one("2");
    let admit = |cpu: &str| resize::admit_resize(&node, &[&other], &one(cpu));
    assert_eq!(admit("2"), Ok(()));

    let rejection = |reason: &str, message: &str| {
        Err(ResizeRejection {
            reason: reason.to_owned(),
            message: message.to_owned(),
        })
    };
    assert_eq!(
        admit("2500m"),
        rejection(
            "Deferred",
            "Node didn't have enough resource: cpu, requested: 2500, used: 2000, capacity: 4000"
        )
    );
    assert_eq!(
        admit("5"),
        rejection(
            "Infeasible",
            "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000"
        )
    );
}

#[test]
fn resizes_are_ordered_by_priority() {
    let runtime = crate::PodRuntime::default();
    let sort_key = |priority: i32, requested: &str, actual: &str| {
        let of = |cpu: &str| {
            pod(json!({"priority": priority,
                "containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}))
        };
        resize::resize_priority(&of(requested), &of(actual), &runtime)
    };
    let mut keys = [
        sort_key(1, "2", "1"),
        sort_key(9, "2", "1"),
        sort_key(0, "1", "2"),
    ];
    keys.sort();
    assert_eq!(
        keys,
        [
            sort_key(0, "1", "2"),
            sort_key(9, "2", "1"),
            sort_key(1, "2", "1")
        ]
    );
}

#[test]
fn observed_generation_waits_for_admission() {
    let mut harness = resizable_pod();
    harness.request_resize(0, requesting("2", "1Gi"));
    harness.step();
    assert_eq!(harness.status().observed_generation, None);
    harness.evaluate_resize(None);
    harness.step();
    assert_eq!(
        harness.status().observed_generation,
        harness.pod.metadata.generation
    );
    assert_eq!(harness.condition("PodResizeInProgress"), "True ");
}

#[test]
fn pod_status_totals_follow_a_resize() {
    let mut harness = resizable_pod();
    harness.request_resize(1, requesting("2", "1Gi"));
    harness.step();
    assert_eq!(harness.pod_cpu(), ("2".into(), "2".into()));

    harness.evaluate_resize(None);
    harness.step();
    assert_eq!(harness.pod_cpu(), ("3".into(), "2".into()));

    harness.resized(&[("b", 0)], true, None);
    harness.step();
    assert_eq!(harness.pod_cpu(), ("3".into(), "3".into()));
    assert_eq!(json!(harness.status().resources), requesting("3", "2Gi"));
}

#[test]
fn pod_level_resize_applies_without_restart() {
    let with_cpu = |cpu: &str| {
        pod(
            json!({"resources": requesting(cpu, "1Gi"), "containers": [{"name": "a", "image": "x"}]}),
        )
    };
    let mut harness = Harness::running(with_cpu("1"));
    harness.runtime.allocated = Some(Allocation::of(&harness.pod));

    harness.pod = with_cpu("2");
    harness.evaluate_resize(None);
    assert_eq!(harness.actions(), ["Resize a final"]);
    assert_eq!(harness.pod_cpu(), ("2".into(), "1".into()));

    harness.resized(&[("a", 0)], true, None);
    assert_eq!(harness.actions(), [""; 0]);
    assert_eq!(harness.pod_cpu(), ("2".into(), "2".into()));
}

#[test]
fn container_status_shows_inherited_limits() {
    let harness = Harness::running(pod(json!({
        "resources": {"limits": {"cpu": "2", "memory": "1Gi"}},
        "containers": [{"name": "a", "image": "x", "resources": {
            "requests": {"memory": "64Mi"}, "limits": {"memory": "64Mi"},
        }}],
    })));
    let statuses = harness.status().container_statuses.unwrap();
    let enforced = json!({"cpu": "2", "memory": "64Mi"});
    assert_eq!(
        json!(statuses[0].resources),
        json!({"requests": enforced, "limits": enforced})
    );
    assert_eq!(
        json!(statuses[0].allocated_resources),
        json!({"memory": "64Mi"})
    );
}

#[test]
fn running_init_container_is_resized() {
    let with_cpu = |cpu: &str| {
        pod(json!({
            "initContainers": [{"name": "init", "image": "x", "resources": requesting(cpu, "1Gi")}],
            "containers": [{"name": "a", "image": "x"}],
        }))
    };
    let mut harness = Harness::new(with_cpu("1"));
    harness.runtime.allocated = Some(Allocation::of(&harness.pod));
    harness.step();
    harness.report(Report::VolumesReady);
    harness.sandbox_ready("10.42.0.5");
    harness.image_ready("init");
    harness.step();
    harness.started("init", 0);

    harness.pod = with_cpu("2");
    harness.evaluate_resize(None);
    assert_eq!(harness.actions(), ["Resize init final"]);

    harness.resized(&[("init", 0)], true, None);
    assert_eq!(harness.actions(), [""; 0]);
    let statuses = harness.status().init_container_statuses.unwrap();
    assert_eq!(json!(statuses[0].resources), requesting("2", "1Gi"));
}

/// Returns a pod whose container inherits the pod-level memory limit, with the given resize policy for memory.
fn inheriting_pod(memory: &str, policy: &str) -> Pod {
    pod(json!({
        "resources": requesting("1", memory),
        "containers": [{
            "name": "a",
            "image": "x",
            "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}],
        }],
    }))
}

impl Harness {
    /// Expects a resize to restart the container `a`. The last step of the resize ends with `error`.
    fn expect_resize_restart(&mut self, attempt: u32, error: Option<&str>) {
        assert_eq!(
            self.actions(),
            [
                "Resize  partial",
                "Stop a 30 Resized",
                "Signal a SIGTERM 30"
            ]
        );
        self.resized(&[], false, None);
        self.exited("a", attempt, 0);
        self.step();
        self.resized(&[], error.is_none(), error);

        self.image_ready("a");
        assert_eq!(self.actions(), [format!("Start a {}", attempt + 1)]);
        self.started("a", attempt + 1);
        assert_eq!(self.actions(), [""; 0]);
    }
}

#[test]
fn reverting_a_failed_pod_level_resize_restarts_the_container() {
    let original = inheriting_pod("1Gi", "RestartContainer");
    let mut harness = Harness::running(original.clone());
    harness.runtime.allocated = Some(Allocation::of(&original));

    harness.pod = inheriting_pod("8Mi", "RestartContainer");
    harness.evaluate_resize(None);
    harness.expect_resize_restart(0, Some("cannot decrease memory limits"));
    assert_eq!(harness.condition("PodResizeInProgress"), "True Error");

    harness.pod = original;
    harness.evaluate_resize(None);
    harness.expect_resize_restart(1, None);
    assert_eq!(harness.condition("PodResizeInProgress"), "");
    assert_eq!(json!(harness.status().resources), requesting("1", "1Gi"));
}

#[test]
fn overlapping_pod_level_resizes_both_reach_the_container() {
    let mut harness = Harness::running(inheriting_pod("1Gi", "NotRequired"));
    harness.runtime.allocated = Some(Allocation::of(&harness.pod));
    harness.pod = inheriting_pod("2Gi", "NotRequired");
    harness.evaluate_resize(None);
    harness.step();
    let first = Allocation::of(&harness.pod);

    harness.pod = inheriting_pod("3Gi", "NotRequired");
    harness.evaluate_resize(None);
    harness.report(Report::Resized(Box::new(Resized {
        allocation: first,
        containers: vec![("a".to_owned(), 0)],
        widened: true,
        last: true,
        error: None,
    })));
    assert_eq!(harness.actions(), ["Resize a final"]);
    assert_eq!(json!(harness.status().resources), requesting("1", "2Gi"));
}

#[test]
fn resize_resets_only_the_resized_containers_backoff() {
    let mut harness = resizable_pod();
    for name in ["a", "b"] {
        harness.exited(name, 0, 1);
        harness.image_ready(name);
        harness.step();
        harness.started(name, 1);
        harness.exited(name, 1, 1);
        harness.step();
        assert_eq!(harness.waiting(name), "CrashLoopBackOff");
    }

    harness.request_resize(1, requesting("1", "2Gi"));
    harness.evaluate_resize(None);
    harness.step();
    harness.resized(&[], true, None);
    assert_eq!(harness.actions(), ["EnsureImage b x Always"]);
    assert_eq!(harness.waiting("a"), "CrashLoopBackOff");
}
