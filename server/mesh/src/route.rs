//! Generates the outbound route configurations (RDS) of sidecars.

mod action;
pub mod api_rule;
mod matching;
mod policy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trireme_reconcile::ObjectKey;

use crate::cluster_name::{self, BLACK_HOLE, PASSTHROUGH};
use crate::gateway_name::MESH_GATEWAY;
use crate::proto::{boolean, core, no_timeout, route as pb, uint};
use crate::protocol::Protocol;
use crate::routing::Routing;
use crate::scope::{Egress, Scope};
use crate::service::{Origin, Port, Resolution, Service};
use crate::view::View;
use crate::workload::Workload;
use crate::{host, ownership};

pub use action::{
    Context, default_route, destination_cluster, inbound_route, respond_with, routes, to_cluster,
    translate,
};
pub use matching::{header, is_catch_all, match_any, route_match};

/// Istio's size limit for the body of a direct response.
const DIRECT_RESPONSE_MAX_BYTES: u32 = 1024 * 1024;
/// The only port on which sidecars route a VirtualService host that matches no Service or ServiceEntry. Clients resolve
/// such hosts through DNS.
const UNREGISTERED_HOSTS_PORT: u32 = 80;

/// Parses a route configuration name: `HOST:PORT` for a service that uses protocol detection, otherwise `PORT`.
pub fn parse_name(name: &str) -> Option<(Option<&str>, u32)> {
    match name.rsplit_once(':') {
        Some((host, port)) => Some((Some(host), port.parse().ok()?)),
        None => Some((None, name.parse().ok()?)),
    }
}

/// Hosts that share the same routes.
struct Group {
    services: Vec<(Arc<Service>, Port)>,
    /// VirtualService hosts that match no service.
    hosts: Vec<String>,
    routes: Vec<pb::Route>,
    reference: Option<String>,
}

/// Builds the named outbound route configuration of a sidecar. An unknown name yields an empty configuration.
pub fn outbound(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    name: &str,
) -> pb::RouteConfiguration {
    let mut hosts = match parse_name(name) {
        Some((only, port)) => virtual_hosts(view, scope, workload, port, only),
        None => Vec::new(),
    };
    if let Some((None, port)) = parse_name(name)
        && scope.egress_of_port(port).is_some()
    {
        hosts.push(catch_all(scope, port));
    }
    let mut configuration = configuration(name, hosts);
    crate::filters::routes(
        view,
        workload,
        crate::filters::Context::SidecarOutbound,
        &mut configuration,
    );
    configuration
}

/// Returns the virtual host for one service port. Its domains include each of the service's names, both with and
/// without the port suffix.
pub fn service_virtual_hosts(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    host: &str,
    port: u32,
) -> Vec<pb::VirtualHost> {
    let mut hosts = virtual_hosts(view, scope, workload, port, Some(host));
    if let Some(only) = hosts.first_mut()
        && let Some(service) = scope.service(host)
    {
        only.domains = domains_of(scope, service, workload)
            .into_iter()
            .flat_map(|name| [format!("{name}:{port}"), name])
            .collect();
    }
    hosts
}

/// Builds a route configuration with the settings that are common to all route configurations.
pub fn configuration(name: &str, hosts: Vec<pb::VirtualHost>) -> pb::RouteConfiguration {
    pb::RouteConfiguration {
        name: name.to_owned(),
        virtual_hosts: hosts,
        validate_clusters: boolean(false),
        max_direct_response_body_size_bytes: uint(DIRECT_RESPONSE_MAX_BYTES),
        ignore_port_in_host_matching: true,
        response_headers_to_remove: vec![trireme_proxy_xds::metadata::UNREACHED_HEADER.to_owned()],
        ..pb::RouteConfiguration::default()
    }
}

fn virtual_hosts(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    port: u32,
    only: Option<&str>,
) -> Vec<pb::VirtualHost> {
    let egress = match only {
        Some(_) => scope.catch_all(),
        None => scope.egress_of_port(port),
    };
    let Some(egress) = egress else {
        return Vec::new();
    };
    let groups = groups(view, scope, workload, egress, port, only);
    let mut names = BTreeSet::new();
    let mut domains = Domains::new(&groups);
    let mut hosts: Vec<pb::VirtualHost> = Vec::new();
    for group in &groups {
        let plain = group.hosts.iter().map(|host| (host, vec![host.clone()]));
        let services = group.services.iter();
        let served =
            services.map(|(service, _)| (&service.host, domains_of(scope, service, workload)));
        for (host, candidates) in plain.chain(served) {
            if !names.insert(host.clone()) {
                continue;
            }
            let claimed = domains.claim(host, candidates);
            if claimed.is_empty() {
                continue;
            }
            let mut metadata = None;
            if let Some(reference) = &group.reference {
                trireme_proxy_xds::metadata::set_object(&mut metadata, reference);
            }
            hosts.push(pb::VirtualHost {
                name: format!("{host}:{port}"),
                domains: match only {
                    Some(_) => vec!["*".to_owned()],
                    None => claimed,
                },
                routes: group.routes.clone(),
                include_request_attempt_count: true,
                metadata,
                ..pb::VirtualHost::default()
            });
        }
    }
    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    hosts
}

