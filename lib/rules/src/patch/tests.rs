//! Patch tests, based on examples in the Kubernetes documentation.

use serde_json::{Value, json};
use trireme_model::kinds;

use super::*;

fn deployment(spec: Value) -> Value {
    json!({"metadata": {"name": "d"}, "spec": spec})
}

fn strategic_spec(spec: Value, patch: Value) -> Value {
    strategic(
        kinds::DEPLOYMENT,
        &deployment(spec),
        &json!({"spec": patch}),
    )
    .unwrap()["spec"]
        .clone()
}

fn pod_spec(spec: Value, patch: Value) -> Value {
    strategic(kinds::POD, &json!({"spec": spec}), &json!({"spec": patch})).unwrap()["spec"].clone()
}

#[test]
fn json_patch_is_applied_or_rejected() {
    let object = json!({"metadata": {"labels": {"a": "1"}}});
    let patch = json!([
        {"op": "test", "path": "/metadata/labels/a", "value": "1"},
        {"op": "add", "path": "/metadata/labels/b", "value": "2"},
        {"op": "remove", "path": "/metadata/labels/a"},
    ]);
    let patched = super::json(&object, &patch).unwrap();
    assert_eq!(patched, json!({"metadata": {"labels": {"b": "2"}}}));

    let new = json!([{"op": "replace", "path": "/metadata/annotations", "value": {"a": "1"}}]);
    let patched = super::json(&object, &new).unwrap();
    assert_eq!(patched["metadata"]["annotations"], json!({"a": "1"}));
    let nowhere = json!([{"op": "replace", "path": "/spec/replicas", "value": 1}]);
    assert_eq!(super::json(&object, &nowhere).unwrap_err().code, 422);

    let failing = json!([{"op": "test", "path": "/metadata/labels/a", "value": "9"}]);
    assert_eq!(super::json(&object, &failing).unwrap_err().code, 422);
    let missing = json!([{"op": "remove", "path": "/spec"}]);
    assert_eq!(super::json(&object, &missing).unwrap_err().code, 422);
    assert_eq!(
        super::json(&object, &json!({"op": "add"}))
            .unwrap_err()
            .code,
        400
    );
    assert_eq!(
        super::json(&object, &json!([{"op": "fly", "path": ""}]))
            .unwrap_err()
            .code,
        400
    );
    let root = json!([{"op": "replace", "path": "", "value": 1}]);
    assert_eq!(super::json(&object, &root).unwrap_err().code, 422);
}

#[test]
fn json_patch_cannot_grow_without_bound() {
    let object = json!({"a": "x".repeat(1000)});
    let copy = |index: usize| json!({"op": "copy", "from": "", "path": format!("/b{index}")});
    let doubling: Vec<Value> = (0..40).map(copy).collect();
    let result = super::json(&object, &Value::Array(doubling)).map_err(|status| status.code);
    assert_eq!(result.err(), Some(413));
    let one = json!({"op": "test", "path": "/a", "value": 1});
    let many = Value::Array(vec![one; JSON_PATCH_MAX_OPERATIONS + 1]);
    assert_eq!(super::json(&object, &many).unwrap_err().code, 413);
}

#[test]
fn merge_patch() {
    let object = json!({"a": {"b": 1, "c": [1, 2]}, "d": 1});
    let patch = json!({"a": {"b": null, "c": [3]}, "e": {"f": null, "g": 1}});
    let patched = merge(&object, &patch).unwrap();
    assert_eq!(patched, json!({"a": {"c": [3]}, "d": 1, "e": {"g": 1}}));
    assert_eq!(merge(&object, &json!([1])).unwrap_err().code, 400);
}

#[test]
fn containers_merge_by_name() {
    let spec = json!({"template": {"spec": {"containers": [
        {"name": "web", "image": "web:1", "env": [{"name": "A", "value": "1"}]},
        {"name": "log", "image": "log:1"},
    ]}}});
    let patch = json!({"template": {"spec": {"containers": [
        {"name": "web", "image": "web:2", "env": [{"name": "B", "value": "2"}]},
        {"name": "new", "image": "new:1", "command": null},
    ]}}});
    assert_eq!(
        strategic_spec(spec, patch),
        json!({"template": {"spec": {"containers": [
            {"name": "web", "image": "web:2",
             "env": [{"name": "B", "value": "2"}, {"name": "A", "value": "1"}]},
            {"name": "new", "image": "new:1"},
            {"name": "log", "image": "log:1"},
        ]}}})
    );
}

