//! AuthorizationPolicy validation, based on `ValidateAuthorizationPolicy` of Istio 1.2x.

use std::net::IpAddr;

use trireme_model::istio::{
    AuthorizationAction, AuthorizationCondition, AuthorizationOperation, AuthorizationPolicySpec,
    AuthorizationSource, Targeted, claim_of_condition, gateway_api,
};

use super::{Report, header, host, item_path};

/// The keys of AuthorizationPolicy `when` conditions that take no `[NAME]` subscript.
const KEYS: [&str; 11] = [
    "request.auth.principal",
    "request.auth.audiences",
    "request.auth.presenter",
    "source.ip",
    "remote.ip",
    "source.namespace",
    "source.principal",
    "source.serviceAccount",
    "destination.ip",
    "destination.port",
    "connection.sni",
];

/// Validates the `selector` and `targetRefs` of a policy or Telemetry.
pub(super) fn check_target(spec: &impl Targeted, report: &mut Report) {
    let targets = spec.targets();
    if let Some(labels) = spec.labels() {
        host::selector(labels, "spec.selector.matchLabels", report);
        if !targets.is_empty() {
            report.forbidden(
                "spec.targetRefs",
                "only one of targetRefs or selector can be set",
            );
        }
    }
    for (index, target) in targets.iter().enumerate() {
        let path = item_path("spec", "targetRefs", index);
        let is_supported = match (target.group.as_str(), target.kind.as_str()) {
            (gateway_api::GROUP, "Gateway") | ("" | "core", "Service") => !target.name.is_empty(),
            (gateway_api::GROUP, "GatewayClass") => target.name == gateway_api::WAYPOINT_CLASS,
            _ => false,
        };
        if !is_supported {
            let detail = "must refer to a Service, a Gateway in gateway.networking.k8s.io or GatewayClass istio-waypoint; \
                 use a selector for other workloads";
            report.forbidden(path, detail);
        }
    }
}

/// Validates a policy with the CUSTOM action. The proxy calls the external authorization provider before it performs
/// JWT authentication, so that the provider can add a token to the request.
fn check_custom(spec: &AuthorizationPolicySpec, report: &mut Report) {
    if spec
        .provider
        .as_ref()
        .is_none_or(|provider| provider.name.is_empty())
    {
        report.required(
            "spec.provider.name",
            "the CUSTOM action requires the name of one of the mesh config's extensionProviders",
        );
    }
    if spec.rules.is_empty() {
        report.required(
            "spec.rules",
            "a CUSTOM policy without rules never calls the provider; add an empty rule {} to match every request",
        );
    }
    for (index, rule) in spec.rules.iter().enumerate() {
        let mut sources = rule.from.iter().filter_map(|from| from.source.as_ref());
        if sources
            .any(|source| source.request_principals.len() + source.not_request_principals.len() > 0)
            || rule
                .when
                .iter()
                .any(|condition| condition.key.starts_with("request.auth."))
        {
            let detail = "CUSTOM policies are evaluated before JWT authentication, so they cannot use requestPrincipals or \
                 request.auth";
            report.forbidden(item_path("spec", "rules", index), detail);
        }
    }
}

pub fn check(spec: &AuthorizationPolicySpec, report: &mut Report) {
    check_target(spec, report);
    match spec.action {
        AuthorizationAction::Custom => check_custom(spec, report),
        _ if spec.provider.is_some() => {
            report.forbidden(
                "spec.provider",
                "`provider` must not be with non CUSTOM action",
            );
        }
        AuthorizationAction::Deny if spec.rules.is_empty() => {
            let detail = "DENY action without `rules` is meaningless as it will never be triggered, \
                          add an empty rule `{}` if you want it be triggered for every request";
            report.required("spec.rules", detail);
        }
        _ => {}
    }

    for (index, rule) in spec.rules.iter().enumerate() {
        let path = item_path("spec", "rules", index);
        for (index, from) in rule.from.iter().enumerate() {
            let path = item_path(&path, "from", index) + ".source";
            match &from.source {
                Some(source) if *source != AuthorizationSource::default() => {
                    check_source(source, &path, report);
                }
                _ => report.required(path, "`from.source` must not be empty"),
            }
        }
        for (index, to) in rule.to.iter().enumerate() {
            let path = item_path(&path, "to", index) + ".operation";
            match &to.operation {
                Some(operation) if *operation != AuthorizationOperation::default() => {
                    check_operation(operation, &path, report);
                }
                _ => report.required(path, "`to.operation` must not be empty"),
            }
        }
        for (index, condition) in rule.when.iter().enumerate() {
            check_condition(condition, &item_path(&path, "when", index), report);
        }
    }
}

fn check_values(
    path: &str,
    lists: [(&str, &Vec<String>); 2],
    report: &mut Report,
    check_value: impl Fn(&str) -> Result<(), String>,
) {
    for (field, values) in lists {
        for (index, value) in values.iter().enumerate() {
            let check_value = match value.is_empty() {
                true => Err("must not be empty".to_owned()),
                false => check_value(value),
            };
            report.check(&item_path(path, field, index), value.as_str(), check_value);
        }
    }
}

fn any_value(_: &str) -> Result<(), String> {
    Ok(())
}

