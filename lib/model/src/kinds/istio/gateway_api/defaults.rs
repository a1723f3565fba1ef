//! Defaults of Gateway API objects.

use serde_json::{Value, json};

use crate::istio::gateway_api::GROUP;

/// Sets the missing fields of every object at `path` from `defaults`. The path descends into every item of a list.
fn fill(value: &mut Value, path: &str, defaults: &Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|it| fill(it, path, defaults)),
        Value::Object(map) if path.is_empty() => {
            for (name, default) in defaults.as_object().into_iter().flatten() {
                map.entry(name).or_insert_with(|| default.clone());
            }
        }
        Value::Object(map) => {
            let (first, rest) = path.split_once('.').unwrap_or((path, ""));
            if let Some(inner) = map.get_mut(first) {
                fill(inner, rest, defaults);
            }
        }
        _ => {}
    }
}

pub fn gateway(spec: &mut Value) {
    let mut at = |path: &str, defaults: Value| fill(spec, path, &defaults);
    let secret = json!({"group": "", "kind": "Secret"});
    let valid = json!({"mode": "AllowValidOnly"});
    at("addresses", json!({"type": "IPAddress"}));
    at("allowedListeners", json!({"namespaces": {}}));
    at("allowedListeners.namespaces", json!({"from": "None"}));
    at("listeners", json!({"allowedRoutes": {}}));
    at("listeners.allowedRoutes", json!({"namespaces": {}}));
    at(
        "listeners.allowedRoutes.namespaces",
        json!({"from": "Same"}),
    );
    at("listeners.allowedRoutes.kinds", json!({"group": GROUP}));
    at("listeners.tls", json!({"mode": "Terminate"}));
    at("listeners.tls.certificateRefs", secret.clone());
    at("tls.backend.clientCertificateRef", secret);
    at("tls.frontend.default.validation", valid.clone());
    at("tls.frontend.perPort.tls.validation", valid);
}

pub fn http_route(spec: &mut Value) {
    let mut at = |path: &str, defaults: Value| fill(spec, path, &defaults);
    at("", json!({"rules": [{}]}));
    at("rules", json!({"matches": [{}]}));
    at("rules.matches", json!({"path": {}}));
    at(
        "rules.matches.path",
        json!({"type": "PathPrefix", "value": "/"}),
    );
    route(spec);
}

pub fn route(spec: &mut Value) {
    let mut at = |path: &str, defaults: Value| fill(spec, path, &defaults);
    let service = json!({"group": "", "kind": "Service"});
    at("parentRefs", json!({"group": GROUP, "kind": "Gateway"}));
    at("rules.backendRefs", service.clone());
    at("rules.backendRefs", json!({"weight": 1}));
    for field in ["headers", "queryParams", "method"] {
        at(&format!("rules.matches.{field}"), json!({"type": "Exact"}));
    }
    for filters in ["rules.filters", "rules.backendRefs.filters"] {
        let mut of = |path: &str, defaults: Value| at(&format!("{filters}.{path}"), defaults);
        of("requestMirror.backendRef", service.clone());
        of("requestMirror.fraction", json!({"denominator": 100}));
        of("requestRedirect", json!({"statusCode": 302}));
        of("cors", json!({"maxAge": 5}));
    }
}
