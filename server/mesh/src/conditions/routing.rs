//! Analyzes VirtualServices for missing references, unreachable routes and host conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trireme_model::istio::{Destination, HttpMatchRequest, HttpRoute};
use trireme_reconcile::ObjectKey;

use super::{Concern, Finding, Findings, service};
use crate::gateway_name::MESH_GATEWAY;
use crate::mesh::Mesh;
use crate::routing::Routing;
use crate::service::Visibility;
use crate::{host, ownership};

pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let mut found = Vec::new();
    for routing in mesh.routings().all() {
        let mut object_findings = Findings::of("VirtualService", &routing.key);
        hosts(mesh, routing, &mut object_findings);
        gateways(mesh, routing, &mut object_findings);
        delegates(mesh, routing, &mut object_findings);
        for destination in routing.destinations() {
            destination_of(mesh, routing, destination, &mut object_findings);
        }
        unreachable(&routing.spec.http, &mut object_findings);
        found.append(&mut object_findings.found);
    }
    host_conflicts(mesh, &mut found);
    found
}

/// Reports hosts that have the form of a Service DNS name but match no Service.
fn hosts(mesh: &Mesh, routing: &Routing, found: &mut Findings<'_>) {
    if !routing.for_mesh() {
        return;
    }
    let suffix = format!(".svc.{}", host::CLUSTER_DOMAIN);
    for name in &routing.hosts {
        let existing = || service(mesh, name, &routing.key.namespace).is_some();
        if !host::is_wildcard(name) && name.ends_with(&suffix) && !existing() {
            found.missing("host", name);
        }
    }
}

fn gateways(mesh: &Mesh, routing: &Routing, found: &mut Findings<'_>) {
    for name in routing.gateways.iter().filter(|name| *name != MESH_GATEWAY) {
        let Some((namespace, gateway)) = name.split_once('/') else {
            continue;
        };
        let key = ObjectKey::new(namespace, gateway);
        let Some(object) = mesh.view().gateways.get(&key) else {
            found.missing("gateway", name);
            continue;
        };

        let admits = |host_name: &String| {
            let entries = object.spec.servers.iter().flat_map(|server| &server.hosts);
            entries
                .map(|text| text.split_once('/').unwrap_or(("*", text)))
                .any(|(host_namespace, pattern)| {
                    let host_namespace = if host_namespace == "." {
                        namespace
                    } else {
                        host_namespace
                    };
                    (host_namespace == "*" || host_namespace == routing.key.namespace)
                        && host::matches(&pattern.to_ascii_lowercase(), host_name)
                })
        };

        let undeclared: Vec<&str> = routing
            .hosts
            .iter()
            .filter(|host_name| !admits(host_name))
            .map(String::as_str)
            .collect();

        // A VirtualService that applies to sidecars as well as to this Gateway may have hosts that are intended for
        // sidecars only. Do not report those hosts if the Gateway declares at least one of the other hosts.
        let for_mesh_only = routing.for_mesh() && undeclared.len() < routing.hosts.len();
        if !undeclared.is_empty() && !for_mesh_only {
            found.add(
                Concern::Unresolved,
                "IST0132",
                "VirtualServiceHostNotFoundInGateway",
                format!(
                    "Gateway {name} does not declare the hosts {}",
                    undeclared.join(", ")
                ),
            );
        }
    }
}

fn delegates(mesh: &Mesh, routing: &Routing, found: &mut Findings<'_>) {
    // In the preprocessed routing, references to delegate VirtualServices have already been replaced by the delegates'
    // routes. Look for the references in the original object.
    let Some(object) = mesh.view().virtual_services.get(&routing.key) else {
        return;
    };
    for delegate in object
        .spec
        .http
        .iter()
        .filter_map(|route| route.delegate.as_ref())
    {
        let namespace = match delegate.namespace.as_str() {
            "" => routing.key.namespace.as_str(),
            other => other,
        };
        let key = ObjectKey::new(namespace, delegate.name.clone());
        match mesh.view().virtual_services.get(&key) {
            None => found.missing("VirtualService", &key.to_string()),
            Some(leaf) => {
                let export_to = leaf.spec.export_to.iter().map(String::as_str);
                let visibility = Visibility::read(export_to, namespace);
                if !leaf.spec.hosts.is_empty() || !visibility.includes(&routing.key.namespace) {
                    found.add(
                        Concern::Unresolved,
                        "IST0101",
                        "ReferencedResourceNotFound",
                        format!(
                            "Referenced VirtualService {key} cannot be delegated to: it has hosts of its own or is not \
                             exported to namespace {}",
                            routing.key.namespace
                        ),
                    );
                }
            }
        }
    }
}

