//! Validation of the Gateway API's HTTPRoute, GRPCRoute and TLSRoute, following the rules in their CRDs.

use trireme_model::istio::Object;
use trireme_model::istio::gateway_api::{
    Filter, GrpcMethod, HeaderModifier, Location, Match, Method, Reference, RouteSpec, Rule,
};

use super::gateway_api::{check_max_items, check_unique, domain, hostname, port, reference};
use super::{Report, header, host, item_path};

/// The Gateway API's size limit for most lists.
const MAX_ITEMS: usize = 16;

pub fn http_or_grpc_route(object: &Object<RouteSpec>, report: &mut Report) {
    let spec = &object.spec;
    check_max_items(spec.hostnames.len(), MAX_ITEMS, "spec.hostnames", report);
    check_max_items(spec.rules.len(), MAX_ITEMS, "spec.rules", report);
    let matches = spec.rules.iter().map(|rule| rule.matches.len());
    check_max_items(matches.sum(), 128, "spec.rules[].matches", report);
    route(spec, report);
}

pub fn tls_route(object: &Object<RouteSpec>, report: &mut Report) {
    let spec = &object.spec;
    check_max_items(spec.hostnames.len(), 1024, "spec.hostnames", report);
    check_max_items(spec.rules.len(), 1, "spec.rules", report);
    if spec.parent_refs.iter().any(|parent| parent.is_service()) {
        report.warn(
            "spec.parentRefs",
            "a TLSRoute has no effect on a Service parent; use a TCPRoute or a VirtualService",
        );
    }
    if spec.hostnames.is_empty()
        || spec
            .hostnames
            .iter()
            .any(|hostname| host::is_address(hostname))
    {
        report.required(
            "spec.hostnames",
            "must list at least one SNI hostname, and no IP addresses",
        );
    }
    route(spec, report);
}

fn route(spec: &RouteSpec, report: &mut Report) {
    check_max_items(spec.parent_refs.len(), 32, "spec.parentRefs", report);
    let parent_key = |parent: &Reference| {
        format!(
            "{} {}/{} {}:{}",
            parent.kind,
            parent.namespace,
            parent.name,
            parent.section_name,
            parent.port.unwrap_or(0)
        )
    };
    check_unique(
        spec.parent_refs.iter().map(parent_key),
        "spec.parentRefs",
        report,
    );
    for (index, parent) in spec.parent_refs.iter().enumerate() {
        let path = item_path("spec", "parentRefs", index);
        reference(parent, &path, report);
        if parent.kind == "ServiceEntry" {
            report.warn(
                &path,
                "a ServiceEntry parent is ignored; route its traffic with a VirtualService",
            );
        }
        if parent.kind == "Service" && !parent.is_service() {
            report.warn(
                &path,
                "a Service parent is ignored unless its group is \"\"",
            );
        }
    }

    for (index, name) in spec.hostnames.iter().enumerate() {
        hostname(name, &item_path("spec", "hostnames", index), report);
    }
    for (index, entry) in spec.rules.iter().enumerate() {
        rule(entry, &item_path("spec", "rules", index), report);
    }
}

fn rule(rule: &Rule, path: &str, report: &mut Report) {
    for (index, entry) in rule.matches.iter().enumerate() {
        check_match(entry, &item_path(path, "matches", index), report);
    }
    filters(&rule.filters, rule, path, report);
    let field = format!("{path}.backendRefs");
    check_max_items(rule.backend_refs.len(), MAX_ITEMS, &field, report);
    if !rule.backend_refs.is_empty()
        && rule
            .filters
            .iter()
            .any(|filter| filter.request_redirect.is_some())
    {
        report.forbidden(
            field,
            "must not be used together with a RequestRedirect filter",
        );
    }

    for (index, entry) in rule.backend_refs.iter().enumerate() {
        let path = item_path(path, "backendRefs", index);
        backend(&entry.to, &path, report);
        filters(&entry.filters, rule, &path, report);
        if entry.weight > 1_000_000 {
            report.invalid(path + ".weight", entry.weight, "must be from 0 to 1000000");
        }
    }

    if let (Some(all), Some(entry)) = (rule.timeouts.request, rule.timeouts.backend_request)
        && !all.is_zero()
        && entry.as_nanos() > all.as_nanos()
    {
        report.forbidden(
            format!("{path}.timeouts.backendRequest"),
            "must not be longer than timeouts.request",
        );
    }
}

