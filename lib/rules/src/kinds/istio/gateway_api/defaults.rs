//! Defaults of Gateway API objects.

use serde_json::{Value, json};
use trireme_model::istio::gateway_api::GROUP;

/// Adds the fields of `defaults` to the object at the dot-separated `path` in `value`, unless they are already set. If
/// the path leads through a list, this is done for every item of the list.
fn set_defaults(value: &mut Value, path: &str, defaults: &Value) {
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| set_defaults(item, path, defaults)),
        Value::Object(map) if path.is_empty() => {
            for (name, default) in defaults.as_object().into_iter().flatten() {
                map.entry(name).or_insert_with(|| default.clone());
            }
        }
        Value::Object(map) => {
            let (first, rest) = path.split_once('.').unwrap_or((path, ""));
            if let Some(inner) = map.get_mut(first) {
                set_defaults(inner, rest, defaults);
            }
        }
        _ => {}
    }
}

pub fn gateway(spec: &mut Value) {
    let mut default_at = |path: &str, defaults: Value| set_defaults(spec, path, &defaults);
    let secret = json!({"group": "", "kind": "Secret"});
    let valid = json!({"mode": "AllowValidOnly"});
    default_at("addresses", json!({"type": "IPAddress"}));
    default_at("allowedListeners", json!({"namespaces": {}}));
    default_at("allowedListeners.namespaces", json!({"from": "None"}));
    default_at("listeners", json!({"allowedRoutes": {}}));
    default_at("listeners.allowedRoutes", json!({"namespaces": {}}));
    default_at(
        "listeners.allowedRoutes.namespaces",
        json!({"from": "Same"}),
    );
    default_at("listeners.allowedRoutes.kinds", json!({"group": GROUP}));
    default_at("listeners.tls", json!({"mode": "Terminate"}));
    default_at("listeners.tls.certificateRefs", secret.clone());
    default_at("tls.backend.clientCertificateRef", secret);
    default_at("tls.frontend.default.validation", valid.clone());
    default_at("tls.frontend.perPort.tls.validation", valid);
}

pub fn http_route(spec: &mut Value) {
    let mut default_at = |path: &str, defaults: Value| set_defaults(spec, path, &defaults);
    default_at("", json!({"rules": [{}]}));
    default_at("rules", json!({"matches": [{}]}));
    default_at("rules.matches", json!({"path": {}}));
    default_at(
        "rules.matches.path",
        json!({"type": "PathPrefix", "value": "/"}),
    );
    route(spec);
}

pub fn route(spec: &mut Value) {
    let mut default_at = |path: &str, defaults: Value| set_defaults(spec, path, &defaults);
    let service = json!({"group": "", "kind": "Service"});
    default_at("parentRefs", json!({"group": GROUP, "kind": "Gateway"}));
    default_at("rules.backendRefs", service.clone());
    default_at("rules.backendRefs", json!({"weight": 1}));
    for field in ["headers", "queryParams", "method"] {
        default_at(&format!("rules.matches.{field}"), json!({"type": "Exact"}));
    }
    for filters in ["rules.filters", "rules.backendRefs.filters"] {
        let mut default_filter =
            |path: &str, defaults: Value| default_at(&format!("{filters}.{path}"), defaults);
        default_filter("requestMirror.backendRef", service.clone());
        default_filter("requestMirror.fraction", json!({"denominator": 100}));
        default_filter("requestRedirect", json!({"statusCode": 302}));
        default_filter("cors", json!({"maxAge": 5}));
    }
}