fn destination_of(
    mesh: &Mesh,
    routing: &Routing,
    destination: &Destination,
    found: &mut Findings<'_>,
) {
    let namespace = routing.key.namespace.as_str();
    let Some(service) = service(mesh, &destination.host, namespace) else {
        found.missing("host", &destination.host);
        return;
    };
    match (&destination.port, service.ports.as_slice()) {
        (Some(port), ports) if ports.iter().all(|other| other.number != port.number) => {
            found.missing(
                "host:port",
                &format!("{}:{}", destination.host, port.number),
            );
        }
        (None, [_, _, ..]) if !routes_own_host(routing, service) => {
            let ports: Vec<String> = service
                .ports
                .iter()
                .map(|port| port.number.to_string())
                .collect();
            found.add(
                Concern::Unresolved,
                "IST0112",
                "VirtualServiceDestinationPortSelectorRequired",
                format!(
                    "Destination {:?} has multiple ports ({}); specify one, or requests are sent to the port that they arrived on",
                    destination.host,
                    ports.join(", ")
                ),
            );
        }
        _ => {}
    }

    if destination.subset.is_empty() {
        return;
    }
    let no_labels = BTreeMap::new();
    let root = mesh.view().mesh.root_namespace.as_str();
    let rule = mesh.rules().find(service, namespace, &no_labels, root);
    if rule.is_none_or(|rule| rule.subset(&destination.subset).is_none()) {
        let name = format!("{}+{}", destination.host, destination.subset);
        found.missing("host+subset in destinationrule", &name);
    }
}

/// Returns true if the route's destination is one of the VirtualService's own hosts. In that case, a request keeps its
/// original port, so the destination does not need to specify a port.
fn routes_own_host(routing: &Routing, service: &crate::service::Service) -> bool {
    routing.for_mesh()
        && routing
            .hosts
            .iter()
            .any(|pattern| host::matches(pattern, &service.host))
}

/// Reports routes that follow a catch-all route, and match conditions that duplicate an earlier match condition.
fn unreachable(routes: &[HttpRoute], found: &mut Findings<'_>) {
    let mut catch_all: Option<usize> = None;
    let mut seen: Vec<(usize, HttpMatchRequest)> = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        let label = match route.name.is_empty() {
            true => format!("#{index}"),
            false => format!("#{index} ({})", route.name),
        };
        if let Some(before) = catch_all {
            found.add(
                Concern::Shadowed,
                "IST0130",
                "VirtualServiceUnreachableRule",
                format!(
                    "Route {label} is unreachable: the earlier route #{before} matches all requests"
                ),
            );
            continue;
        }

        if route.r#match.is_empty() || route.r#match.iter().any(is_catch_all) {
            catch_all = Some(index);
        }
        for (position, matched) in route.r#match.iter().enumerate() {
            let mut plain = matched.clone();
            plain.name.clear();
            plain.stat_prefix.clear();
            match seen.iter().find(|(_, existing)| *existing == plain) {
                Some((before, _)) => found.add(
                    Concern::Shadowed,
                    "IST0131",
                    "VirtualServiceIneffectiveMatch",
                    format!("Match #{position} of route {label} is never used: route #{before} has an identical match"),
                ),
                None => seen.push((index, plain)),
            }
        }
    }
}

