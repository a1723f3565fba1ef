//! Kinds of the group `admissionregistration.k8s.io`: admission webhooks and admission policies.

use serde_json::{Map, Value, json};
use trireme_model::meta::{self, map_mut};

use crate::defaulting::{default, each};
use crate::kinds::rules::age;
use crate::printing::Column;
use crate::printing::cells::{list, or, selector, string};

pub(super) mod mutatingadmissionpolicy;
pub(super) mod mutatingadmissionpolicy_v1beta1;
pub(super) mod mutatingadmissionpolicybinding;
pub(super) mod mutatingadmissionpolicybinding_v1beta1;
pub(super) mod mutatingwebhookconfiguration;
pub(super) mod validatingadmissionpolicy;
pub(super) mod validatingadmissionpolicybinding;
pub(super) mod validatingwebhookconfiguration;

fn default_rule_scopes(map: &mut Map<String, Value>, field: &str) {
    for rule in each(Some(map), field) {
        default(map_mut(rule), "scope", "*");
    }
}

fn default_matching(map: &mut Map<String, Value>) {
    default(map, "matchPolicy", "Equivalent");
    for field in ["namespaceSelector", "objectSelector"] {
        default(map, field, json!({}));
    }
}

/// Applies the defaults to one entry of a webhook configuration.
fn default_webhook(webhook: &mut Value) {
    let map = map_mut(webhook);
    default(map, "failurePolicy", "Fail");
    default(map, "timeoutSeconds", 10);
    default_matching(map);
    default_rule_scopes(map, "rules");
    let client = map.get_mut("clientConfig");
    if let Some(service) = client.and_then(|client| client.get_mut("service"))
        && service.is_object()
    {
        default(map_mut(service), "port", 443);
    }
}

/// Applies the defaults to the `MatchResources` structure in `spec[field]`. That is the `matchConstraints` of an
/// admission policy, or the `matchResources` of its binding.
fn default_match_resources(spec: &mut Map<String, Value>, field: &str) {
    if let Some(resources) = spec.get_mut(field)
        && resources.is_object()
    {
        let resources = map_mut(resources);
        default_matching(resources);
        default_rule_scopes(resources, "resourceRules");
        default_rule_scopes(resources, "excludeResourceRules");
    }
}

fn param_kind(spec: &Value) -> String {
    let kind = &spec["paramKind"];
    match kind.is_null() {
        true => "<unset>".to_owned(),
        false => format!("{}/{}", string(kind, "apiVersion"), string(kind, "kind")),
    }
}

fn param_ref(spec: &Value) -> String {
    let reference = &spec["paramRef"];
    if reference.is_null() {
        return "<unset>".to_owned();
    }
    if !reference["selector"].is_null() {
        return selector(&reference["selector"]);
    }
    let namespace = or(string(reference, "namespace"), "*");
    format!("{namespace}/{}", string(reference, "name"))
}

fn webhook_columns() -> Vec<Column<'static>> {
    let description = "The number of webhooks in the configuration.";
    vec![
        Column::NAME,
        Column::integer("Webhooks", description),
        Column::AGE,
    ]
}

fn webhook_cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    let webhooks = list(object, "webhooks").len();
    vec![meta::name(object).into(), webhooks.into(), age(object, now)]
}

/// Returns the `kubectl get` columns of an admission policy. `expressions` is the column that shows the number of the
/// policy's validations or mutations.
fn policy_columns(expressions: Column<'static>) -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        expressions,
        Column::text("ParamKind", "The kind of the policy's parameters."),
        Column::AGE,
    ]
}

fn policy_cells(object: &Value, expressions: &str, now: jiff::Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    vec![
        meta::name(object).into(),
        list(spec, expressions).len().into(),
        param_kind(spec).into(),
        age(object, now),
    ]
}

fn binding_columns() -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        Column::text("PolicyName", "The name of the bound policy."),
        Column::text("ParamRef", "The name or selector of the parameter objects."),
        Column::AGE,
    ]
}

fn binding_cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    vec![
        meta::name(object).into(),
        string(spec, "policyName").into(),
        param_ref(spec).into(),
        age(object, now),
    ]
}
