//! Generates the listeners and routes of gateway proxies from the servers that [`crate::gateway`] resolves.

mod api_hosts;
mod binding;
mod ingress_hosts;
mod isolation;
mod routes;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::authorization::{TcpPort, network_filters};
use crate::gateway::{Server, Traffic, ingress, is_tls_passthrough, servers, terminates_tls};
use crate::listener::{
    Chain, ManagerOptions, Routes, manager, name, proxy_protocol, tls_inspector, weighted,
};
use crate::listener_class::ListenerClass;
use crate::ownership::{self, GatewayOwners};
use crate::proto::{core, http, listener as pb};
use crate::protocol::{Protocol, Treatment};
use crate::resource::Resource;
use crate::route::Context;
use crate::routing::{Routing, RoutingIndex};
use crate::scope::Scope;
use crate::server_tls;
use crate::view::View;
use crate::workload::Workload;

pub use routes::{route_names, routes};

use binding::routings;
use isolation::Receiver;

pub fn listeners(
    view: &View,
    index: &RoutingIndex,
    scope: &Scope,
    workload: &Workload,
) -> Vec<Resource> {
    let owners = ownership::enforced(view, workload);
    let mut listeners = Vec::new();
    for ((bind, port), servers) in servers(view, workload) {
        let mut metadata = None;
        if let [only] = servers.as_slice()
            && let Some(reference) = &only.reference
        {
            trireme_proxy_xds::metadata::set_object(&mut metadata, reference);
        }

        let candidates: Vec<(Receiver, Chain)> = servers
            .iter()
            .flat_map(|server| chains_of(view, index, scope, workload, server, &owners))
            .collect();
        let tls = servers
            .iter()
            .any(|server| server.traffic() == Traffic::Tls);
        let chains = isolation::chains(view, &owners, port, tls, &candidates);
        if chains.is_empty() {
            // Omit a listener without filter chains, since it could not handle any connection.
            continue;
        }

        let mut listener = pb::Listener {
            name: name(&bind, port),
            address: Some(crate::proto::address(&bind, port)),
            traffic_direction: core::TrafficDirection::Outbound as i32,
            metadata,
            ..pb::Listener::default()
        };
        let topology = &view.mesh.default_config.gateway_topology;
        if topology.proxy_protocol.is_some() || view.overrides(workload).proxy_protocol {
            listener.listener_filters.push(proxy_protocol());
        }
        if tls {
            listener.listener_filters.push(tls_inspector());
        }
        listener.filter_chains = chains.into_iter().map(Chain::build).collect();
        listeners.push(listener);
    }
    crate::listener::finish(view, workload, ListenerClass::Gateway, listeners)
}

fn chains_of(
    view: &View,
    index: &RoutingIndex,
    scope: &Scope,
    workload: &Workload,
    server: &Server,
    owners: &GatewayOwners,
) -> Vec<(Receiver, Chain)> {
    let bind = server.bind.as_str();
    let port = server.port;
    let receiver = match server.gateway.as_str() {
        ingress::NAME => Receiver::Ingresses,
        _ => Receiver::Gateway(server.source.key.namespace.clone()),
    };
    let mut metadata = None;
    if let Some(reference) = &server.reference {
        trireme_proxy_xds::metadata::set_object(&mut metadata, reference);
    }

    let names: Vec<String> = server.hosts.iter().map(|(_, host)| host.clone()).collect();
    let with_manager = |stat_prefix: String| {
        let manager = manager(
            view,
            ManagerOptions {
                class: ListenerClass::Gateway,
                stat_prefix,
                routes: Routes::Rds(server.route_name.clone()),
                protocol: server.protocol,
                port,
                workload,
            },
        );
        vec![http(&manager)]
    };
    if server.protocol.treatment() == Treatment::Http {
        let chain = Chain {
            filters: with_manager(format!("outbound_{}", name(bind, port))),
            ..Chain::default()
        };
        return vec![(receiver, chain)];
    }

    let gateways = BTreeSet::from([server.gateway.clone()]);
    let context = Context {
        view,
        scope,
        workload,
        gateways: &gateways,
        port: server.number,
        tls: server.server.tls.is_some(),
    };
    if server.listener.is_some() && server.protocol != Protocol::Https {
        return api_hosts::chains(&context, server, owners);
    }
    if is_tls_passthrough(&server.server) {
        return sni_chains(&context, index, server, owners);
    }

    let transport_socket = match (&server.certificate, &server.server.tls) {
        (Some(secret), _) => Some(server_tls::with_certificate(view, secret, true)),
        (None, Some(settings)) => {
            match server_tls::downstream(view, settings, server.protocol == Protocol::Https) {
                Some(socket) => Some(socket),
                None => return Vec::new(),
            }
        }
        (None, None) => None,
    };
    if server.protocol == Protocol::Https && terminates_tls(&server.server) {
        let chain = Chain {
            server_names: names,
            filters: with_manager(match server.server.name.as_str() {
                "" => format!("outbound_{}", name(bind, port)),
                name => name.to_owned(),
            }),
            metadata,
            transport_socket,
            ..Chain::default()
        };
        return vec![(receiver, chain)];
    }

    let Some((routing, filter)) = tcp_route(&context, index, server, owners) else {
        return Vec::new();
    };
    let mut metadata = None;
    trireme_proxy_xds::metadata::set_object(&mut metadata, &routing.reference);

    let chain = Chain {
        server_names: match transport_socket.is_some() {
            true => names,
            false => Vec::new(),
        },
        filters: network_filters(view, workload, TcpPort::of_gateway(server.port), filter),
        metadata,
        transport_socket,
        ..Chain::default()
    };
    vec![(Receiver::Route(routing.key.namespace.clone()), chain)]
}

