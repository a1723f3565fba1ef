//! Validation of the Gateway API's HTTPRoute, GRPCRoute and TLSRoute, following the rules in their CRDs.

use super::gateway_api::{at_most, domain, hostname, port, reference, unique};
use super::{Report, at, header, host};
use crate::istio::Object;
use crate::istio::gateway_api::{
    Filter, GrpcMethod, HeaderModifier, Location, Match, Method, Reference, RouteSpec, Rule,
};

/// The Gateway API's size limit for most lists.
const MAX_ITEMS: usize = 16;

pub fn http_or_grpc_route(object: &Object<RouteSpec>, report: &mut Report) {
    let spec = &object.spec;
    at_most(spec.hostnames.len(), MAX_ITEMS, "spec.hostnames", report);
    at_most(spec.rules.len(), MAX_ITEMS, "spec.rules", report);
    let matches = spec.rules.iter().map(|it| it.matches.len());
    at_most(matches.sum(), 128, "spec.rules[].matches", report);
    route(spec, report);
}

pub fn tls_route(object: &Object<RouteSpec>, report: &mut Report) {
    let spec = &object.spec;
    at_most(spec.hostnames.len(), 1024, "spec.hostnames", report);
    at_most(spec.rules.len(), 1, "spec.rules", report);
    if spec.hostnames.is_empty() || spec.hostnames.iter().any(|it| host::is_address(it)) {
        report.required(
            "spec.hostnames",
            "must list at least one SNI hostname, and no IP addresses",
        );
    }
    route(spec, report);
}

fn route(spec: &RouteSpec, report: &mut Report) {
    at_most(spec.parent_refs.len(), 32, "spec.parentRefs", report);
    let parent_key = |it: &Reference| {
        format!(
            "{} {}/{} {}:{}",
            it.kind,
            it.namespace,
            it.name,
            it.section_name,
            it.port.unwrap_or(0)
        )
    };
    unique(
        spec.parent_refs.iter().map(parent_key),
        "spec.parentRefs",
        report,
    );
    for (index, parent) in spec.parent_refs.iter().enumerate() {
        let path = at("spec", "parentRefs", index);
        reference(parent, &path, report);
        if parent.kind == "Service" {
            report.warn(
                &path,
                "routes with a Service parent are ignored; use a VirtualService to configure sidecars",
            );
        }
    }
    for (index, name) in spec.hostnames.iter().enumerate() {
        hostname(name, &at("spec", "hostnames", index), report);
    }
    for (index, one) in spec.rules.iter().enumerate() {
        rule(one, &at("spec", "rules", index), report);
    }
}

fn rule(rule: &Rule, path: &str, report: &mut Report) {
    for (index, one) in rule.matches.iter().enumerate() {
        matched(one, &at(path, "matches", index), report);
    }
    filters(&rule.filters, rule, path, report);
    let field = format!("{path}.backendRefs");
    at_most(rule.backend_refs.len(), MAX_ITEMS, &field, report);
    if !rule.backend_refs.is_empty() && rule.filters.iter().any(|it| it.request_redirect.is_some())
    {
        report.forbidden(
            field,
            "must not be used together with a RequestRedirect filter",
        );
    }
    for (index, one) in rule.backend_refs.iter().enumerate() {
        let path = at(path, "backendRefs", index);
        backend(&one.to, &path, report);
        filters(&one.filters, rule, &path, report);
        if one.weight > 1_000_000 {
            report.invalid(path + ".weight", one.weight, "must be from 0 to 1000000");
        }
    }
    if let (Some(all), Some(one)) = (rule.timeouts.request, rule.timeouts.backend_request)
        && !all.is_zero()
        && one.as_nanos() > all.as_nanos()
    {
        report.forbidden(
            format!("{path}.timeouts.backendRequest"),
            "must not be longer than timeouts.request",
        );
    }
}

