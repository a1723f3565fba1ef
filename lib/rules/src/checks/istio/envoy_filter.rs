//! EnvoyFilter validation. Only rate limits and header limits are supported. Any other patch is rejected with a message
//! that suggests an alternative.

use serde_json::{Map, Value};
use trireme_model::istio::{ApplyTo, ConfigPatch, EnvoyFilterSpec, HeaderLimits, Operation};

use super::{Report, host, item_path};

/// The Envoy HTTP filters that an EnvoyFilter may add: local and global rate limiting.
pub const FILTERS: [&str; 2] = [
    "envoy.filters.http.local_ratelimit",
    "envoy.filters.http.ratelimit",
];

pub fn check(spec: &EnvoyFilterSpec, report: &mut Report) {
    if let Some(selector) = &spec.workload_selector {
        host::selector(&selector.labels, "spec.workloadSelector.labels", report);
    }
    for (index, patch) in spec.config_patches.iter().enumerate() {
        config_patch(patch, &item_path("spec", "configPatches", index), report);
    }
}

/// Returns a field of an Envoy configuration by its snake_case or camelCase name.
fn field<'a>(value: &'a Map<String, Value>, snake: &str, camel: &str) -> Option<&'a Value> {
    value.get(snake).or_else(|| value.get(camel))
}

fn config_patch(patch: &ConfigPatch, path: &str, report: &mut Report) {
    let Some(body) = &patch.patch else {
        return report.required(format!("{path}.patch"), "patch is required");
    };
    let operation = format!("{path}.patch.operation");
    let value = format!("{path}.patch.value");
    match patch.apply_to {
        ApplyTo::HttpFilter => {
            let inserts = matches!(
                body.operation,
                Operation::InsertBefore
                    | Operation::InsertAfter
                    | Operation::InsertFirst
                    | Operation::Add
            );
            if !inserts {
                let detail = "only INSERT_BEFORE, INSERT_AFTER, INSERT_FIRST and ADD are supported for HTTP_FILTER";
                report.forbidden(operation, detail);
            }
            let name = body.value.get("name").and_then(Value::as_str).unwrap_or("");
            if !FILTERS.contains(&name) && !is_rate_limit(&body.value) {
                report.invalid(format!("{value}.name"), name, only_rate_limits_message());
            }
        }
        ApplyTo::VirtualHost | ApplyTo::HttpRoute => {
            if body.operation != Operation::Merge {
                let detail = "only MERGE is supported for VIRTUAL_HOST and HTTP_ROUTE";
                report.forbidden(operation, detail);
            }
            check_route_patch(&body.value, &value, report);
        }
        ApplyTo::NetworkFilter => {
            if HeaderLimits::read(body).is_none() {
                let kib = HeaderLimits::MAX_KIB;
                let count = HeaderLimits::MAX_COUNT;
                let detail = format!(
                    "a NETWORK_FILTER patch can only MERGE max_request_headers_kb (1 to {kib}) and \
                     common_http_protocol_options.max_headers_count (1 to {count}) into the HttpConnectionManager"
                );
                report.forbidden(value, detail);
            }
        }
        ApplyTo::Cluster => {
            let has_name = body.value.get("name").is_some_and(Value::is_string);
            let load = field(&body.value, "load_assignment", "loadAssignment");
            if body.operation != Operation::Add || !has_name || load.is_none() {
                let detail = "a CLUSTER patch can only ADD the cluster of a rate limit service, and must set name and \
                     load_assignment; a service in the mesh needs no patch because it already has a cluster named \
                     outbound|PORT||HOST";
                report.forbidden(format!("{path}.applyTo"), detail);
            }
        }
        _ => report.forbidden(format!("{path}.applyTo"), only_rate_limits_message()),
    }
}

/// Returns true if the filter's `typed_config` has the type of a rate limit filter. Envoy selects a filter by this
/// type, not by the filter's name.
fn is_rate_limit(filter: &Map<String, Value>) -> bool {
    let config = field(filter, "typed_config", "typedConfig").and_then(Value::as_object);
    let config_string = |name: &str| {
        config
            .and_then(|config| config.get(name))
            .and_then(Value::as_str)
    };
    let types = [
        config_string("@type"),
        config_string("type_url"),
        config_string("typeUrl"),
    ];
    let mut types = types.into_iter().flatten();
    types.any(|url| url.ends_with(".LocalRateLimit") || url.ends_with(".RateLimit"))
}

fn only_rate_limits_message() -> String {
    format!(
        "EnvoyFilter is limited to header limits and rate limits in Trireme: HTTP_FILTER with {}, and their settings on VIRTUAL_HOST \
         and HTTP_ROUTE; use VirtualService, DestinationRule, Gateway or Sidecar for anything else",
        FILTERS.join(" or ")
    )
}

/// Validates an EnvoyFilter patch for a virtual host or route. The patch may set only two things: the per-filter
/// configuration of the rate limit filters, and `rate_limits`.
fn check_route_patch(value: &Map<String, Value>, path: &str, report: &mut Report) {
    for (name, inner) in value {
        match name.as_str() {
            "typed_per_filter_config" | "typedPerFilterConfig" => {
                for filter in inner.as_object().into_iter().flat_map(Map::keys) {
                    if !FILTERS.contains(&filter.as_str()) {
                        let path = format!("{path}.{name}[{filter}]");
                        report.forbidden(path, only_rate_limits_message());
                    }
                }
            }
            "rate_limits" | "rateLimits" => {}
            "route" => {
                let route = inner.as_object().cloned().unwrap_or_default();
                let has_rate_limits = field(&route, "rate_limits", "rateLimits").is_some();
                if !has_rate_limits || route.len() > 1 {
                    report.forbidden(format!("{path}.route"), only_rate_limits_message());
                }
            }
            _ => report.forbidden(format!("{path}.{name}"), only_rate_limits_message()),
        }
    }
}
