//! Conformance cases that run every API verb on two groups of kinds. The first group is FlowSchema and
//! PriorityLevelConfiguration. The second is the validating and mutating admission policies and their bindings.

use anyhow::Result;
use serde_json::{Value, json};

use crate::objects::{
    MERGE, Objects, expect_condition, expect_event, expect_fields, items, label_query, name, with,
};
use crate::policies::{ADMISSION, deployments, set_replicas_mutation};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "API priority and fairness should support FlowSchema API operations",
        flow_schemas,
    ),
    (
        "API priority and fairness should support PriorityLevelConfiguration API operations",
        priority_levels,
    ),
    (
        "ValidatingAdmissionPolicy should support ValidatingAdmissionPolicy API operations",
        validating_policies,
    ),
    (
        "ValidatingAdmissionPolicy should support ValidatingAdmissionPolicyBinding API operations",
        validating_bindings,
    ),
    (
        "MutatingAdmissionPolicy should support MutatingAdmissionPolicy API operations",
        mutating_policies,
    ),
    (
        "MutatingAdmissionPolicy should support MutatingAdmissionPolicyBinding API operations",
        mutating_bindings,
    ),
];

const FLOWCONTROL: &str = "flowcontrol.apiserver.k8s.io/v1";

/// Runs the API operations on three objects. `specs` holds the initial spec, a patch and an update. The patch and the
/// update are applied to one of the three objects. `extra_checks` then runs on the modified object, and finally all
/// three objects are deleted.
fn run_operations(
    context: &CaseContext,
    objects: &Objects,
    specs: [Value; 3],
    extra_checks: fn(&Objects, &Value) -> Result<()>,
) -> Result<()> {
    crate::discovery::expect_in_discovery(objects, &[""])?;
    let [first, patched, updated] = specs;
    let selector = &context.namespace;
    let object = json!({"metadata": {"generateName": format!("{selector}-"), "labels": {selector: "its"}}, "spec": first});
    objects.create(object.clone())?;
    objects.create(object.clone())?;

    let created = objects.create(object)?;
    expect_fields(
        &objects.get(name(&created))?["metadata"],
        &json!({"uid": created["metadata"]["uid"]}),
    )?;
    objects.expect_count(selector, 3)?;

    let mut watch = objects.watch_from_list(selector)?;
    let change = |note: &str, spec: Value| json!({"metadata": {"annotations": {note: "true"}}, "spec": spec});
    let patched = change("patched", patched);
    let updated = change("updated", updated);
    objects.patch_and_verify(&created, "", MERGE, &patched)?;
    objects.set(name(&created), &updated)?;
    expect_event(&mut watch, "MODIFIED", &patched)?;
    expect_event(&mut watch, "MODIFIED", &updated)?;
    extra_checks(objects, &created)?;
    objects.delete(name(&created))?;
    objects.expect_not_found(name(&created))?;
    objects.expect_count(selector, 2)?;
    objects.delete(&label_query(selector))?;
    objects.expect_count(selector, 0)
}

fn no_status(_: &Objects, _: &Value) -> Result<()> {
    Ok(())
}

/// Tests the status subresource of the object `created`. Reads the status, and then adds a custom condition twice: once
/// with a patch and once with an update. Each condition includes `fields`.
fn status(objects: &Objects, created: &Value, fields: &Value) -> Result<()> {
    crate::discovery::expect_in_discovery(objects, &["/status"])?;
    let path = format!("{}/status", name(created));
    let identity = json!({"apiVersion": objects.api_version, "kind": objects.kind, "metadata": {"uid": created["metadata"]["uid"]}});
    expect_fields(&objects.dynamic().get(&path)?, &identity)?;
    let custom_condition = |type_: &str| {
        with(
            json!({"type": type_, "status": "False", "reason": "test"}),
            fields.clone(),
        )
    };
    objects.patch_and_verify(
        created,
        "/status",
        MERGE,
        &json!({"status": {"conditions": [custom_condition("Patched")]}}),
    )?;
    let updated = objects.update(&path, &|object| {
        let conditions = &mut object["status"]["conditions"];
        *conditions = json!([items(conditions), &[custom_condition("Updated")]].concat());
    })?;
    expect_condition(&updated, &custom_condition("Updated"))
}

fn flowcontrol_status(objects: &Objects, created: &Value) -> Result<()> {
    status(objects, created, &json!({}))
}

fn flow_schemas(context: &CaseContext) -> Result<()> {
    let rule = json!({"subjects": [{"kind": "User", "user": {"name": "nobody"}}], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let rest = json!({"priorityLevelConfiguration": {"name": "global-default"}, "distinguisherMethod": {"type": "ByUser"}, "rules": [rule]});
    let [first, patched, updated] = [10000, 9999, 9000].map(|it| json!({"matchingPrecedence": it}));
    run_operations(
        context,
        &context.cluster_scoped(FLOWCONTROL, "FlowSchema"),
        [with(first, rest), patched, updated],
        flowcontrol_status,
    )
}

fn priority_levels(context: &CaseContext) -> Result<()> {
    let rest = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
    let [first, patched, updated] =
        [2, 4, 6].map(|it| json!({"limited": {"nominalConcurrencyShares": it}}));
    run_operations(
        context,
        &context.cluster_scoped(FLOWCONTROL, "PriorityLevelConfiguration"),
        [with(first, rest), patched, updated],
        flowcontrol_status,
    )
}

fn validating_policies(context: &CaseContext) -> Result<()> {
    let first = json!({"matchConstraints": deployments(), "validations": [{"expression": "object.spec.replicas <= 100"}]});
    let specs = [
        first,
        json!({"failurePolicy": "Ignore"}),
        json!({"failurePolicy": "Fail"}),
    ];
    run_operations(
        context,
        &context.cluster_scoped(ADMISSION, "ValidatingAdmissionPolicy"),
        specs,
        |objects, created| {
            status(
                objects,
                created,
                &json!({"message": "by a client", "lastTransitionTime": "2026-01-01T10:00:00Z"}),
            )
        },
    )
}

fn validating_bindings(context: &CaseContext) -> Result<()> {
    let [first, patched, updated] =
        ["Deny", "Warn", "Deny"].map(|it| json!({"validationActions": [it]}));
    let first = with(first, json!({"policyName": "absent.example.com"}));
    run_operations(
        context,
        &context.cluster_scoped(ADMISSION, "ValidatingAdmissionPolicyBinding"),
        [first, patched, updated],
        no_status,
    )
}

fn mutating_policies(context: &CaseContext) -> Result<()> {
    let [first, patched, updated] =
        ["Never", "IfNeeded", "Never"].map(|it| json!({"reinvocationPolicy": it}));
    let first = with(
        first,
        json!({"matchConstraints": deployments(), "mutations": [set_replicas_mutation(100)]}),
    );
    run_operations(
        context,
        &context.cluster_scoped(ADMISSION, "MutatingAdmissionPolicy"),
        [first, patched, updated],
        no_status,
    )
}

fn mutating_bindings(context: &CaseContext) -> Result<()> {
    let specs = ["absent", "another", "absent"]
        .map(|it| json!({"policyName": format!("{it}.example.com")}));
    run_operations(
        context,
        &context.cluster_scoped(ADMISSION, "MutatingAdmissionPolicyBinding"),
        specs,
        no_status,
    )
}
