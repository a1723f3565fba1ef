//! Resource limit tests for JSON patch, merge patch, strategic merge patch, server-side apply and `managedFields`.

use serde_json::json;
use trireme_model::Value;
use trireme_model::kinds::{CONFIG_MAP, POD};
use trireme_rules::apply;
use trireme_rules::patch::{self, JSON_PATCH_MAX_BYTES, JSON_PATCH_MAX_OPERATIONS};

use super::budget::capped;
use super::{assert_rejected, list, nested, now};

const ITEMS: usize = 20_000;

fn operations(count: usize, operation: Value) -> Value {
    list(count, |_| operation.clone())
}

#[test]
fn json_patch_copies_are_counted_and_do_not_measure_the_whole_document() {
    let object = json!({"small": 1, "large": "x".repeat(JSON_PATCH_MAX_BYTES / 3 - 2)});
    let copy = |count, from: &str| {
        let patch = operations(count, json!({"op": "copy", "from": from, "path": "/copy"}));
        capped(5, 32, || patch::json(&object, &patch))
    };
    copy(JSON_PATCH_MAX_OPERATIONS, "/small").expect("at the limit");
    assert_rejected(
        copy(JSON_PATCH_MAX_OPERATIONS + 1, "/small"),
        413,
        "is 10000",
    );
    copy(3, "/large").expect("at the limit");
    assert_rejected(copy(4, "/large"), 413, "limit of 3145728 bytes");
}

#[test]
fn json_patch_cannot_nest_without_limit() {
    let add = |level: usize| json!({"op": "add", "path": "/a".repeat(level + 1), "value": {}});
    patch::json(&json!({}), &list(126, add)).expect("at the limit");
    assert_rejected(
        patch::json(&json!({}), &list(127, add)),
        400,
        "limit of 127 levels",
    );
    // Each round of three operations nests the existing content 100 levels deeper.
    let round = [
        json!({"op": "add", "path": "/b", "value": nested(100, json!(1))}),
        json!({"op": "move", "from": "/a", "path": format!("/b{}", "/a".repeat(100))}),
        json!({"op": "move", "from": "/b", "path": "/a"}),
    ];
    let patch = list(900, |it| round[it % 3].clone());
    assert_rejected(
        capped(5, 64, || patch::json(&json!({"a": 1}), &patch)),
        400,
        "limit of 127 levels",
    );
}

#[test]
fn json_patch_shifts_are_limited() {
    let object = json!({"a": list(500_000, |_| json!(1))});
    let rotate = |count| {
        let patch = operations(count, json!({"op": "move", "from": "/a/0", "path": "/a/-"}));
        capped(40, 64, || patch::json(&object, &patch))
    };
    rotate(100).expect("at the limit");
    assert_rejected(
        rotate(JSON_PATCH_MAX_OPERATIONS),
        413,
        "limit of 50000000 list items",
    );
}

fn variables(prefix: &str) -> Value {
    list(ITEMS, |it| json!({"name": format!("{prefix}{it}")}))
}

fn pod(name: &str, env: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": [{"name": name, "env": env}]}})
}

fn env_length(pod: &Value) -> usize {
    pod["spec"]["containers"][0]["env"]
        .as_array()
        .map_or(0, Vec::len)
}

#[test]
fn merge_patches_of_long_lists_take_linear_time() {
    let old = pod("a", variables("old"));
    let strategic =
        |old: &Value, patch: Value| capped(15, 128, || patch::strategic(POD, old, &patch));
    let mut added = pod("a", variables("new"));
    capped(5, 64, || patch::merge(&old, &added)).expect("replaced");
    added["spec"]["containers"][0]["$setElementOrder/env"] = variables("new");
    assert_eq!(
        env_length(&strategic(&old, added).expect("merged")),
        2 * ITEMS
    );
    let deletions = list(
        ITEMS,
        |it| json!({"name": format!("old{it}"), "$patch": "delete"}),
    );
    assert_eq!(
        env_length(&strategic(&old, pod("a", deletions)).expect("deleted")),
        0
    );

    let names = |prefix: &str| list(ITEMS, |it| json!(format!("{prefix}{it}")));
    let old = json!({"metadata": {"finalizers": names("old")}});
    let patch = json!({"metadata": {"finalizers": names("new"), "$deleteFromPrimitiveList/finalizers": names("old")}});
    assert_eq!(
        strategic(&old, patch).expect("merged")["metadata"]["finalizers"],
        names("new")
    );
}

#[test]
fn repeated_strategic_merges_into_one_list_are_limited() {
    let old = pod("a", variables("old"));
    let patch = json!({"spec": {"containers": list(ITEMS, |_| json!({"name": "a", "env": [{"name": "b"}]}))}});
    assert_rejected(
        capped(60, 64, || patch::strategic(POD, &old, &patch)),
        413,
        "limit of 6291456 bytes",
    );
}

#[test]
fn apply_takes_linear_time_on_long_lists_below_long_keys() {
    let name = "n".repeat(500_000);
    let env = |value: &str| {
        list(
            ITEMS / 2,
            |it| json!({"name": format!("v{it}"), "value": value}),
        )
    };
    let first = pod(&name, env("1"));
    let second = pod(&name, env("2"));
    let apply = |live, applied, manager, force| {
        capped(40, 256, || {
            apply::apply(POD, live, applied, manager, force, now())
        })
    };
    let live = apply(None, &first, "first", false).expect("created");
    assert_rejected(
        apply(Some(&live), &second, "second", false),
        409,
        "10000 conflicts",
    );
    assert_eq!(
        env_length(&apply(Some(&live), &second, "second", true).expect("forced")),
        ITEMS / 2
    );
}

#[test]
fn many_field_managers_take_linear_time() {
    for operation in ["Update", "Apply"] {
        let manager = |it| {
            json!({"manager": format!("m{it}"), "operation": operation, "apiVersion": "v1",
            "fieldsV1": {"f:data": {format!("f:other{it}"): {}}}})
        };
        let data: Value = (0..ITEMS).map(|it| (format!("k{it}"), "")).collect();
        let mut new = json!({"metadata": {"managedFields": list(8_000, manager)}, "data": data});
        capped(20, 128, || {
            apply::track(CONFIG_MAP, None, &mut new, "last", "", now())
        });
        let expected = if operation == "Update" {
            apply::MAX_UPDATE_MANAGERS
        } else {
            8_001
        };
        assert_eq!(
            new["metadata"]["managedFields"].as_array().map(Vec::len),
            Some(expected)
        );
    }
}
