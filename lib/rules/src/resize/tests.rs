//! Tests for in-place pod resize.

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use trireme_model::resize::{
    DEFERRED, INFEASIBLE, PENDING, Side, effective_pod_resources, effective_resources,
};
use trireme_model::typed::Typed;

use super::*;

fn amounts(cpu: &str, memory: &str) -> Value {
    json!({"cpu": cpu, "memory": memory})
}

fn pod() -> Value {
    let mut pod = json!({
        "metadata": {"name": "p", "namespace": "n", "uid": "u", "generation": 3, "resourceVersion": "7"},
        "spec": {
            "initContainers": [
                {"name": "first", "image": "i", "resources": {"requests": {"cpu": "1"}}},
                {"name": "beside", "image": "i", "restartPolicy": "Always", "resources": {"requests": {"cpu": "1"}}},
            ],
            "containers": [{"name": "c", "image": "i",
                "resources": {"requests": amounts("1", "1Gi"), "limits": amounts("2", "1Gi")}}],
        },
        "status": {"containerStatuses": [{"name": "c", "state": {"running": {}}, "resources": {}}]},
    });
    defaults::apply(kinds::POD, &mut pod);
    pod
}

/// Applies a resize request. Returns the pod as it would be stored, and the validation errors.
fn resized(change: impl FnOnce(&mut Value)) -> (Value, Vec<String>) {
    let old = pod();
    let mut new = old.clone();
    change(&mut new);
    prepare(&mut new, &old);
    let errors = validate_resize(&new, &old)
        .iter()
        .map(|error| format!("{}: {}", error.field, error.body()))
        .collect();
    (new, errors)
}

#[test]
fn only_resources_change() {
    let (new, errors) = resized(|pod| {
        pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "1500m".into();
        pod["spec"]["containers"][0]["image"] = "other".into();
        pod["spec"]["initContainers"][1]["resources"]["requests"]["cpu"] = "2".into();
        pod["metadata"]["labels"] = json!({"a": "b"});
        pod["status"] = json!({});
    });
    assert_eq!(errors, [""; 0]);
    let mut expected = pod();
    expected["metadata"]["generation"] = 4.into();
    expected["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "1500m".into();
    expected["spec"]["initContainers"][1]["resources"]["requests"]["cpu"] = "2".into();
    assert_eq!(new, expected);
    assert_eq!(resized(|_| {}), (pod(), Vec::new()));
}

#[test]
fn unsupported_changes_are_rejected() {
    let container = |pod: &mut Value, resources: Value| {
        pod["spec"]["containers"][0]["resources"] = resources;
    };
    let same = amounts("1", "1Gi");
    let (_, errors) = resized(|pod| container(pod, json!({"requests": same, "limits": same})));
    assert_eq!(
        errors, [""; 0],
        "the init containers keep the QoS class unchanged"
    );

    let (_, errors) = resized(|pod| {
        container(
            pod,
            json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}),
        )
    });
    assert_eq!(
        errors,
        [
            "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed",
            "spec.containers[0].resources.limits: Forbidden: resource limits cannot be removed",
        ]
    );

    let (_, errors) = resized(|pod| {
        pod["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"] = "1Gi".into();
    });
    assert_eq!(
        errors,
        ["spec: Forbidden: only cpu and memory resources are mutable"]
    );

    let (_, errors) = resized(|pod| {
        pod["spec"]["initContainers"][0]["resources"]["requests"]["cpu"] = "2".into();
    });
    assert_eq!(errors, [""; 0]);
    let (_, errors) = resized(|pod| {
        let second = pod["spec"]["containers"][0].clone();
        let containers = pod["spec"]["containers"].as_array_mut();
        containers.expect("a list").push(second);
    });
    assert!(
        errors
            .iter()
            .any(|error| error.contains("added or removed")),
        "{errors:?}"
    );
}

#[test]
fn qos_class_cannot_change() {
    let of = |resources: Value| json!({"spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}});
    let both = amounts("1", "1Gi");
    let guaranteed = of(json!({"requests": both, "limits": both}));
    let more = of(json!({"requests": both, "limits": amounts("2", "1Gi")}));
    let errors = validate_resize(&more, &guaranteed);
    let class = errors
        .iter()
        .find(|error| error.field == "spec")
        .expect("a validation error on spec");
    assert_eq!(
        class.body(),
        "Invalid value: \"Burstable\": Pod QOS Class may not change as a result of resizing"
    );
}

#[test]
fn older_nodes_and_static_pods_cannot_resize() {
    let mut old = pod();
    old["status"]["containerStatuses"][0]
        .as_object_mut()
        .expect("a status")
        .remove("resources");
    let errors = validate_resize(&old, &old);
    assert_eq!(
        errors[0].detail,
        "Pod running on node without support for resize"
    );
    meta::set_annotation(&mut old, mirror_pod::MIRROR, "hash");
    assert_eq!(
        validate_resize(&old, &old)[0].detail,
        "static pods cannot be resized"
    );
}

#[test]
fn effective_resources_are_the_maximum_of_spec_and_status() {
    let cpu = |condition: &str, side: Side| {
        let pod = Pod::read(json!({
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "3"}, "limits": {"cpu": "3"}}}]},
            "status": {
                "conditions": [{"type": PENDING, "status": "True", "reason": condition}],
                "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                    "allocatedResources": {"cpu": "1500m"}, "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "4"}}}],
            },
        }));
        let pod = pod.expect("a pod");
        let containers = &pod.spec.as_ref().expect("a spec").containers;
        effective_resources(&pod, &containers[0], side)["cpu"]
            .0
            .clone()
    };
    assert_eq!(cpu(DEFERRED, Side::Requests), "3");
    assert_eq!(cpu(INFEASIBLE, Side::Requests), "1500m");
    assert_eq!(cpu(DEFERRED, Side::Limits), "4");
    let plain =
        json!({"spec": {"resources": {"requests": {"cpu": "2"}}, "containers": [{"name": "c"}]}});
    let plain = Pod::read(plain).expect("a pod");
    assert_eq!(
        effective_pod_resources(&plain, Side::Requests)["cpu"].0,
        "2"
    );
    let containers = &plain.spec.as_ref().expect("a spec").containers;
    assert!(effective_resources(&plain, &containers[0], Side::Requests).is_empty());
}

#[test]
fn a_limit_of_zero_counts_as_removed() {
    let (_, errors) = resized(|pod| {
        let resources = &mut pod["spec"]["containers"][0]["resources"];
        resources["requests"]["memory"] = "0".into();
        resources["limits"]["memory"] = "0".into();
    });
    assert_eq!(
        errors,
        ["spec.containers[0].resources.limits: Forbidden: resource limits cannot be removed"]
    );
}

#[test]
fn containers_cannot_be_renamed() {
    let (_, errors) = resized(|pod| pod["spec"]["containers"][0]["name"] = "other".into());
    let expected =
        "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize";
    assert!(errors.iter().any(|error| error == expected), "{errors:?}");
}
