//! Tests of a pod's total resources, and of the QoS class, OOM scores and admission that depend on them.

use super::harness::{Harness, pod};
use crate::{admit, qos, resize, resources};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

/// Returns a container whose memory request and limit are `bytes`.
fn container(name: &str, bytes: &str) -> Value {
    json!({"name": name, "image": "x", "resources": {"requests": {"memory": bytes}, "limits": {"memory": bytes}}})
}

fn sidecar(name: &str, bytes: &str) -> Value {
    let mut sidecar = container(name, bytes);
    sidecar["restartPolicy"] = json!("Always");
    sidecar
}

fn memory_limit(spec: Value) -> Option<i128> {
    let spec = pod(spec).spec.unwrap();
    resources::pod_limit(&spec, "memory").map(|limit| limit.value())
}

/// Returns the OOM scores of the init containers and app containers on a node with 1,000 bytes of memory.
fn oom_scores(spec: Value) -> Vec<i32> {
    let pod = pod(spec);
    crate::containers(&pod)
        .iter()
        .map(|found| qos::oom_score(&pod, &found.container, 1000))
        .collect()
}

fn node() -> Node {
    let allocatable = json!({"hugepages-2Mi": "4Mi", "ephemeral-storage": "1Gi"});
    serde_json::from_value(
        json!({"metadata": {"name": "n"}, "status": {"allocatable": allocatable}}),
    )
    .unwrap()
}

fn requesting(requests: Value) -> Pod {
    pod(json!({"containers": [{"name": "app", "image": "x", "resources": {"requests": requests}}]}))
}

fn rejection(others: &[&Pod], pod: &Pod) -> String {
    admit::admit(&node(), others, pod).unwrap_err().reason
}

#[test]
fn pod_limit_is_the_peak_plus_overhead() {
    let with_init_limit = |bytes: &str| {
        memory_limit(json!({
            "overhead": {"memory": "1"},
            "initContainers": [sidecar("first", "10"), container("init", bytes), sidecar("second", "20")],
            "containers": [container("app", "100")],
        }))
    };
    assert_eq!(with_init_limit("50"), Some(131));
    assert_eq!(with_init_limit("500"), Some(511));
    assert_eq!(with_init_limit("0"), None);
}

#[test]
fn pod_level_limit_of_zero_is_not_set() {
    let with_pod_limit = |bytes: &str| {
        memory_limit(
            json!({"resources": {"limits": {"memory": bytes}}, "containers": [container("app", "100")]}),
        )
    };
    assert_eq!(with_pod_limit("200"), Some(200));
    assert_eq!(with_pod_limit("0"), Some(100));
}

#[test]
fn zero_requests_are_burstable_unless_another_class_is_stored() {
    let mut pod = pod(json!({"containers": [{"name": "app", "resources": {
        "requests": {"cpu": "0", "memory": "0"},
        "limits": {"cpu": "1", "memory": "1Gi"},
    }}]}));
    assert_eq!(qos::class(&pod), "Burstable");

    pod.status.get_or_insert_default().qos_class = Some("Guaranteed".to_owned());
    assert_eq!(qos::class(&pod), "Guaranteed");
}

#[test]
fn oom_scores_share_the_pod_level_request() {
    let scores = oom_scores(json!({
        "resources": {"requests": {"memory": "500"}},
        "containers": [container("a", "100"), {"name": "b"}],
    }));
    assert_eq!(scores, [700, 800]);
}

#[test]
fn sidecar_oom_score_does_not_exceed_those_of_all_app_containers() {
    let scores = oom_scores(json!({
        "initContainers": [container("init", "10"), sidecar("small", "10"), sidecar("large", "300")],
        "containers": [container("a", "100"), container("b", "200")],
    }));
    assert_eq!(scores, [990, 900, 700, 900, 800]);
}

#[test]
fn burstable_oom_scores_stay_between_the_other_classes() {
    let scores = oom_scores(json!({"containers": [container("a", "1000"), {"name": "b"}]}));
    assert_eq!(scores, [3, 999]);
}

#[test]
fn admission_checks_huge_pages() {
    let pod_level = pod(
        json!({"resources": {"requests": {"hugepages-2Mi": "4Mi"}}, "containers": [{"name": "app"}]}),
    );
    assert_eq!(admit::admit(&node(), &[], &pod_level), Ok(()));

    let small = requesting(json!({"hugepages-2Mi": "2Mi"}));
    assert_eq!(rejection(&[&small], &pod_level), "OutOfhugepages-2Mi");

    let other_size = requesting(json!({"hugepages-1Gi": "1Gi"}));
    assert_eq!(rejection(&[], &other_size), "OutOfhugepages-1Gi");
}

#[test]
fn admission_checks_ephemeral_storage_only_for_new_pods() {
    let mut pod = requesting(json!({"ephemeral-storage": "2Gi"}));
    assert_eq!(rejection(&[], &pod), "OutOfephemeral-storage");

    pod.status = Some(Harness::running(pod.clone()).status());
    assert_eq!(admit::admit(&node(), &[], &pod), Ok(()));
    assert_eq!(resize::admit_resize(&node(), &[], &pod), Ok(()));
}

#[test]
fn status_includes_overhead_only_without_pod_level_resources() {
    let allocated = |spec: &Value| {
        json!(
            Harness::running(pod(spec.clone()))
                .status()
                .allocated_resources
        )
    };
    let mut spec = json!({"overhead": {"memory": "1Mi"}, "containers": [container("a", "2Mi"), container("b", "4Mi")]});
    assert_eq!(allocated(&spec), json!({"memory": "7Mi"}));

    spec["resources"] = json!({"requests": {"memory": "8Mi"}});
    assert_eq!(allocated(&spec), json!({"memory": "8Mi"}));
}