#[test]
fn tolerations_and_arguments_are_replaced() {
    let spec = json!({
        "tolerations": [{"key": "a"}],
        "containers": [{"name": "c", "args": ["x"], "envFrom": [{"prefix": "A"}]}],
    });
    let patch = json!({
        "tolerations": [{"key": "b"}],
        "containers": [{"name": "c", "args": ["y", "z"], "envFrom": [{"prefix": "B"}]}],
    });
    assert_eq!(pod_spec(spec, patch.clone()), patch);
}

#[test]
fn directives_delete_and_replace() {
    let spec = json!({"containers": [{"name": "a", "image": "1"}, {"name": "b", "image": "1"}]});
    assert_eq!(
        pod_spec(
            spec.clone(),
            json!({"containers": [{"name": "a", "$patch": "delete"}]})
        ),
        json!({"containers": [{"name": "b", "image": "1"}]})
    );
    assert_eq!(
        pod_spec(
            spec.clone(),
            json!({"containers": [{"name": "c", "image": "2"}, {"$patch": "replace"}]})
        ),
        json!({"containers": [{"name": "c", "image": "2"}]})
    );
    assert_eq!(
        pod_spec(
            spec.clone(),
            json!({"containers": [{"name": "a", "image": "2", "$patch": "merge"}]})
        ),
        json!({"containers": [{"name": "a", "image": "2"}, {"name": "b", "image": "1"}]})
    );
    assert_eq!(
        pod_spec(
            json!({"securityContext": {"runAsUser": 1, "fsGroup": 2}}),
            json!({"securityContext": {"$patch": "replace", "runAsUser": 3}})
        ),
        json!({"securityContext": {"runAsUser": 3}})
    );
    assert_eq!(
        pod_spec(
            json!({"nodeSelector": {"a": "1"}}),
            json!({"nodeSelector": {"$patch": "delete"}})
        ),
        json!({"nodeSelector": {}})
    );

    let invalid = json!({"spec": {"containers": [{"name": "a", "$patch": "explode"}]}});
    assert_eq!(
        strategic(kinds::POD, &json!({"spec": spec}), &invalid)
            .unwrap_err()
            .code,
        400
    );
}

/// Node addresses are merged by type, but a dual-stack node has two addresses of the same type.
#[test]
fn replaced_list_may_have_duplicate_keys() {
    let address = |kind: &str, address: &str| json!({"type": kind, "address": address});
    let ipv4 = address("InternalIP", "10.0.0.5");
    let ipv6 = address("InternalIP", "fd00::5");
    let name = address("Hostname", "n1");
    let replace = json!({"$patch": "replace"});
    let node = |addresses: &[&Value]| json!({"status": {"addresses": addresses}});
    for (old, new) in [
        (vec![&ipv4, &name], vec![&ipv4, &ipv6, &name]),
        (vec![&ipv4, &ipv6, &name], vec![&ipv4, &name]),
        (vec![], vec![&ipv4, &ipv6, &name]),
    ] {
        let mut patch = new.clone();
        patch.push(&replace);
        let patched = strategic(kinds::NODE, &node(&old), &node(&patch)).unwrap();
        assert_eq!(patched, node(&new));
    }
}

#[test]
fn primitive_lists_merge_and_delete_items() {
    let object = json!({"metadata": {"finalizers": ["a", "b"]}});
    let patch = json!({"metadata": {
        "$deleteFromPrimitiveList/finalizers": ["a"],
        "$setElementOrder/finalizers": ["c", "b"],
        "finalizers": ["c"],
    }});
    assert_eq!(
        strategic(kinds::CONFIG_MAP, &object, &patch).unwrap(),
        json!({"metadata": {"finalizers": ["c", "b"]}})
    );
    let patch = json!({"metadata": {"finalizers": ["c", "a"]}});
    assert_eq!(
        strategic(kinds::CONFIG_MAP, &object, &patch).unwrap(),
        json!({"metadata": {"finalizers": ["c", "a", "b"]}})
    );
}

