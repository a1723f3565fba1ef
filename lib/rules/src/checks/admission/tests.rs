//! Tests for the validation of webhook configurations and admission policies.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};

use crate::{defaults, validate};

/// Applies defaults to a new object and returns its validation errors.
fn validation_errors(kind: &Kind, mut object: Value) -> Vec<String> {
    object["metadata"] = json!({"name": "a"});
    defaults::apply(kind, &mut object);
    let found = validate::create(kind, &object);
    found.iter().map(ToString::to_string).collect()
}

fn webhook(change: fn(&mut Value)) -> Vec<String> {
    let mut webhook = json!({"name": "a.example.com", "clientConfig": {"url": "https://a.example/"},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods", "pods/*"]}],
        "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    change(&mut webhook);
    let kind = kinds::MUTATING_WEBHOOK_CONFIGURATION;
    validation_errors(kind, json!({"webhooks": [webhook]}))
}

#[test]
fn invalid_webhooks_are_rejected() {
    let none: [&str; 0] = [];
    assert_eq!(webhook(|_| {}), none);
    assert_eq!(
        webhook(|hook| hook["name"] = json!("a.b")),
        [
            "webhooks[0].name: Invalid value: \"a.b\": should be a domain with at least three segments separated by dots"
        ]
    );
    assert_eq!(
        webhook(|hook| hook["sideEffects"] = Value::Null),
        ["webhooks[0].sideEffects: Required value: must specify one of None, NoneOnDryRun"]
    );
    assert_eq!(
        webhook(|hook| hook["timeoutSeconds"] = json!(31)),
        [
            "webhooks[0].timeoutSeconds: Invalid value: 31: the timeout value must be between 1 and 30 seconds"
        ]
    );
    assert_eq!(
        webhook(|hook| hook["rules"][0]["resources"] = json!(["pods/*", "pods/status"])),
        [
            "webhooks[0].rules[0].resources[1]: Invalid value: \"pods/status\": if 'pods/*' is present, must not specify \
             pods/status"
        ]
    );

    let errors = webhook(|hook| {
        hook["matchConditions"] = json!([{"name": "x", "expression": "object.spec"}]);
    });
    assert_eq!(
        errors,
        [
            "webhooks[0].matchConditions[0].expression: Invalid value: \"object.spec\": must evaluate to bool but got dyn"
        ]
    );
}

fn policy(change: fn(&mut Value)) -> Vec<String> {
    let mut spec = json!({
        "matchConstraints": {"resourceRules": [
            {"operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]},
        "variables": [{"name": "few", "expression": "object.spec.replicas <= 5"}],
        "validations": [{"expression": "variables.few"}],
    });
    change(&mut spec);
    validation_errors(kinds::VALIDATING_ADMISSION_POLICY, json!({"spec": spec}))
}

#[test]
fn expressions_are_compiled_on_write() {
    let none: [&str; 0] = [];
    assert_eq!(policy(|_| {}), none);
    let errors = policy(|spec| spec["validations"][0]["expression"] = json!("variables.many"));
    assert!(
        errors[0].contains("undeclared reference to 'variables'"),
        "{errors:?}"
    );
    // `params` is not declared without a `paramKind`.
    let errors = policy(|spec| spec["validations"][0]["expression"] = json!("params.x == 1"));
    assert!(
        errors[0].contains("undeclared reference to 'params'"),
        "{errors:?}"
    );
    let errors = policy(|spec| {
        spec["paramKind"] = json!({"apiVersion": "v1", "kind": "ConfigMap"});
        spec["validations"][0]["expression"] =
            json!("params.x == 1 && authorizer.group('').resource('pods').check('get').allowed()");
    });
    assert_eq!(errors, none);
}

#[test]
fn mutation_result_must_match_the_patch_type() {
    let errors = |patch_type: &str, field: &str, expression: &str| {
        let rules = json!([{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}]);
        let mut mutation = json!({"patchType": patch_type});
        mutation[field] = json!({"expression": expression});
        let spec = json!({"matchConstraints": {"resourceRules": rules}, "reinvocationPolicy": "Never",
            "mutations": [mutation]});
        validation_errors(kinds::MUTATING_ADMISSION_POLICY, json!({"spec": spec})).join("\n")
    };
    let apply = |expression: &str| errors("ApplyConfiguration", "applyConfiguration", expression);
    assert_eq!(
        apply("Object{metadata: Object.metadata{labels: {'a': 'b'}}}"),
        ""
    );
    assert!(apply("Object.metadata{}").contains("must evaluate to Object but got dyn"));
    assert!(apply("Object{spec: Object.metadata{}}").contains("expected \"Object.spec\""));
    let patch = |expression: &str| errors("JSONPatch", "jsonPatch", expression);
    let step = "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}]";
    assert_eq!(patch(step), "");
    assert!(patch("[JSONPatch{ops: 'add'}]").contains("undefined field 'ops'"));
    assert!(errors("JSONPatch", "applyConfiguration", "Object{}").contains("jsonPatch: Required"));
}

#[test]
fn binding_requires_validation_actions() {
    let errors = |spec: Value| {
        validation_errors(
            kinds::VALIDATING_ADMISSION_POLICY_BINDING,
            json!({ "spec": spec }),
        )
    };
    let none: [&str; 0] = [];
    assert_eq!(
        errors(json!({"policyName": "p", "validationActions": ["Deny", "Audit"]})),
        none
    );
    assert_eq!(
        errors(json!({"policyName": "p"})),
        ["spec.validationActions: Required value: at least one validation action is required"]
    );
    let both = json!({"policyName": "p", "validationActions": ["Deny"],
        "paramRef": {"name": "a", "selector": {}, "parameterNotFoundAction": "Deny"}});
    assert_eq!(errors(both).len(), 2);
}
