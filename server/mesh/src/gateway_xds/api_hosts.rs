//! Builds the virtual hosts and SNI filter chains of Gateway API listeners. Each hostname belongs to the listener that
//! matches it most specifically. Within that listener, the most specific route takes precedence.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use trireme_model::istio::gateway_api::{Gateway, Listener};

use super::isolation::Receiver;
use crate::authorization::{TcpPort, network_filters};
use crate::gateway::Server;
use crate::gateway::api::attachment::{attached, listener_of};
use crate::gateway::api::hostname;
use crate::listener::{Chain, to_route_backends};
use crate::ownership::GatewayOwners;
use crate::proto::route as pb;
use crate::route::{Context, api_rule, is_catch_all, match_any, respond_with};
use crate::scope::Scope;
use crate::view::View;
use crate::workload::Workload;
use crate::{host, server_tls};

/// Returns the hostnames of all listeners on the same port as `listener`, including its own.
fn hostnames_on_port<'a>(
    gateway: &'a Gateway,
    listener: &Listener,
) -> impl Iterator<Item = &'a str> {
    gateway
        .spec
        .listeners
        .iter()
        .filter(|other| other.port == listener.port)
        .map(hostname)
}

fn owns(gateway: &Gateway, listener: &Listener, name: &str) -> bool {
    let covering =
        hostnames_on_port(gateway, listener).filter(|pattern| host::covers(pattern, name));
    covering.min_by(|one, other| host::by_specificity(one, other)) == Some(hostname(listener))
}

/// Builds the Envoy routes for Gateway API listeners, keyed by hostname. Each value holds the routes in precedence
/// order, and the namespaces that define those routes. All of `servers` must share one route configuration.
pub fn hosts(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    servers: &[Server],
    owners: &GatewayOwners,
) -> BTreeMap<String, (Vec<pb::Route>, BTreeSet<String>)> {
    let mut hosts: BTreeMap<String, (Vec<pb::Route>, BTreeSet<String>)> = BTreeMap::new();
    let port = servers.first().map_or(0, |server| server.port);
    let permits = |namespace: &str, host: &str| owners.permits(view, namespace, host, port);
    let mut candidates = Vec::new();
    for (gateway, listener) in servers
        .iter()
        .filter_map(|server| listener_of(view, server))
    {
        let tls = listener.tls.is_some();
        let context = Context {
            view,
            scope,
            workload,
            gateways: &Default::default(),
            port: listener.port,
            tls,
        };
        if permits(gateway.namespace(), hostname(listener)) {
            hosts.entry(hostname(listener).to_owned()).or_default();
        }

        for other in
            hostnames_on_port(gateway, listener).filter(|other| tls && *other != hostname(listener))
        {
            // This hostname belongs to another TLS listener on the same port. A request for it can only arrive here if
            // the client reused a connection that it opened for this listener. Return 421 (Misdirected Request), which
            // makes the client open a new connection.
            let misdirected = pb::Route {
                r#match: Some(match_any()),
                ..respond_with(421)
            };
            hosts.insert(other.to_owned(), (vec![misdirected], BTreeSet::new()));
        }

        for (route, mut names) in attached(view, gateway, listener) {
            names.retain(|name| permits(route.object.namespace(), name));
            for name in names.iter().filter(|name| owns(gateway, listener, name)) {
                hosts.entry((*name).to_owned()).or_default();
            }
            candidates.push((
                gateway,
                listener,
                route,
                names,
                api_rule::routes(route, &context),
            ));
        }
    }

    for (name, (routes, namespaces)) in &mut hosts {
        let mut found = Vec::new();
        for (gateway, listener, route, names, generated) in &candidates {
            let covering = names.iter().filter(|pattern| host::covers(pattern, name));
            let best = covering
                .map(|pattern| (!host::is_wildcard(pattern), pattern.len()))
                .max();
            let namespace = route.object.namespace();
            if best.is_some() && owns(gateway, listener, name) && permits(namespace, name) {
                namespaces.insert(namespace.to_owned());
                found.extend(generated.iter().map(|(rank, one)| {
                    ((Reverse((best, *rank)), route.object.creation_order()), one)
                }));
            }
        }
        found.sort_by_key(|(precedence, _)| *precedence);
        for (_, one) in found {
            routes.push(one.clone());
            if one.r#match.as_ref().is_some_and(is_catch_all) {
                break;
            }
        }
    }
    hosts
}

/// Returns a filter chain for each hostname of a server's TLSRoutes.
pub fn chains(
    context: &Context<'_>,
    server: &Server,
    owners: &GatewayOwners,
) -> Vec<(Receiver, Chain)> {
    let view = context.view;
    let Some((gateway, listener)) = listener_of(view, server) else {
        return Vec::new();
    };
    let mut chains = Vec::new();
    for (route, names) in attached(view, gateway, listener) {
        let last = to_route_backends(route, context);
        let mut chain = Chain {
            filters: network_filters(
                view,
                context.workload,
                TcpPort::of_gateway(server.port),
                last,
            ),
            transport_socket: server
                .certificate
                .as_ref()
                .map(|secret| server_tls::with_certificate(context.view, secret, false)),
            ..Chain::default()
        };
        trireme_proxy_xds::metadata::set_object(&mut chain.metadata, &route.reference());
        let owned = names
            .into_iter()
            .filter(|name| owns(gateway, listener, name));
        let namespace = route.object.namespace();
        for name in owned.filter(|name| owners.permits(view, namespace, name, server.port)) {
            let sni_chain = Chain {
                server_names: Vec::from_iter(server.protocol.is_tls().then(|| name.to_owned())),
                ..chain.clone()
            };
            chains.push((Receiver::Route(namespace.to_owned()), sni_chain));
        }
    }
    chains
}
