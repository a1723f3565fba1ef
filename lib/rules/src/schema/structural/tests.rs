//! Tests for pruning, defaulting and validating objects against a CRD schema.

use serde_json::{Value, json};
use trireme_model::status::FieldError;

use super::*;

fn schema() -> Structural {
    Structural::read(
        &json!({"type": "object", "required": ["spec"], "properties": {
            "spec": {"type": "object", "required": ["host"], "properties": {
                "host": {"type": "string", "minLength": 1, "maxLength": 9, "pattern": "^[a-z]+$"},
                "replicas": {"type": "integer", "minimum": 1, "maximum": 9, "default": 2},
                "mode": {"type": "string", "enum": ["on", "off"]},
                "port": {"x-kubernetes-int-or-string": true},
                "start": {"type": "string", "format": "date-time"},
                "note": {"type": "string", "nullable": true},
                "labels": {"type": "object", "additionalProperties": {"type": "string"}},
                "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                "template": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
                "either": {"type": "object", "oneOf": [{"required": ["a"]}, {"required": ["b"]}], "properties": {
                    "a": {"type": "string"}, "b": {"type": "string"}}},
                "items": {"type": "array", "maxItems": 2, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                    "items": {"type": "object", "properties": {"name": {"type": "string"}, "size": {"type": "integer", "default": 1, "maximum": 5}}}},
            }},
            "status": {"type": "object", "properties": {"ready": {"type": "boolean"}}},
        }}),
    )
}

fn messages(schema: &Structural, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut errors: Vec<FieldError> = Vec::new();
    let warnings = schema.check(new, old, Part::Whole, &mut errors);
    let warnings = warnings
        .into_iter()
        .map(|warning| format!("warning: {warning}"));
    errors
        .iter()
        .map(ToString::to_string)
        .chain(warnings)
        .collect()
}

fn spec_errors(spec: Value) -> Vec<String> {
    messages(&schema(), &json!({"spec": spec}), None)
}

#[test]
fn unknown_fields_are_pruned_and_defaults_applied() {
    let mut object = json!({"apiVersion": "e/v1", "kind": "K", "metadata": {"name": "a"}, "other": 1,
        "spec": {"host": "a", "x": 1, "free": {"y": 2}, "labels": {"z": "3"}, "items": [{"name": "n", "q": 4}],
            "template": {"kind": "Pod", "spec": {}}, "replicas": null, "mode": null, "note": null}});
    let schema = schema();
    assert_eq!(
        schema.prune(&mut object),
        ["other", "spec.x", "spec.items[0].q"]
    );
    schema.drop_nulls(&mut object);
    schema.apply_defaults(&mut object);
    assert_eq!(
        object["spec"],
        json!({"host": "a", "replicas": 2, "free": {"y": 2}, "labels": {"z": "3"}, "note": null,
            "items": [{"name": "n", "size": 1}], "template": {"kind": "Pod", "spec": {}}})
    );
}

#[test]
fn embedded_resource_metadata_is_pruned() {
    let metadata = json!({"name": "a", "labels": {"b": "c"}, "lables": {"b": "c"}});
    let mut object = json!({"spec": {"template": {"kind": "Pod", "metadata": metadata}}});
    assert_eq!(
        schema().prune(&mut object),
        ["spec.template.metadata.lables"]
    );
    assert_eq!(
        object["spec"]["template"]["metadata"],
        json!({"name": "a", "labels": {"b": "c"}})
    );
}

#[test]
fn errors_match_kubernetes() {
    assert_eq!(spec_errors(json!({"host": "a", "port": "http"})), [""; 0]);
    assert_eq!(spec_errors(json!({})), ["spec.host: Required value"]);
    assert_eq!(
        messages(&schema(), &json!({}), None),
        ["spec: Required value"]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "replicas": "three"})),
        [
            "spec.replicas: Invalid value: \"string\": spec.replicas in body must be of type integer: \"string\""
        ]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "replicas": 10, "mode": "maybe"})),
        [
            "spec.mode: Unsupported value: \"maybe\": supported values: \"on\", \"off\"",
            "spec.replicas: Invalid value: 10: spec.replicas in body should be less than or equal to 9"
        ]
    );
    assert_eq!(
        spec_errors(json!({"host": "A"})),
        ["spec.host: Invalid value: \"A\": spec.host in body should match '^[a-z]+$'"]
    );
    assert_eq!(
        spec_errors(json!({"host": "abcdefghijk"})),
        ["spec.host: Too long: may not be more than 9 bytes"]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "start": "soon"})),
        [
            "spec.start: Invalid value: \"soon\": spec.start in body must be of type date-time: \"soon\""
        ]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "items": [{"name": "x"}, {"name": "x"}]})),
        ["spec.items[1]: Duplicate value: {\"name\":\"x\"}"]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "items": [{"name": "x"}, {"name": "y"}, {"name": "z"}]})),
        ["spec.items: Too many: 3: must have at most 2 items"]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "template": {"metadata": {"name": "a"}, "kind": "Pod"}})),
        ["spec.template.apiVersion: Required value: must not be empty"]
    );
    assert_eq!(
        spec_errors(json!({"host": "a", "either": {}})),
        [
            "<nil>: Invalid value: \"\": \"spec.either\" must validate one and only one schema (oneOf). Found none valid",
            "spec.either.a: Required value"
        ]
    );
}