#[test]
fn set_element_order_reorders_items() {
    let spec = json!({"containers": [{"name": "a"}, {"name": "side"}, {"name": "b"}]});
    let patch = json!({
        "$setElementOrder/containers": [{"name": "b"}, {"name": "a"}],
        "containers": [{"name": "b", "image": "2"}],
    });
    // The container `side` was added by another client and is not in the patch, so it keeps its position before `b` in
    // the stored list.
    assert_eq!(
        pod_spec(spec.clone(), patch),
        json!({"containers": [{"name": "side"}, {"name": "b", "image": "2"}, {"name": "a"}]})
    );
    let invalid = json!({"spec": {
        "$setElementOrder/containers": [{"name": "a"}],
        "containers": [{"name": "b"}],
    }});
    let status = strategic(kinds::POD, &json!({"spec": spec}), &invalid).unwrap_err();
    assert_eq!(
        status.message,
        "invalid patch format of setElementOrder list"
    );
}

#[test]
fn pdb_selector_is_replaced_and_csi_node_drivers_are_merged() {
    let budget = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    let patch = json!({"spec": {"selector": {"matchLabels": {"tier": "web"}}}});
    assert_eq!(
        strategic(kinds::POD_DISRUPTION_BUDGET, &budget, &patch).unwrap(),
        json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"tier": "web"}}}})
    );
    let node = json!({"spec": {"drivers": [{"name": "a", "nodeID": "1"}]}});
    let patch = json!({"spec": {"drivers": [{"name": "b", "nodeID": "2"}]}});
    let merged = strategic(kinds::CSI_NODE, &node, &patch).unwrap();
    assert_eq!(merged["spec"]["drivers"].as_array().map(Vec::len), Some(2));
}

#[test]
fn retain_keys_removes_unlisted_fields() {
    let spec = json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}});
    let patch = json!({"strategy": {"$retainKeys": ["type"], "type": "Recreate"}});
    assert_eq!(
        strategic_spec(spec, patch),
        json!({"strategy": {"type": "Recreate"}})
    );
    let volumes = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
    let patch = json!({"volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"],
        "hostPath": {"path": "/x"}}]});
    assert_eq!(
        pod_spec(volumes.clone(), patch),
        json!({"volumes": [{"name": "v", "hostPath": {"path": "/x"}}]})
    );
    let patch =
        json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name"], "hostPath": {}}]}});
    let status = strategic(kinds::POD, &json!({"spec": volumes}), &patch).unwrap_err();
    assert_eq!(
        (status.code, status.message.as_str()),
        (400, "invalid patch format of retainKeys")
    );
}

#[test]
fn missing_merge_key_is_rejected() {
    let object = json!({"spec": {"containers": [{"name": "a"}]}});
    let patch = json!({"spec": {"containers": [{"image": "b"}]}});
    assert_eq!(
        strategic(kinds::POD, &object, &patch).unwrap_err().code,
        422
    );
}

#[test]
fn conditions_merge_by_type_and_service_ports_by_port() {
    let node = json!({"status": {"conditions": [
        {"type": "Ready", "status": "False"}, {"type": "DiskPressure", "status": "False"}]}});
    let patch = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    assert_eq!(
        strategic(kinds::NODE, &node, &patch).unwrap()["status"]["conditions"],
        json!([{"type": "Ready", "status": "True"}, {"type": "DiskPressure", "status": "False"}])
    );
    let service = json!({"spec": {"ports": [{"port": 80, "name": "a"}, {"port": 443}]}});
    let patch =
        json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}], "selector": {"x": "y"}}});
    assert_eq!(
        strategic(kinds::SERVICE, &service, &patch).unwrap()["spec"],
        json!({"ports": [{"port": 80, "name": "a", "targetPort": 8080}, {"port": 443}],
            "selector": {"x": "y"}})
    );
}
