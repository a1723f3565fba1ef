//! VirtualService validation: hosts, gateways, and TLS and TCP routes. HTTP routes are validated in `http_route`.

use serde_json::Value;
use trireme_model::istio::{
    Destination, L4MatchAttributes, RouteDestination, TlsMatchAttributes, VirtualServiceSpec,
};
use trireme_model::status::abbreviated;

use super::host::{self, Exporter};
use super::{Report, header, http_route, item_path, unreachable};

/// The reserved gateway name for all sidecars in the mesh.
const MESH: &str = "mesh";

pub fn check(spec: &VirtualServiceSpec, namespace: &str, report: &mut Report) {
    let is_delegate = spec.hosts.is_empty();
    if is_delegate {
        for (field, count, noun) in [
            ("gateways", spec.gateways.len(), "gateways"),
            ("tls", spec.tls.len(), "tls route"),
            ("tcp", spec.tcp.len(), "tcp route"),
        ] {
            if count > 0 {
                let detail = format!("delegate virtual service must have no {noun} specified");
                report.forbidden(format!("spec.{field}"), detail);
            }
        }
    }

    host::gateways(&spec.gateways, "spec", report);
    let for_gateway = !spec.gateways.is_empty() && !spec.gateways.iter().any(|name| name == MESH);
    hosts(spec, for_gateway, report);
    if spec.http.is_empty() && spec.tls.is_empty() && spec.tcp.is_empty() {
        report.required(
            "spec",
            "http, tcp or tls must be provided in virtual service",
        );
    }

    for (index, route) in spec.http.iter().enumerate() {
        let path = item_path("spec", "http", index);
        http_route::check(route, is_delegate, &path, report);
        if !for_gateway {
            claims(route, &path, &spec.gateways, report);
        }
    }

    for (index, route) in spec.tls.iter().enumerate() {
        let path = item_path("spec", "tls", index);
        for (index, route_match) in route.r#match.iter().enumerate() {
            tls_match(route_match, spec, &item_path(&path, "match", index), report);
        }
        if route.route.is_empty() {
            report.required(format!("{path}.route"), "TLS route is required");
        }
        destinations(&route.route, &path, report);
    }

    for (index, route) in spec.tcp.iter().enumerate() {
        let path = item_path("spec", "tcp", index);
        for (index, route_match) in route.r#match.iter().enumerate() {
            tcp_match(route_match, &item_path(&path, "match", index), report);
        }
        if route.route.is_empty() {
            report.required(format!("{path}.route"), "TCP route is required");
        }
        destinations(&route.route, &path, report);
    }
    host::export_to(namespace, &spec.export_to, Exporter::Other, report);
    unreachable::check(spec, report);
}

fn hosts(spec: &VirtualServiceSpec, for_gateway: bool, report: &mut Report) {
    let mut all_valid = true;
    for (index, name) in spec.hosts.iter().enumerate() {
        let path = item_path("spec", "hosts", index);
        let error = match host::wildcard_domain(name) {
            Err(_) if host::is_address(name) => continue,
            Ok(()) if name == "*" && !for_gateway => {
                "wildcard host * is not allowed for virtual services bound to the mesh gateway"
                    .to_owned()
            }
            Ok(()) => continue,
            Err(error) => error,
        };
        all_valid = false;
        report.invalid(path, name.as_str(), error);
    }

    if !all_valid {
        return;
    }
    // Sort the hosts by their reversed names, so that hosts with a common suffix are adjacent. Each wildcard host is
    // then directly followed by the hosts that it matches, and a single pass finds all overlaps.
    let mut sorted: Vec<usize> = (0..spec.hosts.len()).collect();
    sorted.sort_by_cached_key(|index| {
        let name = &spec.hosts[*index];
        let suffix = name.strip_prefix('*').unwrap_or(name);
        (
            suffix.bytes().rev().collect::<Vec<u8>>(),
            !name.starts_with('*'),
        )
    });

    let mut pairs = Vec::new();
    let mut widest = None;
    for index in sorted {
        match widest
            .filter(|widest: &usize| host::overlap(&spec.hosts[*widest], &spec.hosts[index]))
        {
            Some(other) => pairs.push((index.min(other), index.max(other))),
            None => widest = Some(index),
        }
    }

    pairs.sort_unstable();
    for (index, other) in pairs {
        let one = &spec.hosts[index];
        let other = &spec.hosts[other];
        let detail = format!("duplicate hosts in virtual service: {one} & {other}");
        report.invalid(item_path("spec", "hosts", index), one.as_str(), detail);
    }
}

