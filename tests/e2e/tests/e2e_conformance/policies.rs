//! Conformance cases for CEL admission policies that validate and mutate Deployments.

use anyhow::Result;
use serde_json::{Value, json};

use crate::objects::{expect_error, expect_fields, until, with};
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

/// Creates a policy and a binding for the Deployments in the case's namespace.
fn create_policy(scene: &CaseContext, kind: &str, policy: Value, binding: Value) -> Result<()> {
    let (name, here) = (
        format!("{}.example.com", scene.namespace),
        json!({"namespaceSelector": scene.selector()}),
    );
    let policy = with(
        policy,
        json!({"matchConstraints": with(deployments(), here.clone())}),
    );
    scene
        .global(ADMISSION, kind)
        .create(json!({"metadata": {"name": name}, "spec": policy}))?;
    let binding = with(binding, json!({"policyName": name, "matchResources": here}));
    let kind = format!("{kind}Binding");
    scene
        .global(ADMISSION, &kind)
        .create(json!({"metadata": {"name": name}, "spec": binding}))
        .map(drop)
}

/// Creates and immediately deletes a Deployment or ReplicaSet. A scheduling gate keeps its pods from using capacity
/// that other cases need.
fn attempt(scene: &CaseContext, kind: &str, replicas: u32) -> Result<Value> {
    let (objects, labels) = (scene.local("apps/v1", kind), json!({"app": kind}));
    let pod = json!({"schedulingGates": [{"name": "example.com/never"}], "containers": [{"name": "main", "image": scene.image}]});
    let created = objects.create(json!({"metadata": {"name": "attempt"}, "spec": {"replicas": replicas,
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}}))?;
    objects.delete("attempt")?;
    Ok(created)
}

/// Checks that the policy rejects one replica and accepts `enough` replicas.
fn check_validation(scene: &CaseContext, policy: Value, enough: u32) -> Result<()> {
    create_policy(
        scene,
        "ValidatingAdmissionPolicy",
        policy,
        json!({"validationActions": ["Deny"]}),
    )?;
    until("the policy is enforced", &|| {
        expect_error(attempt(scene, "Deployment", 1), 422, "Invalid")
    })?;
    attempt(scene, "Deployment", enough)?;
    attempt(scene, "ReplicaSet", 1).map(drop)
}

/// The message expression fails because it adds a number to a string. The request must still be denied.
fn validated(scene: &CaseContext) -> Result<()> {
    let validations = json!([
        {"expression": "object.spec.replicas > 1", "messageExpression": "'too few: ' + object.spec.replicas"},
        {"expression": format!("namespaceObject.metadata.name == '{}'", scene.namespace), "message": "another namespace"},
    ]);
    check_validation(scene, json!({"validations": validations}), 2)
}

fn by_variables(scene: &CaseContext) -> Result<()> {
    let policy = json!({
        "variables": [{"name": "count", "expression": "object.spec.replicas"}, {"name": "isOdd", "expression": "variables.count % 2 == 1"}],
        "validations": [{"expression": "variables.count > 1"}, {"expression": "variables.isOdd"}]});
    check_validation(scene, policy, 3)?;
    expect_error(attempt(scene, "Deployment", 2), 422, "Invalid").map(drop)
}

fn mutated(scene: &CaseContext, mutation: Value, expected: &Value) -> Result<()> {
    create_policy(
        scene,
        "MutatingAdmissionPolicy",
        json!({"reinvocationPolicy": "Never", "mutations": [mutation]}),
        json!({}),
    )?;
    // A rejection fails the case immediately. Only wait for a policy that has not taken effect yet.
    until(
        "the policy takes effect",
        &|| match attempt(scene, "Deployment", 1) {
            Ok(created) => expect_fields(&created, expected).map(Ok),
            Err(error) => Ok(Err(error)),
        },
    )?
}

fn annotated(scene: &CaseContext) -> Result<()> {
    let expression = "\n\tObject{\n\t\tmetadata: Object.metadata{\n\t\t\tannotations: {\"changed-by\": \"a-policy\"}\n\t\t}\n\t}";
    mutated(
        scene,
        mutation(expression),
        &json!({"metadata": {"annotations": {"changed-by": "a-policy"}}}),
    )
}