/// Groups the hosts on an outbound port so that the hosts in a group share the same Envoy routes. Groups that have a
/// VirtualService come first, oldest VirtualService first. Each remaining host then gets a group with the default
/// route.
fn groups(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    egress: &Egress,
    port: u32,
    only: Option<&str>,
) -> Vec<Group> {
    // An egress listener with an explicit port also includes any service that has exactly one port, even if the port
    // numbers differ.
    let on_port: BTreeMap<&str, (&Arc<Service>, &Port)> = egress
        .services
        .values()
        .filter(|service| only.is_none_or(|only| service.host == only))
        .filter_map(|service| {
            let explicit = egress.port.as_ref().map(|port| port.number);
            let found = service
                .port(port)
                .or_else(|| match service.ports.as_slice() {
                    [single] if explicit == Some(port) => Some(single),
                    _ => None,
                })?;
            (found.protocol != Protocol::Udp).then_some((service.host.as_str(), (service, found)))
        })
        .collect();

    let mut chosen: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
    for (host, index) in choose(view, &workload.namespace, &egress.routings, &on_port) {
        chosen.entry(index).or_default().push(host);
    }
    let gateways = BTreeSet::from([MESH_GATEWAY.to_owned()]);
    let context = Context {
        view,
        scope,
        workload,
        gateways: &gateways,
        port,
        tls: false,
    };

    let mut groups = Vec::new();
    let mut routed: BTreeSet<&str> = BTreeSet::new();
    for (index, routing) in egress.routings.iter().enumerate() {
        let selected = chosen.get(&index).map_or(&[][..], Vec::as_slice);
        let unregistered: Vec<String> = routing
            .hosts
            .iter()
            .filter(|name| match host::is_wildcard(name) {
                true => !on_port.keys().any(|host| host::covers(name, host)),
                false => !on_port.contains_key(name.as_str()),
            })
            .filter(|name| {
                ownership::may_route(view, &routing.key.namespace, &workload.namespace, name)
            })
            .cloned()
            .collect();

        let plain = port == UNREGISTERED_HOSTS_PORT && only.is_none() && !unregistered.is_empty();
        if selected.is_empty() && !plain {
            continue;
        }
        let routes = action::routes(routing, &context);
        if routes.is_empty() {
            continue;
        }

        let services: Vec<(Arc<Service>, Port)> = selected
            .iter()
            .filter_map(|host| on_port.get(host))
            .filter(|(_, port)| port.protocol.is_http_or_detected())
            .map(|(service, port)| ((*service).clone(), (*port).clone()))
            .collect();
        routed.extend(services.iter().filter_map(|(service, _)| {
            let (host, _) = on_port.get_key_value(service.host.as_str())?;
            Some(*host)
        }));
        groups.push(Group {
            hosts: match plain || !services.is_empty() {
                true if only.is_none() => unregistered,
                _ => Vec::new(),
            },
            services,
            routes,
            reference: Some(routing.reference.clone()),
        });
    }

    for (host, (service, port)) in &on_port {
        let unrouted = !routed.contains(host) && port.protocol.is_http_or_detected();
        if unrouted && service.resolution != Resolution::Alias {
            groups.push(Group {
                services: vec![((*service).clone(), (*port).clone())],
                hosts: Vec::new(),
                routes: api_rule::service_routes(&context, service, port)
                    .unwrap_or_else(|| vec![default_route(&context, service, port)]),
                reference: crate::cluster::service_reference(service),
            });
        }
    }
    groups
}