/// Rejects route matches on JWT claims. Called for routes that apply to sidecars, because claim-based routing is
/// supported only on gateways.
fn claims(
    route: &trireme_model::istio::HttpRoute,
    path: &str,
    gateways: &[String],
    report: &mut Report,
) {
    /// Maximum number of gateway names to include in an error message. The limit is needed because each claim match
    /// produces its own error with this list.
    const MAX_LISTED_GATEWAYS: usize = 8;
    for (index, route_match) in route.r#match.iter().enumerate() {
        for (field, headers) in [
            ("headers", &route_match.headers),
            ("withoutHeaders", &route_match.without_headers),
        ] {
            for key in headers.keys().filter(|key| header::is_claim(key)) {
                let detail = format!(
                    "JWT claim based routing (key: {key}) is only supported for gateway, found no gateways: [{}]",
                    gateways
                        .iter()
                        .take(MAX_LISTED_GATEWAYS)
                        .map(|gateway| abbreviated(gateway))
                        .collect::<Vec<_>>()
                        .join(" ")
                );
                report.forbidden(
                    format!("{}.{field}[{key}]", item_path(path, "match", index)),
                    detail,
                );
            }
        }
    }
}

fn tls_match(
    route_match: &TlsMatchAttributes,
    spec: &VirtualServiceSpec,
    path: &str,
    report: &mut Report,
) {
    for (index, name) in route_match.sni_hosts.iter().enumerate() {
        let path = item_path(path, "sniHosts", index);
        match host::wildcard_domain(name) {
            Err(_) if host::is_address(name) => {
                let detail = format!(
                    "using an IP address ({name:?}) goes against SNI spec and most clients do not support this"
                );
                report.warn(&path, detail);
            }
            Err(detail) => report.invalid(path, name.as_str(), detail),
            Ok(()) if spec.hosts.iter().any(|host| host::is_within(name, host)) => {}
            Ok(()) => {
                let detail = format!(
                    "SNI host {name:?} is not a compatible subset of any of the virtual service hosts: [{}]",
                    spec.hosts.join(", ")
                );
                report.invalid(path, name.as_str(), detail);
            }
        }
    }

    layer4(
        &route_match.destination_subnets,
        route_match.port,
        path,
        report,
    );
    host::label_map(
        &route_match.source_labels,
        &format!("{path}.sourceLabels"),
        report,
    );
    host::gateways(&route_match.gateways, path, report);
}

fn tcp_match(route_match: &L4MatchAttributes, path: &str, report: &mut Report) {
    layer4(
        &route_match.destination_subnets,
        route_match.port,
        path,
        report,
    );
    if !route_match.source_subnet.is_empty() {
        let source = route_match.source_subnet.as_str();
        report.check(
            &format!("{path}.sourceSubnet"),
            source,
            host::subnet(source),
        );
    }
    host::label_map(
        &route_match.source_labels,
        &format!("{path}.sourceLabels"),
        report,
    );
    host::gateways(&route_match.gateways, path, report);
}

fn layer4(subnets: &[String], port: u32, path: &str, report: &mut Report) {
    for (index, subnet) in subnets.iter().enumerate() {
        let path = item_path(path, "destinationSubnets", index);
        report.check(&path, subnet.as_str(), host::subnet(subnet));
    }
    if port != 0 {
        report.check(&format!("{path}.port"), port, host::port(port.into()));
    }
}

fn destinations(route: &[RouteDestination], path: &str, report: &mut Report) {
    let weights = route.iter().map(|entry| entry.weight);
    check_weights(weights, path, report);
    for (index, entry) in route.iter().enumerate() {
        let path = format!("{}.destination", item_path(path, "route", index));
        destination(&entry.destination, &path, report);
    }
}

/// Validates the weights of a route's destinations.
pub fn check_weights(
    weights: impl ExactSizeIterator<Item = i32> + Clone,
    path: &str,
    report: &mut Report,
) {
    for (index, weight) in weights.clone().enumerate() {
        if weight < 0 {
            let path = format!("{}.weight", item_path(path, "route", index));
            report.invalid(path, weight, format!("weight {weight} < 0"));
        }
    }
    let count = weights.len();
    let total: i64 = weights.map(i64::from).sum();
    if count > 1 && total == 0 {
        report.invalid(
            format!("{path}.route"),
            Value::Null,
            "total destination weight = 0",
        );
    }
    if total > i64::from(u32::MAX) {
        report.invalid(
            format!("{path}.route"),
            total,
            "total destination weight must not exceed 4294967295",
        );
    }
}

pub fn destination(destination: &Destination, path: &str, report: &mut Report) {
    let name = destination.host.as_str();
    let field = format!("{path}.host");
    if name == "*" {
        report.invalid(field, name, format!("invalid destination host {name}"));
    } else {
        report.check(&field, name, host::wildcard_domain(name));
    }
    if !destination.subset.is_empty() {
        let subset = destination.subset.as_str();
        report.check(&format!("{path}.subset"), subset, subset_name(subset));
    }
    if let Some(port) = &destination.port {
        let number = port.number;
        report.check(
            &format!("{path}.port.number"),
            number,
            host::port(number.into()),
        );
    }
}

pub fn subset_name(name: &str) -> host::Check {
    if name.is_empty() {
        return Err("subset name cannot be empty".to_owned());
    }
    if !host::is_dns_label(name) {
        return Err(format!("subset name is invalid: {name}"));
    }
    Ok(())
}
