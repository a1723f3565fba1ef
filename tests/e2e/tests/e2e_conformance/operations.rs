//! The kinds that configure the API itself, through every verb: those of fairness, and policies with their bindings.

use anyhow::Result;
use serde_json::{Value, json};

use crate::objects::{MERGE, Objects, condition, holds, items, labelled, name, sees, with};
use crate::policies::{ADMISSION, deployments, replicas_become};
use crate::{Case, Scene};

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

/// `specs` are what three objects are made with, what a patch changes in one of them, and what an update does. `more` is done to
/// that one before all are deleted.
fn operate(
    scene: &Scene,
    objects: &Objects,
    specs: [Value; 3],
    more: fn(&Objects, &Value) -> Result<()>,
) -> Result<()> {
    crate::discovery::is_announced(objects, &[""])?;
    let ([first, patched, updated], selector) = (specs, &scene.namespace);
    let object = json!({"metadata": {"generateName": format!("{selector}-"), "labels": {selector: "its"}}, "spec": first});
    objects.create(object.clone())?;
    objects.create(object.clone())?;
    let made = objects.create(object)?;
    holds(
        &objects.get(name(&made))?["metadata"],
        &json!({"uid": made["metadata"]["uid"]}),
    )?;
    objects.has(selector, 3)?;
    let mut watch = objects.watch_on(selector)?;
    let change = |note: &str, spec: Value| json!({"metadata": {"annotations": {note: "true"}}, "spec": spec});
    let (patched, updated) = (change("patched", patched), change("updated", updated));
    objects.amend(&made, "", MERGE, &patched)?;
    objects.set(name(&made), &updated)?;
    sees(&mut watch, "MODIFIED", &patched)?;
    sees(&mut watch, "MODIFIED", &updated)?;
    more(objects, &made)?;
    objects.delete(name(&made))?;
    objects.lacks(name(&made))?;
    objects.has(selector, 2)?;
    objects.delete(&labelled(selector))?;
    objects.has(selector, 0)
}

fn no_status(_: &Objects, _: &Value) -> Result<()> {
    Ok(())
}

/// The status is read, and given conditions of a client's own, with `fields`, by a patch and by an update.
fn status(objects: &Objects, made: &Value, fields: &Value) -> Result<()> {
    crate::discovery::is_announced(objects, &["/status"])?;
    let path = format!("{}/status", name(made));
    let itself = json!({"apiVersion": objects.api_version, "kind": objects.kind, "metadata": {"uid": made["metadata"]["uid"]}});
    holds(&objects.dynamic().get(&path)?, &itself)?;
    let own = |type_: &str| {
        with(
            json!({"type": type_, "status": "False", "reason": "said"}),
            fields.clone(),
        )
    };
    objects.amend(
        made,
        "/status",
        MERGE,
        &json!({"status": {"conditions": [own("Patched")]}}),
    )?;
    let updated = objects.update(&path, &|object| {
        let conditions = &mut object["status"]["conditions"];
        *conditions = json!([items(conditions), &[own("Updated")]].concat());
    })?;
    condition(&updated, &own("Updated"))
}

fn fairness_status(objects: &Objects, made: &Value) -> Result<()> {
    status(objects, made, &json!({}))
}

fn flow_schemas(scene: &Scene) -> Result<()> {
    let rule = json!({"subjects": [{"kind": "User", "user": {"name": "nobody"}}], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let rest = json!({"priorityLevelConfiguration": {"name": "global-default"}, "distinguisherMethod": {"type": "ByUser"}, "rules": [rule]});
    let [first, patched, updated] = [10000, 9999, 9000].map(|it| json!({"matchingPrecedence": it}));
    operate(
        scene,
        &scene.global(FLOWCONTROL, "FlowSchema"),
        [with(first, rest), patched, updated],
        fairness_status,
    )
}

fn priority_levels(scene: &Scene) -> Result<()> {
    let rest = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
    let [first, patched, updated] =
        [2, 4, 6].map(|it| json!({"limited": {"nominalConcurrencyShares": it}}));
    operate(
        scene,
        &scene.global(FLOWCONTROL, "PriorityLevelConfiguration"),
        [with(first, rest), patched, updated],
        fairness_status,
    )
}

fn validating_policies(scene: &Scene) -> Result<()> {
    let first = json!({"matchConstraints": deployments(), "validations": [{"expression": "object.spec.replicas <= 100"}]});
    let specs = [
        first,
        json!({"failurePolicy": "Ignore"}),
        json!({"failurePolicy": "Fail"}),
    ];
    operate(
        scene,
        &scene.global(ADMISSION, "ValidatingAdmissionPolicy"),
        specs,
        |objects, made| {
            status(
                objects,
                made,
                &json!({"message": "by a client", "lastTransitionTime": "2026-01-01T10:00:00Z"}),
            )
        },
    )
}

fn validating_bindings(scene: &Scene) -> Result<()> {
    let [first, patched, updated] =
        ["Deny", "Warn", "Deny"].map(|it| json!({"validationActions": [it]}));
    let first = with(first, json!({"policyName": "absent.example.com"}));
    operate(
        scene,
        &scene.global(ADMISSION, "ValidatingAdmissionPolicyBinding"),
        [first, patched, updated],
        no_status,
    )
}

fn mutating_policies(scene: &Scene) -> Result<()> {
    let [first, patched, updated] =
        ["Never", "IfNeeded", "Never"].map(|it| json!({"reinvocationPolicy": it}));
    let first = with(
        first,
        json!({"matchConstraints": deployments(), "mutations": [replicas_become(100)]}),
    );
    operate(
        scene,
        &scene.global(ADMISSION, "MutatingAdmissionPolicy"),
        [first, patched, updated],
        no_status,
    )
}

fn mutating_bindings(scene: &Scene) -> Result<()> {
    let specs = ["absent", "another", "absent"]
        .map(|it| json!({"policyName": format!("{it}.example.com")}));
    operate(
        scene,
        &scene.global(ADMISSION, "MutatingAdmissionPolicyBinding"),
        specs,
        no_status,
    )
}
