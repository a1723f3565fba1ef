//! Defines `ServicePort`, which describes one service port on a sidecar's outbound listener. Also builds the TCP and
//! TLS passthrough filter chains for such a port.

use std::sync::Arc;

use super::{Chain, tcp};
use crate::proto::{core, listener as pb};
use crate::protocol::Protocol;
use crate::route::Context;
use crate::routing::Routing;
use crate::service::{ANY_ADDRESS, Port, Service};
use crate::view::selects;
use crate::{host, ownership};

/// One port of a service, together with the address and port of the sidecar's outbound listener that handles its
/// traffic.
pub struct ServicePort<'a> {
    pub service: &'a Arc<Service>,
    pub port: &'a Port,
    /// The listener's port number.
    pub number: u32,
    pub protocol: Protocol,
    /// The bind address. `None` means the service's own address.
    pub bind: Option<String>,
    pub bound: bool,
    pub destinations: Vec<String>,
}

/// Returns the port's filter chains for opaque traffic, matched by SNI for TLS and by destination address otherwise.
pub fn tcp_chains(
    context: &Context<'_>,
    routings: &[Arc<Routing>],
    bind: &str,
    service_port: &ServicePort<'_>,
) -> Vec<Chain> {
    let view = context.view;
    let client = &context.workload.namespace;
    let host = &service_port.service.host;
    let matching = routings.iter().filter(|routing| {
        let mut hosts = routing.hosts.iter();
        hosts.any(|name| host::matches(name, host))
            && ownership::may_route(view, &routing.key.namespace, client, host)
    });
    let mut matching: Vec<&Arc<Routing>> = matching.collect();
    if matching.len() > 1 && ownership::prefers_own_route(view, client, host) {
        matching.sort_by_key(|routing| routing.key.namespace != *client);
    }
    match service_port.protocol.is_tls() {
        true => sni_chains(context, &matching, bind, service_port),
        false => address_chains(context, &matching, service_port),
    }
}

fn sni_chains(
    context: &Context<'_>,
    routings: &[&Arc<Routing>],
    bind: &str,
    service_port: &ServicePort<'_>,
) -> Vec<Chain> {
    let mut chains: Vec<Chain> = Vec::new();
    for routing in routings {
        for route in routing
            .spec
            .tls
            .iter()
            .filter(|route| !route.route.is_empty())
        {
            for matched in &route.r#match {
                let matches_gateway = matched.gateways.is_empty()
                    || matched
                        .gateways
                        .iter()
                        .any(|gateway| context.gateways.contains(gateway));
                let matches_port = matched.port == 0 || matched.port == context.port;
                let workload = context.workload;
                let matches_source = selects(&matched.source_labels, &workload.labels)
                    && (matched.source_namespace.is_empty()
                        || matched.source_namespace == workload.namespace);
                if !matches_gateway
                    || !matches_port
                    || !matches_source
                    || !may_capture(context, routing, &matched.destination_subnets)
                {
                    continue;
                }

                let mut server_names = matched.sni_hosts.clone();
                // Check host ownership only for a listener on the wildcard address. On a listener for the service's own
                // address, an SNI match cannot capture another service's connections.
                if bind == ANY_ADDRESS {
                    let namespace = &routing.key.namespace;
                    let client = &workload.namespace;
                    server_names
                        .retain(|name| ownership::may_route(context.view, namespace, client, name));
                    if server_names.is_empty() && !matched.sni_hosts.is_empty() {
                        continue;
                    }
                }

                let chain = Chain {
                    server_names,
                    destinations: match matched.destination_subnets.is_empty() {
                        true => service_port.destinations.clone(),
                        false => matched.destination_subnets.clone(),
                    },
                    filters: vec![tcp::weighted(context, &route.route, &stat_prefix(routing))],
                    metadata: source_metadata(&routing.reference),
                    ..Chain::default()
                };
                if !chains.iter().any(|existing| existing.conflicts(&chain)) {
                    chains.push(chain);
                }
            }
        }
    }

    if chains.is_empty() {
        let shared = bind == ANY_ADDRESS || !service_port.destinations.is_empty();
        chains.push(Chain {
            // If several services share the address, select by SNI.
            server_names: match shared {
                true => vec![service_port.service.host.clone()],
                false => Vec::new(),
            },
            destinations: service_port.destinations.clone(),
            filters: vec![default_tcp_proxy(context, service_port)],
            metadata: crate::cluster::service_reference(service_port.service)
                .and_then(|reference| source_metadata(&reference)),
            ..Chain::default()
        });
    }
    chains
}

fn address_chains(
    context: &Context<'_>,
    routings: &[&Arc<Routing>],
    service_port: &ServicePort<'_>,
) -> Vec<Chain> {
    let mut chains = Vec::new();
    for routing in routings {
        for route in routing
            .spec
            .tcp
            .iter()
            .filter(|route| !route.route.is_empty())
        {
            let mut subnets = Vec::new();
            let mut is_catch_all = route.r#match.is_empty();
            for matched in &route.r#match {
                let matches_gateway = matched.gateways.is_empty()
                    || matched
                        .gateways
                        .iter()
                        .any(|gateway| context.gateways.contains(gateway));
                let matches_port = matched.port == 0 || matched.port == context.port;
                let workload = context.workload;
                let matches_source = selects(&matched.source_labels, &workload.labels)
                    && (matched.source_namespace.is_empty()
                        || matched.source_namespace == workload.namespace);
                if !matches_gateway
                    || !matches_port
                    || !matches_source
                    || !may_capture(context, routing, &matched.destination_subnets)
                {
                    continue;
                }
                is_catch_all |= matched.destination_subnets.is_empty();
                subnets.extend(matched.destination_subnets.iter().cloned());
            }

            if !is_catch_all && subnets.is_empty() {
                continue;
            }
            chains.push(Chain {
                destinations: match is_catch_all {
                    true => service_port.destinations.clone(),
                    false => subnets,
                },
                filters: vec![tcp::weighted(context, &route.route, &stat_prefix(routing))],
                metadata: source_metadata(&routing.reference),
                ..Chain::default()
            });
            if is_catch_all {
                return chains;
            }
        }
    }

    chains.push(Chain {
        destinations: service_port.destinations.clone(),
        filters: vec![default_tcp_proxy(context, service_port)],
        metadata: crate::cluster::service_reference(service_port.service)
            .and_then(|reference| source_metadata(&reference)),
        ..Chain::default()
    });
    chains
}

fn may_capture(context: &Context<'_>, routing: &Routing, subnets: &[String]) -> bool {
    let namespace = &routing.key.namespace;
    let client = &context.workload.namespace;
    let mut subnets = subnets.iter();
    subnets.all(|subnet| ownership::may_capture(context.view, namespace, client, subnet))
}

fn default_tcp_proxy(context: &Context<'_>, service_port: &ServicePort<'_>) -> pb::Filter {
    let attached =
        context
            .scope
            .service_routes
            .attached(service_port.service, service_port.port, true);
    if let Some(oldest) = attached.first() {
        return tcp::to_route_backends(*oldest, context);
    }

    let port = match service_port.service.ports.as_slice() {
        [single] => single.number,
        _ => service_port.port.number,
    };
    tcp::to_service(context, port, "", &service_port.service.host)
}

fn stat_prefix(routing: &Routing) -> String {
    format!("{}.{}", routing.key.name, routing.key.namespace)
}

fn source_metadata(reference: &str) -> Option<core::Metadata> {
    let mut metadata = None;
    trireme_proxy_xds::metadata::set_object(&mut metadata, reference);
    metadata
}
