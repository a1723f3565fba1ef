//! Conformance cases for CEL admission policies that validate and mutate Deployments.

use anyhow::Result;
use serde_json::{Value, json};

use crate::objects::{expect_error, expect_fields, wait_until, with};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "ValidatingAdmissionPolicy should validate against a Deployment",
        validated,
    ),
    (
        "ValidatingAdmissionPolicy should allow expressions to refer variables.",
        by_variables,
    ),
    (
        "MutatingAdmissionPolicy should mutate a Deployment",
        |scene| {
            mutated(
                scene,
                set_replicas_mutation(1337),
                &json!({"spec": {"replicas": 1337}}),
            )
        },
    ),
    (
        "MutatingAdmissionPolicy should mutate a Deployment with annotations",
        annotated,
    ),
];

pub const ADMISSION: &str = "admissionregistration.k8s.io/v1";

pub fn deployments() -> Value {
    json!({"resourceRules": [{"operations": ["CREATE", "UPDATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]})
}

fn mutation(expression: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
}

pub fn set_replicas_mutation(count: u32) -> Value {
    mutation(&format!("Object{{spec: Object.spec{{replicas: {count}}}}}"))
}

/// Creates an admission policy of the given kind and a binding for it. Both apply only to Deployments in the test
/// case's namespace.
fn create_policy(context: &CaseContext, kind: &str, policy: Value, binding: Value) -> Result<()> {
    let name = format!("{}.example.com", context.namespace);
    let namespace_match = json!({"namespaceSelector": context.selector()});
    let policy = with(
        policy,
        json!({"matchConstraints": with(deployments(), namespace_match.clone())}),
    );
    context
        .cluster_scoped(ADMISSION, kind)
        .create(json!({"metadata": {"name": name}, "spec": policy}))?;
    let binding = with(
        binding,
        json!({"policyName": name, "matchResources": namespace_match}),
    );
    let kind = format!("{kind}Binding");
    context
        .cluster_scoped(ADMISSION, &kind)
        .create(json!({"metadata": {"name": name}, "spec": binding}))
        .map(drop)
}

/// Creates and immediately deletes a Deployment or ReplicaSet. A scheduling gate keeps its pods from using capacity
/// that other cases need.
fn try_create(context: &CaseContext, kind: &str, replicas: u32) -> Result<Value> {
    let objects = context.namespaced("apps/v1", kind);
    let labels = json!({"app": kind});
    let pod = json!({"schedulingGates": [{"name": "example.com/never"}], "containers": [{"name": "main", "image": context.image}]});
    let created = objects.create(json!({"metadata": {"name": "attempt"}, "spec": {"replicas": replicas,
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}}))?;
    objects.delete("attempt")?;
    Ok(created)
}

/// Creates a ValidatingAdmissionPolicy with the spec `policy`. Checks that it rejects a Deployment with one replica,
/// and allows a Deployment whose replica count is `accepted`.
fn check_validation(context: &CaseContext, policy: Value, accepted: u32) -> Result<()> {
    create_policy(
        context,
        "ValidatingAdmissionPolicy",
        policy,
        json!({"validationActions": ["Deny"]}),
    )?;
    wait_until("the policy is enforced", &|| {
        expect_error(try_create(context, "Deployment", 1), 422, "Invalid")
    })?;
    try_create(context, "Deployment", accepted)?;
    try_create(context, "ReplicaSet", 1).map(drop)
}

/// Tests a policy whose `messageExpression` cannot be evaluated, because it adds a number to a string. A request that
/// fails the validation must still be denied.
fn validated(context: &CaseContext) -> Result<()> {
    let validations = json!([
        {"expression": "object.spec.replicas > 1", "messageExpression": "'too few: ' + object.spec.replicas"},
        {"expression": format!("namespaceObject.metadata.name == '{}'", context.namespace), "message": "another namespace"},
    ]);
    check_validation(context, json!({"validations": validations}), 2)
}

fn by_variables(context: &CaseContext) -> Result<()> {
    let policy = json!({
        "variables": [{"name": "count", "expression": "object.spec.replicas"}, {"name": "isOdd", "expression": "variables.count % 2 == 1"}],
        "validations": [{"expression": "variables.count > 1"}, {"expression": "variables.isOdd"}]});
    check_validation(context, policy, 3)?;
    expect_error(try_create(context, "Deployment", 2), 422, "Invalid").map(drop)
}

fn mutated(context: &CaseContext, mutation: Value, expected: &Value) -> Result<()> {
    create_policy(
        context,
        "MutatingAdmissionPolicy",
        json!({"reinvocationPolicy": "Never", "mutations": [mutation]}),
        json!({}),
    )?;
    // Create Deployments until the admission policy mutates one. A Deployment that is created without the mutation
    // means that the policy has not taken effect yet, so try again. A rejected request fails the test case immediately.
    wait_until(
        "the policy takes effect",
        &|| match try_create(context, "Deployment", 1) {
            Ok(created) => expect_fields(&created, expected).map(Ok),
            Err(error) => Ok(Err(error)),
        },
    )?
}

fn annotated(context: &CaseContext) -> Result<()> {
    let expression = "\n\tObject{\n\t\tmetadata: Object.metadata{\n\t\t\tannotations: {\"changed-by\": \"a-policy\"}\n\t\t}\n\t}";
    mutated(
        context,
        mutation(expression),
        &json!({"metadata": {"annotations": {"changed-by": "a-policy"}}}),
    )
}
