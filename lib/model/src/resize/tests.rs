use serde_json::json;

use super::*;
use crate::typed::Typed;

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

/// What comes of a wish: the pod as it would be stored, and what is wrong with it.
fn resized(change: impl FnOnce(&mut Value)) -> (Value, Vec<String>) {
    let old = pod();
    let mut new = old.clone();
    change(&mut new);
    prepare(&mut new, &old);
    let told = faults(&new, &old)
        .iter()
        .map(|fault| format!("{}: {}", fault.field, fault.body()))
        .collect();
    (new, told)
}

#[test]
fn amounts_change_and_nothing_else_does() {
    let (new, told) = resized(|pod| {
        pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "1500m".into();
        pod["spec"]["containers"][0]["image"] = "other".into();
        pod["spec"]["initContainers"][1]["resources"]["requests"]["cpu"] = "2".into();
        pod["metadata"]["labels"] = json!({"a": "b"});
        pod["status"] = json!({});
    });
    assert_eq!(told, [""; 0]);
    let mut expected = pod();
    expected["metadata"]["generation"] = 4.into();
    expected["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "1500m".into();
    expected["spec"]["initContainers"][1]["resources"]["requests"]["cpu"] = "2".into();
    assert_eq!(new, expected);
    assert_eq!(resized(|_| {}), (pod(), Vec::new()));
}

#[test]
fn what_cannot_be_resized_is_named() {
    let container = |pod: &mut Value, resources: Value| {
        pod["spec"]["containers"][0]["resources"] = resources;
    };
    let same = amounts("1", "1Gi");
    let (_, told) = resized(|pod| container(pod, json!({"requests": same, "limits": same})));
    assert_eq!(
        told, [""; 0],
        "the sidecar and the other one keep the class"
    );
    let (_, told) = resized(|pod| {
        container(
            pod,
            json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}),
        )
    });
    assert_eq!(
        told,
        [
            "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed",
            "spec.containers[0].resources.limits: Forbidden: resource limits cannot be removed",
        ]
    );
    let (_, told) = resized(|pod| {
        pod["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"] = "1Gi".into();
    });
    assert_eq!(
        told,
        ["spec: Forbidden: only cpu and memory resources are mutable"]
    );
    let (_, told) = resized(|pod| {
        pod["spec"]["initContainers"][0]["resources"]["requests"]["cpu"] = "2".into();
    });
    assert_eq!(told, [""; 0]);
    let (_, told) = resized(|pod| {
        let second = pod["spec"]["containers"][0].clone();
        let containers = pod["spec"]["containers"].as_array_mut();
        containers.expect("a list").push(second);
    });
    assert!(
        told.iter().any(|it| it.contains("added or removed")),
        "{told:?}"
    );
}

#[test]
fn a_pod_stays_in_its_class() {
    let of = |resources: Value| json!({"spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}});
    let both = amounts("1", "1Gi");
    let guaranteed = of(json!({"requests": both, "limits": both}));
    let more = of(json!({"requests": both, "limits": amounts("2", "1Gi")}));
    let told = faults(&more, &guaranteed);
    let class = told
        .iter()
        .find(|fault| fault.field == "spec")
        .expect("a fault");
    assert_eq!(
        class.body(),
        "Invalid value: \"Burstable\": Pod QOS Class may not change as a result of resizing"
    );
}

#[test]
fn older_nodes_and_static_pods_are_left_alone() {
    let mut old = pod();
    old["status"]["containerStatuses"][0]
        .as_object_mut()
        .expect("a status")
        .remove("resources");
    let told = faults(&old, &old);
    assert_eq!(
        told[0].detail,
        "Pod running on node without support for resize"
    );
    meta::set_annotation(&mut old, mirror::MIRROR, "hash");
    assert_eq!(
        faults(&old, &old)[0].detail,
        "static pods cannot be resized"
    );
}

#[test]
fn a_pod_holds_the_most_of_what_it_wants_and_has() {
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
        held(&pod, &containers[0], side)["cpu"].0.clone()
    };
    assert_eq!(cpu(DEFERRED, Side::Requests), "3");
    assert_eq!(cpu(INFEASIBLE, Side::Requests), "1500m");
    assert_eq!(cpu(DEFERRED, Side::Limits), "4");
    let plain =
        json!({"spec": {"resources": {"requests": {"cpu": "2"}}, "containers": [{"name": "c"}]}});
    let plain = Pod::read(plain).expect("a pod");
    assert_eq!(held_together(&plain, Side::Requests)["cpu"].0, "2");
    let containers = &plain.spec.as_ref().expect("a spec").containers;
    assert!(held(&plain, &containers[0], Side::Requests).is_empty());
}