#[test]
fn unchanged_invalid_values_are_ratcheted() {
    let schema = schema();
    let old = json!({"spec": {"host": "HOST", "replicas": 3,
        "items": [{"name": "a", "size": 7}, {"name": "b", "size": 1}]}});
    let mut new = old.clone();
    new["spec"]["replicas"] = json!(4);
    new["spec"]["items"] = json!([{"name": "b", "size": 2}, {"name": "a", "size": 7}]);
    assert_eq!(messages(&schema, &new, Some(&old)), [""; 0]);
    assert_eq!(messages(&schema, &new, None).len(), 2);
    new["spec"]["host"] = json!("OTHER");
    assert_eq!(messages(&schema, &new, Some(&old)).len(), 1);
}

fn schema_with_rules() -> Structural {
    Structural::read(
        &json!({"type": "object", "properties": {"spec": {"type": "object",
        "x-kubernetes-validations": [
            {"rule": "self.least <= self.most", "messageExpression": "'least is ' + string(self.least)", "fieldPath": ".least"},
            {"rule": "!has(oldSelf.name) || self.name == oldSelf.name", "message": "the name stays", "reason": "FieldValueForbidden"},
        ],
        "properties": {
            "least": {"type": "integer"}, "most": {"type": "integer"},
            "name": {"type": "string", "maxLength": 20, "x-kubernetes-validations": [{"rule": "self.startsWith('db-')"}]},
            "size": {"type": "integer", "x-kubernetes-validations": [
                {"rule": "self >= oldSelf.orValue(0)", "optionalOldSelf": true, "message": "only grows"}]},
        }}}}),
    )
}

#[test]
fn cel_rules_are_enforced() {
    let schema = schema_with_rules();
    let of = |least: i64, name: &str| json!({"spec": {"least": least, "most": 5, "name": name}});
    assert_eq!(messages(&schema, &of(1, "db-a"), None), [""; 0]);
    assert_eq!(
        messages(&schema, &of(7, "a"), None),
        [
            "spec.least: Invalid value: least is 7",
            "spec.name: Invalid value: \"a\": failed rule: self.startsWith('db-')"
        ]
    );
    assert_eq!(
        messages(&schema, &of(1, "db-b"), Some(&of(1, "db-a"))),
        ["spec: Forbidden: the name stays"]
    );

    // Validation ratcheting turns a violation that the stored object already has into a warning. Ratcheting never
    // applies to transition rules.
    assert_eq!(
        messages(&schema, &of(2, "a"), Some(&of(1, "a"))),
        ["warning: spec.name: Invalid value: \"a\": failed rule: self.startsWith('db-')"]
    );

    let sized = |size: i64| json!({"spec": {"least": 1, "most": 1, "size": size}});
    assert_eq!(
        messages(&schema, &sized(-1), None),
        ["spec.size: Invalid value: -1: only grows"]
    );
    assert_eq!(
        messages(&schema, &sized(2), Some(&sized(3))),
        ["spec.size: Invalid value: 2: only grows"]
    );

    // Rules are not evaluated on a structurally invalid object.
    assert_eq!(
        messages(&schema, &json!({"spec": {"least": "x"}}), None),
        [
            "spec.least: Invalid value: \"string\": spec.least in body must be of type integer: \"string\"",
            "<nil>: Invalid value: null: some validation rules were not checked because the object was invalid; correct the \
             existing errors to complete validation"
        ]
    );

    // If a rule reads a missing field, the error includes the field's name.
    assert_eq!(
        messages(&schema, &json!({"spec": {"least": 1}}), None),
        [
            "spec: Invalid value: \"object\": no such key: most evaluating rule: self.least <= self.most"
        ]
    );
}

#[test]
fn status_is_validated_against_the_status_schema() {
    let schema = schema();
    let object = json!({"spec": {"host": "HOST"}, "status": {"ready": "yes"}});
    let mut errors = Vec::new();
    schema.check(&object, Some(&object), Part::Status, &mut errors);
    assert_eq!(errors.len(), 0);
    schema.check(&object, None, Part::Status, &mut errors);
    assert_eq!(errors.len(), 1);
    assert_eq!(errors[0].field, "status.ready");
}

#[test]
fn field_path_must_exist_in_the_schema() {
    let schema = schema();
    for (path, expected) in [
        (".spec.host", "spec.host"),
        (".spec.labels['a.b']", "spec.labels[a.b]"),
        ("['spec'].host", "spec.host"),
    ] {
        assert_eq!(field_path(path, &schema).as_deref(), Ok(expected));
    }
    for invalid in [
        "spec",
        ".spec.x",
        ".spec.labels[a]",
        ".spec.",
        ".spec['host",
    ] {
        assert!(field_path(invalid, &schema).is_err(), "{invalid}");
    }
}