/// Returns the first TCP route that matches this server.
fn tcp_route<'a>(
    context: &Context<'_>,
    index: &'a RoutingIndex,
    server: &Server,
    owners: &GatewayOwners,
) -> Option<(&'a Arc<Routing>, pb::Filter)> {
    for routing in routings(index, server, context.workload) {
        let permits =
            |host| owners.permits(context.view, &routing.key.namespace, host, server.port);
        if !server.connection_hosts().into_iter().all(permits) {
            continue;
        }
        for route in routing
            .spec
            .tcp
            .iter()
            .filter(|route| !route.route.is_empty())
        {
            let mut matches = route.r#match.iter();
            let applies = route.r#match.is_empty()
                || matches.any(|matched| {
                    (matched.port == 0 || matched.port == server.number)
                        && (matched.gateways.is_empty()
                            || matched.gateways.contains(&server.gateway))
                });
            if applies {
                let prefix = format!("{}.{}", routing.key.name, routing.key.namespace);
                return Some((routing, weighted(context, &route.route, &prefix)));
            }
        }
    }
    None
}

fn sni_chains(
    context: &Context<'_>,
    index: &RoutingIndex,
    server: &Server,
    owners: &GatewayOwners,
) -> Vec<(Receiver, Chain)> {
    let mut chains = Vec::new();
    for routing in routings(index, server, context.workload) {
        for route in routing
            .spec
            .tls
            .iter()
            .filter(|route| !route.route.is_empty())
        {
            for matched in &route.r#match {
                let applies = (matched.port == 0 || matched.port == server.number)
                    && (matched.gateways.is_empty() || matched.gateways.contains(&server.gateway));
                let namespace = &routing.key.namespace;
                let permits =
                    |name: &str| owners.permits(context.view, namespace, name, server.port);
                let mut server_names = matched.sni_hosts.clone();
                server_names.retain(|name| permits(name));

                // Skip this TLS route match if host ownership leaves it with no SNI hosts, because a filter chain
                // without server names would match every connection. A match that never listed SNI hosts is kept only
                // if its namespace may use the host `*`.
                let is_denied =
                    server_names.is_empty() && !(matched.sni_hosts.is_empty() && permits("*"));
                if !applies || is_denied {
                    continue;
                }

                let prefix = format!("{}.{}", routing.key.name, routing.key.namespace);
                let mut metadata = None;
                trireme_proxy_xds::metadata::set_object(&mut metadata, &routing.reference);
                let chain = Chain {
                    server_names,
                    filters: network_filters(
                        context.view,
                        context.workload,
                        TcpPort::of_gateway(server.port),
                        weighted(context, &route.route, &prefix),
                    ),
                    metadata,
                    ..Chain::default()
                };
                chains.push((Receiver::Route(namespace.clone()), chain));
            }
        }
    }
    chains
}