/// Checks an IP address or CIDR.
fn check_address(value: &str) -> Result<(), String> {
    let (address, bits) = match value.split_once('/') {
        Some((address, bits)) => (address, Some(bits)),
        None => (value, None),
    };
    let parsed: Result<IpAddr, _> = address.parse();
    let max = match parsed {
        Ok(IpAddr::V4(_)) => 32,
        Ok(IpAddr::V6(_)) => 128,
        Err(_) => return Err("must be an IP address or a CIDR such as 10.0.0.0/8".to_owned()),
    };
    match bits.map(str::parse::<u8>) {
        None => Ok(()),
        Some(Ok(bits)) if bits <= max => Ok(()),
        Some(_) => Err(format!("the prefix length must be from 0 to {max}")),
    }
}

fn check_port(value: &str) -> Result<(), String> {
    match value.parse() {
        Ok(number) => host::port(number),
        Err(_) => Err("must be a port number".to_owned()),
    }
}

/// Checks a path pattern: exact, prefix (`/a*`), suffix (`*.html`), or a template with `{*}` and `{**}`.
fn check_path_pattern(value: &str) -> Result<(), String> {
    if !value.contains(['{', '}']) {
        return Ok(());
    }
    let without_operators = value.replace("{**}", "").replace("{*}", "");
    let is_operator_last = value
        .find("{**}")
        .is_none_or(|at| !value[at + 4..].contains('{'));
    match without_operators.contains(['{', '}', '*']) || !is_operator_last || !value.starts_with('/') {
        true => Err(
            "a path template must start with /, use {*} for one segment and {**} for several, have no operator \
             after {**}, and contain no other *"
                .to_owned(),
        ),
        false => Ok(()),
    }
}

fn check_source(source: &AuthorizationSource, path: &str, report: &mut Report) {
    let request_principals = [
        ("requestPrincipals", &source.request_principals),
        ("notRequestPrincipals", &source.not_request_principals),
    ];
    check_values(path, request_principals, report, any_value);

    let principals = [
        ("principals", &source.principals),
        ("notPrincipals", &source.not_principals),
    ];
    check_values(path, principals, report, any_value);

    let namespaces = [
        ("namespaces", &source.namespaces),
        ("notNamespaces", &source.not_namespaces),
    ];
    check_values(path, namespaces, report, any_value);

    let accounts = [
        ("serviceAccounts", &source.service_accounts),
        ("notServiceAccounts", &source.not_service_accounts),
    ];
    check_values(path, accounts, report, |value| {
        match value.contains('*') || value.matches('/').count() > 1 {
            true => Err(
                "must be a service account name or NAMESPACE/NAME, without wildcards".to_owned(),
            ),
            false => Ok(()),
        }
    });

    let blocks = [
        ("ipBlocks", &source.ip_blocks),
        ("notIpBlocks", &source.not_ip_blocks),
    ];
    check_values(path, blocks, report, check_address);

    let blocks = [
        ("remoteIpBlocks", &source.remote_ip_blocks),
        ("notRemoteIpBlocks", &source.not_remote_ip_blocks),
    ];
    check_values(path, blocks, report, check_address);
}

fn check_operation(operation: &AuthorizationOperation, path: &str, report: &mut Report) {
    let hosts = [
        ("hosts", &operation.hosts),
        ("notHosts", &operation.not_hosts),
    ];
    check_values(path, hosts, report, any_value);
    let ports = [
        ("ports", &operation.ports),
        ("notPorts", &operation.not_ports),
    ];
    check_values(path, ports, report, check_port);
    let methods = [
        ("methods", &operation.methods),
        ("notMethods", &operation.not_methods),
    ];
    check_values(path, methods, report, any_value);
    let paths = [
        ("paths", &operation.paths),
        ("notPaths", &operation.not_paths),
    ];
    check_values(path, paths, report, check_path_pattern);
}

pub(super) fn check_condition(condition: &AuthorizationCondition, path: &str, report: &mut Report) {
    let key = condition.key.as_str();
    let field = format!("{path}.key");
    let header = key.strip_prefix("request.headers[");
    if key.starts_with("request.auth.claims") {
        if claim_of_condition(key).is_none() {
            report.invalid(
                field,
                key,
                "must be request.auth.claims[NAME], or request.auth.claims[NAME][NAME] for a nested claim",
            );
        }
    } else if let Some(name) = header {
        let name = name.strip_suffix(']').unwrap_or_default();
        if !header::is_name(name.trim_start_matches(':')) {
            report.invalid(field, key, "must be request.headers[NAME]");
        }
    } else if !KEYS.contains(&key) {
        let detail = format!(
            "unknown attribute; must be one of request.headers[NAME], request.auth.claims[NAME], {}",
            KEYS.join(", ")
        );
        report.invalid(field, key, detail);
    }

    if condition.values.is_empty() && condition.not_values.is_empty() {
        report.required(
            format!("{path}.values"),
            "at least one of `values` or `notValues` must be set",
        );
    }

    let values = [
        ("values", &condition.values),
        ("notValues", &condition.not_values),
    ];
    check_values(path, values, report, |value| match key {
        "source.ip" | "remote.ip" | "destination.ip" => check_address(value),
        "destination.port" => check_port(value),
        _ => Ok(()),
    });
}
