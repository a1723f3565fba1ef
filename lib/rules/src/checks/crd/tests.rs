//! Tests for CRD validation.

use serde_json::{Value, json};

use super::*;

fn definition() -> Value {
    json!({"metadata": {"name": "backups.db.example.com"}, "spec": {
        "group": "db.example.com", "scope": "Namespaced", "conversion": {"strategy": "None"},
        "names": {"plural": "backups", "singular": "backup", "kind": "Backup", "listKind": "BackupList"},
        "versions": [{"name": "v1", "served": true, "storage": true,
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.copies", "statusReplicasPath": ".status.copies"}},
            "additionalPrinterColumns": [{"name": "Copies", "type": "integer", "jsonPath": ".spec.copies"}],
            "selectableFields": [{"jsonPath": ".spec.schedule"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "metadata": {"type": "object"},
                "spec": {"type": "object", "required": ["schedule"], "properties": {
                    "schedule": {"type": "string", "maxLength": 64},
                    "copies": {"type": "integer", "default": 1},
                    "port": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]},
                    "hosts": {"type": "array", "maxItems": 10, "items": {"type": "string", "maxLength": 20}},
                }},
                "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            }}}}]},
        "status": {"storedVersions": ["v1"]}})
}

fn validation_errors(change: impl FnOnce(&mut Value)) -> Vec<String> {
    let mut object = definition();
    change(&mut object);
    let mut errors = Errors::new();
    check(&object, &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

/// Modifies the schema of the `spec` field and returns the validation errors, with paths relative to that schema.
fn in_spec(change: impl FnOnce(&mut Value)) -> Vec<String> {
    let errors = validation_errors(|object| {
        let schema = &mut object["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        change(&mut schema["properties"]["spec"]);
    });
    let relative = |error: String| {
        let path = "spec.validation.openAPIV3Schema.properties[spec].";
        error
            .strip_prefix(path)
            .map_or(error.clone(), str::to_owned)
    };
    errors.into_iter().map(relative).collect()
}

#[test]
fn typical_crd_is_accepted() {
    assert_eq!(validation_errors(|_| {}), [""; 0]);
    assert_eq!(in_spec(|_| {}), [""; 0]);
}

#[test]
fn names_and_versions_are_validated() {
    assert_eq!(
        validation_errors(|object| object["spec"]["group"] = json!("db")),
        ["spec.group: Invalid value: \"db\": should be a domain with at least one dot"]
    );
    assert_eq!(
        validation_errors(|object| object["spec"]["scope"] = json!("Everywhere")),
        [
            "spec.scope: Unsupported value: \"Everywhere\": supported values: \"Cluster\", \"Namespaced\""
        ]
    );
    assert_eq!(
        validation_errors(|object| object["spec"]["names"]["listKind"] = json!("Backup")),
        ["spec.names.listKind: Invalid value: \"Backup\": kind and listKind may not be the same"]
    );
    assert_eq!(
        validation_errors(|object| object["spec"]["versions"][0]["storage"] = json!(false)),
        [
            "spec.versions: Invalid value: [\"v1\"]: must have exactly one version marked as storage version"
        ]
    );
    assert_eq!(
        validation_errors(|object| object["spec"]["versions"][0]["schema"] = Value::Null)[0],
        "spec.versions[0].schema.openAPIV3Schema: Required value"
    );
    assert_eq!(
        validation_errors(|object| object["status"]["storedVersions"] = json!(["v1", "v0"])),
        [
            "status.storedVersions[1]: Invalid value: \"v0\": missing from spec.versions; v0 was previously a storage version, \
          and must remain in spec.versions until a storage migration ensures no data remains persisted in v0 and removes v0 \
          from status.storedVersions"
        ]
    );

    let webhook =
        validation_errors(|object| object["spec"]["conversion"] = json!({"strategy": "Webhook"}));
    assert_eq!(
        webhook,
        [
            "spec.conversion.webhookClientConfig: Required value: required when strategy is set to Webhook",
            "spec.conversion.conversionReviewVersions: Required value"
        ]
    );
}

#[test]
fn version_specific_errors_have_the_version_path() {
    let errors = validation_errors(|object| {
        let versions = &mut object["spec"]["versions"];
        let mut other = versions[0].clone();
        other["name"] = json!("v2");
        other["storage"] = json!(false);
        other["schema"]["openAPIV3Schema"]["properties"]["spec"] = json!({});
        other["selectableFields"] = json!([{"jsonPath": "spec.schedule"}]);
        versions.as_array_mut().expect("versions").push(other);
    });
    assert_eq!(
        errors,
        [
            "spec.versions[1].schema.openAPIV3Schema.properties[spec].type: Required value: must not be empty for specified \
             object fields",
            "spec.versions[1].selectableFields[0].jsonPath: Invalid value: \"spec.schedule\": is an invalid path: expected [ \
             or . but got: spec.schedule"
        ]
    );
}

#[test]
fn schema_must_be_structural() {
    let property = |value: Value| in_spec(move |spec| spec["properties"]["x"] = value);
    assert_eq!(
        property(json!({})),
        ["properties[x].type: Required value: must not be empty for specified object fields"]
    );
    assert_eq!(
        property(json!({"type": "array"})),
        ["properties[x].items: Required value: must be specified"]
    );
    assert_eq!(
        property(json!({"type": "text"}))[0],
        "properties[x].type: Unsupported value: \"text\": supported values: \"array\", \"boolean\", \"integer\", \"number\", \
         \"object\", \"string\""
    );
    assert_eq!(
        property(json!({"type": "string", "pattern": "a("})),
        [
            "properties[x].pattern: Invalid value: \"a(\": must be a valid regular expression, but isn't: error parsing regexp: \
          unclosed group: `a(`"
        ]
    );
    assert_eq!(
        property(json!({"type": "object", "anyOf": [{"properties": {"a": {"type": "string"}}}]})),
        ["properties[x].anyOf[0].properties[a].type: Forbidden: must be empty to be structural"]
    );
    assert_eq!(
        property(json!({"type": "integer", "default": "one"}))[0],
        "properties[x].default: Invalid value: \"string\":  in body must be of type integer: \"string\""
    );
    assert_eq!(
        property(
            json!({"type": "array", "x-kubernetes-list-type": "map", "items": {"type": "object"}})
        ),
        [
            "properties[x].x-kubernetes-list-map-keys: Required value: must not be empty if x-kubernetes-list-type is map"
        ]
    );
    assert_eq!(
        property(json!({"type": "object", "$ref": "#/a"})),
        ["properties[x].$ref: Forbidden: $ref is not supported"]
    );
}

#[test]
fn rules_are_compiled_and_their_cost_estimated() {
    let rule = |rule: Value| in_spec(move |spec| spec["x-kubernetes-validations"] = json!([rule]));
    assert_eq!(rule(json!({"rule": "self.copies < 9"})), [""; 0]);
    assert_eq!(
        rule(json!({"rule": " "})),
        ["x-kubernetes-validations[0].rule: Required value: rule is not specified"]
    );
    assert_eq!(
        rule(json!({"rule": "self.copies"})),
        [
            "x-kubernetes-validations[0].rule: Invalid value: {\"rule\":\"self.copies\"}: cel expression must evaluate to a bool"
        ]
    );
    assert_eq!(
        rule(json!({"rule": "self.cpoies < 9"})),
        [
            "x-kubernetes-validations[0].rule: Invalid value: {\"rule\":\"self.cpoies < 9\"}: compilation failed: ERROR: \
          <input>:1:5: undefined field 'cpoies'\n | self.cpoies < 9\n | ....^"
        ]
    );
    assert_eq!(
        rule(json!({"rule": "self.copies < 9", "fieldPath": ".none"})),
        ["x-kubernetes-validations[0].fieldPath: Invalid value: \".none\": must be a valid path"]
    );
    assert_eq!(
        rule(json!({"rule": "self.copies < 9", "optionalOldSelf": true})),
        [
            "x-kubernetes-validations[0].optionalOldSelf: Invalid value: true: may not be set if oldSelf is not used in rule"
        ]
    );

    let costly = in_spec(|spec| {
        spec["properties"]["hosts"] = json!({"type": "array", "items": {"type": "string"}});
        spec["x-kubernetes-validations"] =
            json!([{"rule": "self.hosts.all(a, self.hosts.exists(b, a == b))"}]);
    });
    assert!(
        costly[0].starts_with(
            "x-kubernetes-validations[0].rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x"
        ),
        "{costly:?}"
    );

    // A rule on the items of an atomic list cannot use `oldSelf`, because those items cannot be matched to their old
    // versions.
    let uncorrelatable = in_spec(|spec| {
        spec["properties"]["hosts"]["items"]["x-kubernetes-validations"] =
            json!([{"rule": "self == oldSelf"}]);
    });
    assert_eq!(uncorrelatable.len(), 1, "{uncorrelatable:?}");
    assert!(uncorrelatable[0].contains("oldSelf cannot be used on the uncorrelatable portion"));
}

#[test]
fn established_crd_has_immutable_kind_and_scope() {
    let old = definition();
    let mut new = old.clone();
    new["spec"]["names"]["kind"] = json!("Copy");
    new["spec"]["scope"] = json!("Cluster");
    let changed = |old: &Value| {
        let mut errors = Errors::new();
        check_update(&new, old, &mut errors);
        errors
            .into_iter()
            .map(|error| error.field)
            .collect::<Vec<_>>()
    };
    assert_eq!(changed(&old), [""; 0]);
    let mut served = old.clone();
    served["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
    assert_eq!(changed(&served), ["spec.scope", "spec.names.kind"]);
}

#[test]
fn protected_groups_require_approval() {
    let mut object = definition();
    let state =
        |object: &Value| definition_approval(object).map(|(status, reason, _)| (status, reason));
    assert_eq!(state(&object), None);
    object["spec"]["group"] = json!("gateway.networking.k8s.io");
    assert_eq!(state(&object), Some(("False", "MissingAnnotation")));
    for (annotation, status, reason) in [
        (
            "https://github.com/kubernetes/enhancements/pull/1",
            "True",
            "ApprovedAnnotation",
        ),
        ("unapproved, an experiment", "False", "UnapprovedAnnotation"),
        ("yes", "False", "InvalidAnnotation"),
    ] {
        object["metadata"]["annotations"] = json!({APPROVAL_ANNOTATION: annotation});
        assert_eq!(state(&object), Some((status, reason)));
        let mut errors = Errors::new();
        check_approval(&object, None, &mut errors);
        assert_eq!(errors.is_empty(), annotation != "yes");
    }
    object["spec"]["group"] = json!("myk8s.io");
    assert_eq!(state(&object), None);
}

#[test]
fn unknown_formats_produce_warnings() {
    let mut object = definition();
    let spec =
        &mut object["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
    spec["properties"]["schedule"]["format"] = json!("cron");
    assert_eq!(unknown_formats(&object), ["unrecognized format \"cron\""]);
}