fn backend(target: &Reference, path: &str, report: &mut Report) {
    reference(target, path, report);
    if target.is("", "Service") && target.port.is_none() {
        report.required(
            format!("{path}.port"),
            "a port is required for a Service reference",
        );
    }
}

fn regex(text: &str) -> Result<(), String> {
    trireme_re2::compile_full_match(text)
        .map(drop)
        .map_err(|error| error.to_string())
}

fn check_plain_path(text: &str) -> Result<(), String> {
    let is_allowed = |character: char| {
        character.is_ascii_alphanumeric() || "-/._~!$&'()*+,;=:@%".contains(character)
    };
    let has_forbidden_part = ["//", "%2f", "%2F"].iter().any(|part| text.contains(part))
        || text
            .split('/')
            .any(|segment| segment == "." || segment == "..");
    match text.starts_with('/') && text.chars().all(is_allowed) && !has_forbidden_part {
        true => Ok(()),
        false => {
            Err("must be an absolute URL path without //, %2F, or . and .. segments".to_owned())
        }
    }
}

fn check_header_names<'a>(
    all: impl Iterator<Item = &'a String> + Clone,
    path: &str,
    report: &mut Report,
) {
    check_max_items(all.clone().count(), MAX_ITEMS, path, report);
    check_unique(all.clone().cloned(), path, report);
    for name in all.filter(|name| !header::is_name(name)) {
        report.invalid(path, name.as_str(), "must be a valid HTTP header name");
    }
}

fn check_match(matched: &Match, path: &str, report: &mut Report) {
    if let Some(matcher) = &matched.path {
        let result = match matcher.r#type.as_str() {
            "RegularExpression" => regex(&matcher.value),
            _ => check_plain_path(&matcher.value),
        };
        report.check(
            &format!("{path}.path.value"),
            matcher.value.as_str(),
            result,
        );
    }
    for (field, all) in [
        ("headers", &matched.headers),
        ("queryParams", &matched.query_params),
    ] {
        let path = format!("{path}.{field}");
        check_header_names(all.iter().map(|entry| &entry.name), &path, report);
        for entry in all
            .iter()
            .filter(|entry| entry.r#type == "RegularExpression")
        {
            report.check(&path, entry.value.as_str(), regex(&entry.value));
        }
    }
    if let Some(Method::Grpc(matcher)) = &matched.method {
        method(matcher, &format!("{path}.method"), report);
    }
}

fn method(matcher: &GrpcMethod, path: &str, report: &mut Report) {
    if matcher.service.is_empty() && matcher.method.is_empty() {
        report.required(path, "must specify a service, a method, or both");
    }
    for (text, punctuation) in [(&matcher.service, "_."), (&matcher.method, "_")] {
        if matcher.r#type == "RegularExpression" {
            report.check(path, text.as_str(), regex(text));
        } else if !text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || punctuation.contains(character))
        {
            report.invalid(
                path,
                text.as_str(),
                "must be a valid protobuf service or method name",
            );
        }
    }
}