fn backend(named: &Reference, path: &str, report: &mut Report) {
    reference(named, path, report);
    if named.is("", "Service") && named.port.is_none() {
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

fn plain_path(text: &str) -> Result<(), String> {
    let fits = |it: char| it.is_ascii_alphanumeric() || "-/._~!$&'()*+,;=:@%".contains(it);
    let has_forbidden_part = ["//", "%2f", "%2F"].iter().any(|it| text.contains(it))
        || text.split('/').any(|it| it == "." || it == "..");
    match text.starts_with('/') && text.chars().all(fits) && !has_forbidden_part {
        true => Ok(()),
        false => {
            Err("must be an absolute URL path without //, %2F, or . and .. segments".to_owned())
        }
    }
}

fn names<'a>(all: impl Iterator<Item = &'a String> + Clone, path: &str, report: &mut Report) {
    at_most(all.clone().count(), MAX_ITEMS, path, report);
    unique(all.clone().cloned(), path, report);
    for name in all.filter(|it| !header::is_name(it)) {
        report.invalid(path, name.as_str(), "must be a valid HTTP header name");
    }
}

fn matched(matched: &Match, path: &str, report: &mut Report) {
    if let Some(wanted) = &matched.path {
        let result = match wanted.r#type.as_str() {
            "RegularExpression" => regex(&wanted.value),
            _ => plain_path(&wanted.value),
        };
        report.check(&format!("{path}.path.value"), wanted.value.as_str(), result);
    }
    for (field, all) in [
        ("headers", &matched.headers),
        ("queryParams", &matched.query_params),
    ] {
        let path = format!("{path}.{field}");
        names(all.iter().map(|it| &it.name), &path, report);
        for one in all.iter().filter(|it| it.r#type == "RegularExpression") {
            report.check(&path, one.value.as_str(), regex(&one.value));
        }
    }
    if let Some(Method::Grpc(wanted)) = &matched.method {
        method(wanted, &format!("{path}.method"), report);
    }
}

fn method(wanted: &GrpcMethod, path: &str, report: &mut Report) {
    if wanted.service.is_empty() && wanted.method.is_empty() {
        report.required(path, "must specify a service, a method, or both");
    }
    for (text, punctuation) in [(&wanted.service, "_."), (&wanted.method, "_")] {
        if wanted.r#type == "RegularExpression" {
            report.check(path, text.as_str(), regex(text));
        } else if !text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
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
    at_most(all.len(), MAX_ITEMS, &field, report);
    let once = all
        .iter()
        .filter(|it| it.request_mirror.is_none() && it.extension_ref.is_none());
    unique(once.map(|it| it.r#type.clone()), &field, report);
    if all.iter().any(|it| it.request_redirect.is_some())
        && all.iter().any(|it| it.url_rewrite.is_some())
    {
        report.forbidden(
            field,
            "RequestRedirect and URLRewrite filters must not be used together",
        );
    }
    for (index, one) in all.iter().enumerate() {
        filter(one, rule, &at(path, "filters", index), report);
    }
}

fn filter(filter: &Filter, rule: &Rule, path: &str, report: &mut Report) {
    let given = [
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
    union(&filter.r#type, &given, path, report);
    for HeaderModifier { set, add, remove } in filter
        .request_header_modifier
        .iter()
        .chain(&filter.response_header_modifier)
    {
        names(set.iter().map(|it| &it.name), path, report);
        names(add.iter().map(|it| &it.name), path, report);
        names(remove.iter(), path, report);
    }
    if let Some(mirror) = &filter.request_mirror {
        let path = format!("{path}.requestMirror");
        backend(&mirror.backend_ref, &format!("{path}.backendRef"), report);
        let fraction = mirror.fraction.as_ref();
        if mirror.percent > Some(100)
            || fraction.is_some_and(|it| it.numerator.max(1) > it.denominator)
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
    for origin in filter.cors.iter().flat_map(|it| &it.allow_origins) {
        if origin != "*" && !origin.starts_with("http://") && !origin.starts_with("https://") {
            report.invalid(
                format!("{path}.cors.allowOrigins"),
                origin.as_str(),
                "must be *, http://HOST or https://HOST",
            );
        }
    }
}

fn union(chosen: &str, given: &[(&str, bool)], path: &str, report: &mut Report) {
    if given
        .iter()
        .any(|(name, is_given)| (*name == chosen) != *is_given)
    {
        report.invalid(
            format!("{path}.type"),
            chosen,
            "the field for this type must be set, and no other",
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
    let of_prefix = modifier.replace_prefix_match.is_some();
    let given = [
        ("ReplaceFullPath", modifier.replace_full_path.is_some()),
        ("ReplacePrefixMatch", of_prefix),
    ];
    union(&modifier.r#type, &given, &path, report);
    let has_prefix = matches!(&rule.matches[..], [Match { path: Some(only), .. }] if only.r#type == "PathPrefix");
    if of_prefix && !has_prefix {
        report.forbidden(
            path,
            "replacePrefixMatch requires the rule to have exactly one match, of type PathPrefix",
        );
    }
}