/// Selects the VirtualService that applies to each host, and returns its index in `routings`. An exact host match wins
/// over a wildcard, and a more specific wildcard wins over a broader one. Otherwise the older VirtualService wins. Host
/// ownership rules between namespaces override this order.
fn choose<'a>(
    view: &View,
    client: &str,
    routings: &[Arc<Routing>],
    on_port: &BTreeMap<&'a str, (&Arc<Service>, &Port)>,
) -> BTreeMap<&'a str, usize> {
    let mut chosen: BTreeMap<&'a str, (String, usize)> = BTreeMap::new();
    for (index, routing) in routings.iter().enumerate() {
        if routing.spec.http.is_empty() {
            continue;
        }
        for name in &routing.hosts {
            let matched: Vec<&'a str> = match host::is_wildcard(name) {
                true => on_port
                    .keys()
                    .filter(|host| host::covers(name, host))
                    .copied()
                    .collect(),
                false => {
                    let found = on_port.get_key_value(name.as_str());
                    found.map(|(host, _)| *host).into_iter().collect()
                }
            };
            for host in matched {
                if !ownership::may_route(view, &routing.key.namespace, client, host) {
                    continue;
                }
                let better = chosen.get(host).is_none_or(|(current_name, current)| {
                    let is_own = routing.key.namespace == client;
                    if is_own != (routings[*current].key.namespace == client)
                        && ownership::prefers_own_route(view, client, host)
                    {
                        return is_own;
                    }
                    host::by_specificity(name, current_name) == std::cmp::Ordering::Less
                });
                if better {
                    chosen.insert(host, (name.clone(), index));
                }
            }
        }
    }

    chosen
        .into_iter()
        .map(|(host, (_, index))| (host, index))
        .collect()
}

/// Returns all names by which the workload can address a service.
fn domains_of(scope: &Scope, service: &Service, workload: &Workload) -> Vec<String> {
    let mut names = vec![service.host.clone()];
    if service.host.parse::<std::net::IpAddr>().is_err() {
        names.push(format!("{}.", service.host));
    }
    names.extend(host::aliases(&service.host, &workload.namespace));
    let other = scope.aliases.get(&service.host).into_iter().flatten();
    for alias in other {
        names.extend([alias.host.clone(), format!("{}.", alias.host)]);
        names.extend(host::aliases(&alias.host, &workload.namespace));
    }
    if service.is_headless() && service.origin == Origin::Kubernetes {
        // The pods of a StatefulSet are addressed as subdomains of the headless Service.
        let subdomains: Vec<String> = names.iter().map(|name| format!("*.{name}")).collect();
        names.extend(subdomains);
    }
    let addresses = service
        .addresses
        .iter()
        .filter(|address| !address.contains('/'));
    names.extend(addresses.map(|address| match address.contains(':') {
        true => format!("[{address}]"),
        false => address.clone(),
    }));
    names
}

/// Tracks the domains in use, because Envoy rejects a configuration in which two virtual hosts share a domain.
struct Domains {
    used: BTreeSet<String>,
    /// Fully qualified service names, which no other host may use as an alias.
    qualified_names: BTreeSet<String>,
}

impl Domains {
    fn new(groups: &[Group]) -> Domains {
        let services = groups.iter().flat_map(|group| &group.services);
        Domains {
            used: BTreeSet::new(),
            qualified_names: services.map(|(service, _)| service.host.clone()).collect(),
        }
    }

    fn claim(&mut self, host: &str, candidates: Vec<String>) -> Vec<String> {
        let mut candidates = candidates;
        candidates.retain(|name| {
            (name == host || !self.qualified_names.contains(name)) && self.used.insert(name.clone())
        });
        candidates
    }
}

/// Builds the catch-all virtual host for unknown hosts, according to the outbound traffic policy.
fn catch_all(scope: &Scope, port: u32) -> pb::VirtualHost {
    let (name, action) = match scope.allow_any {
        true => {
            let mut action = to_cluster(fallthrough(scope, port));
            action.timeout = no_timeout();
            action::bound_grpc_timeout(&mut action);
            ("allow_any", pb::route::Action::Route(action))
        }
        false => (
            "block_all",
            pb::route::Action::DirectResponse(pb::DirectResponseAction {
                status: 502,
                ..pb::DirectResponseAction::default()
            }),
        ),
    };

    let mut metadata: Option<core::Metadata> = None;
    if let Some(sidecar) = &scope.sidecar
        && sidecar.spec.outbound_traffic_policy.is_some()
    {
        let key = ObjectKey::of(&sidecar.metadata);
        let reference = crate::reference("Sidecar", &key);
        trireme_proxy_xds::metadata::set_object(&mut metadata, &reference);
    }

    pb::VirtualHost {
        name: name.to_owned(),
        domains: vec!["*".to_owned()],
        routes: vec![pb::Route {
            name: name.to_owned(),
            r#match: Some(matching::match_any()),
            metadata: metadata.clone(),
            action: Some(action),
            ..pb::Route::default()
        }],
        include_request_attempt_count: true,
        metadata,
        ..pb::VirtualHost::default()
    }
}

/// Returns the cluster for traffic to unknown destinations on this port.
pub fn fallthrough(scope: &Scope, port: u32) -> String {
    match &scope.egress_proxy {
        _ if !scope.allow_any => BLACK_HOLE.to_owned(),
        None => PASSTHROUGH.to_owned(),
        Some(proxy) => {
            let to = proxy.port.as_ref().map_or(port, |port| port.number);
            cluster_name::outbound(to, &proxy.subset, &proxy.host)
        }
    }
}