fn filters(all: &[Filter], rule: &Rule, path: &str, report: &mut Report) {
    let field = format!("{path}.filters");
    check_max_items(all.len(), MAX_ITEMS, &field, report);
    let non_repeatable = all
        .iter()
        .filter(|filter| filter.request_mirror.is_none() && filter.extension_ref.is_none());
    check_unique(
        non_repeatable.map(|filter| filter.r#type.clone()),
        &field,
        report,
    );
    if all.iter().any(|filter| filter.request_redirect.is_some())
        && all.iter().any(|filter| filter.url_rewrite.is_some())
    {
        report.forbidden(
            field,
            "RequestRedirect and URLRewrite filters must not be used together",
        );
    }
    for (index, entry) in all.iter().enumerate() {
        filter(entry, rule, &item_path(path, "filters", index), report);
    }
}

fn filter(filter: &Filter, rule: &Rule, path: &str, report: &mut Report) {
    let variants = [
        (
            "RequestHeaderModifier",
            filter.request_header_modifier.is_some(),
        ),
        (
            "ResponseHeaderModifier",
            filter.response_header_modifier.is_some(),
        ),
        ("RequestMirror", filter.request_mirror.is_some()),
        ("RequestRedirect", filter.request_redirect.is_some()),
        ("URLRewrite", filter.url_rewrite.is_some()),
        ("CORS", filter.cors.is_some()),
        ("ExtensionRef", filter.extension_ref.is_some()),
    ];
    check_union(&filter.r#type, &variants, path, report);
    for HeaderModifier { set, add, remove } in filter
        .request_header_modifier
        .iter()
        .chain(&filter.response_header_modifier)
    {
        check_header_names(set.iter().map(|entry| &entry.name), path, report);
        check_header_names(add.iter().map(|entry| &entry.name), path, report);
        check_header_names(remove.iter(), path, report);
    }

    if let Some(mirror) = &filter.request_mirror {
        let path = format!("{path}.requestMirror");
        backend(&mirror.backend_ref, &format!("{path}.backendRef"), report);
        let fraction = mirror.fraction.as_ref();
        if mirror.percent > Some(100)
            || fraction.is_some_and(|fraction| fraction.numerator.max(1) > fraction.denominator)
        {
            report.forbidden(path, "must not mirror more than 100% of requests");
        }
    }

    if let Some(redirect) = &filter.request_redirect {
        let path = format!("{path}.requestRedirect");
        location(redirect, rule, &path, report);
        if ![301, 302, 303, 307, 308].contains(&redirect.status_code) {
            report.invalid(
                path + ".statusCode",
                redirect.status_code,
                "must be 301, 302, 303, 307 or 308",
            );
        }
    }

    if let Some(rewrite) = &filter.url_rewrite {
        location(rewrite, rule, &format!("{path}.urlRewrite"), report);
    }
    for origin in filter.cors.iter().flat_map(|cors| &cors.allow_origins) {
        if origin != "*" && !origin.starts_with("http://") && !origin.starts_with("https://") {
            report.invalid(
                format!("{path}.cors.allowOrigins"),
                origin.as_str(),
                "must be *, http://HOST or https://HOST",
            );
        }
    }
}

fn check_union(selected_type: &str, variants: &[(&str, bool)], path: &str, report: &mut Report) {
    if variants
        .iter()
        .any(|(name, is_set)| (*name == selected_type) != *is_set)
    {
        report.invalid(
            format!("{path}.type"),
            selected_type,
            "the filter must set the field that corresponds to its type, and no field of another filter type",
        );
    }
}

fn location(location: &Location, rule: &Rule, path: &str, report: &mut Report) {
    domain(&location.hostname, &format!("{path}.hostname"), report);
    port(location.port, path, report);
    let Some(modifier) = &location.path else {
        return;
    };
    let path = format!("{path}.path");
    let replaces_prefix = modifier.replace_prefix_match.is_some();
    let variants = [
        ("ReplaceFullPath", modifier.replace_full_path.is_some()),
        ("ReplacePrefixMatch", replaces_prefix),
    ];
    check_union(&modifier.r#type, &variants, &path, report);
    let has_prefix = matches!(&rule.matches[..], [Match { path: Some(path_match), .. }] if path_match.r#type == "PathPrefix");
    if replaces_prefix && !has_prefix {
        report.forbidden(
            path,
            "replacePrefixMatch requires the rule to have exactly one match, of type PathPrefix",
        );
    }
}

pub fn tcp_route(object: &Object<RouteSpec>, report: &mut Report) {
    check_max_items(object.spec.rules.len(), 16, "spec.rules", report);
    route(&object.spec, report);
}