fn is_catch_all(matched: &HttpMatchRequest) -> bool {
    use trireme_model::istio::StringMatch;
    let path = match &matched.uri {
        None => true,
        Some(StringMatch::Prefix(prefix)) => prefix == "/",
        Some(StringMatch::Regex(regex)) => regex == ".*",
        Some(StringMatch::Present) => true,
        Some(StringMatch::Exact(_)) => false,
    };
    let mut rest = matched.clone();
    rest.uri = None;
    rest.name.clear();
    rest.stat_prefix.clear();
    rest.ignore_uri_case = false;
    path && rest == HttpMatchRequest::default()
}

/// Reports VirtualServices that share a host. For sidecars, the oldest VirtualService takes precedence. On a gateway,
/// the VirtualServices are merged, and only the first catch-all route is reachable.
fn host_conflicts(mesh: &Mesh, found: &mut Vec<Finding>) {
    let mut by_host: BTreeMap<(&str, &str), Vec<&Arc<Routing>>> = BTreeMap::new();
    for routing in mesh.routings().all() {
        for gateway in &routing.gateways {
            for host in &routing.hosts {
                let same = by_host.entry((gateway, host)).or_default();
                if !same.iter().any(|other| other.key == routing.key) {
                    same.push(routing);
                }
            }
        }
    }

    for ((gateway, host), all) in by_host {
        let with_http: Vec<_> = all
            .iter()
            .filter(|routing| !routing.spec.http.is_empty())
            .collect();
        if with_http.len() < 2 {
            continue;
        }
        if gateway == MESH_GATEWAY {
            let overlaps = |one: &Visibility, other: &Visibility| match (one, other) {
                (Visibility::In(one), Visibility::In(other)) => !one.is_disjoint(other),
                (Visibility::Nowhere, _) | (_, Visibility::Nowhere) => false,
                _ => true,
            };
            // A VirtualService that applies only in its own namespace does not conflict with VirtualServices in other
            // namespaces.
            let is_local = |routing: &Routing| {
                ownership::prefers_own_route(mesh.view(), &routing.key.namespace, host)
            };
            let first = with_http[0];
            let others: Vec<_> = with_http
                .iter()
                .skip(1)
                .filter(|other| overlaps(&first.visibility, &other.visibility))
                .filter(|other| {
                    other.key.namespace == first.key.namespace
                        || !(is_local(first) || is_local(other))
                })
                .copied()
                .collect();
            if others.is_empty() {
                continue;
            }
            let mut names: BTreeSet<String> =
                others.iter().map(|other| other.key.to_string()).collect();
            names.insert(first.key.to_string());
            let names = names.into_iter().collect::<Vec<_>>().join(", ");
            for (position, routing) in [first].into_iter().chain(others).enumerate() {
                let mut object_findings = Findings::of("VirtualService", &routing.key);
                object_findings.add(
                    Concern::Conflict,
                    "IST0109",
                    "ConflictingMeshGatewayVirtualServiceHosts",
                    format!("VirtualServices {names} define the same host {host} for the mesh; only the oldest, {}, \
                         takes effect, so merge them into one", first.key),
                );
                if position > 0 {
                    object_findings.add(
                        Concern::Shadowed,
                        "",
                        "HostTaken",
                        format!(
                            "Host {host} is routed by the older VirtualService {}",
                            first.key
                        ),
                    );
                }
                found.append(&mut object_findings.found);
            }
            continue;
        }

        let mut before: Option<&ObjectKey> = None;
        for routing in with_http {
            let has_catch_all =
                routing.spec.http.iter().any(|route| {
                    route.r#match.is_empty() || route.r#match.iter().any(is_catch_all)
                });
            if has_catch_all && let Some(before) = before {
                let mut object_findings = Findings::of("VirtualService", &routing.key);
                object_findings.add(
                    Concern::Shadowed,
                    "IST0130",
                    "VirtualServiceUnreachableRule",
                    format!("On gateway {gateway}, the catch-all route for {host} is unreachable: the older \
                         VirtualService {before} also has a catch-all route for that host"),
                );
                found.append(&mut object_findings.found);
            }
            if has_catch_all && before.is_none() {
                before = Some(&routing.key);
            }
        }
    }
}
