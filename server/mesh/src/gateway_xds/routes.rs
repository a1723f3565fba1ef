//! Generates gateway route configurations (RDS). Routes for the same host are merged in this order: VirtualServices,
//! Ingresses, HTTPRoutes.

use std::collections::{BTreeMap, BTreeSet};

use super::binding::{routings, shared_hosts};
use super::ingress_hosts::{self, Host};
use super::{api_hosts, isolation};
use crate::gateway::{Server, ingress, servers};
use crate::ownership;
use crate::proto::route as pb;
use crate::route::{Context, configuration, is_catch_all, routes as routes_of};
use crate::routing::RoutingIndex;
use crate::scope::Scope;
use crate::view::View;
use crate::workload::Workload;

/// Returns the names of the route configurations that a gateway's listeners refer to.
pub fn route_names(
    view: &View,
    _: &RoutingIndex,
    _: &Scope,
    workload: &Workload,
) -> BTreeSet<String> {
    servers(view, workload)
        .into_values()
        .flatten()
        .filter(Server::has_http_routes)
        .map(|server| server.route_name)
        .collect()
}

/// Builds the route configuration `name` from all Gateway servers that use it. VirtualServices for the same host are
/// merged oldest first, with catch-all routes moved to the end.
pub fn routes(
    view: &View,
    index: &RoutingIndex,
    scope: &Scope,
    workload: &Workload,
    name: &str,
) -> pb::RouteConfiguration {
    let servers: Vec<Server> = servers(view, workload)
        .into_values()
        .flatten()
        .filter(|server| server.has_http_routes() && server.route_name == name)
        .collect();
    let owners = ownership::enforced(view, workload);
    let mut hosts: BTreeMap<String, pb::VirtualHost> = BTreeMap::new();

    // The namespaces that have routes in each virtual host.
    let mut receivers: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    // A VirtualService that is bound to two servers of a Gateway contributes its routes only once.
    let mut added: BTreeSet<(String, String)> = BTreeSet::new();
    for server in &servers {
        let redirects = server
            .server
            .tls
            .as_ref()
            .is_some_and(|tls| tls.https_redirect);
        let gateways = BTreeSet::from([server.gateway.clone()]);
        let context = Context {
            view,
            scope,
            workload,
            gateways: &gateways,
            port: server.number,
            tls: server.server.tls.is_some() && !redirects,
        };
        for routing in routings(index, server, workload) {
            let routes = routes_of(routing, &context);
            if routes.is_empty() {
                continue;
            }
            for host in shared_hosts(server, routing) {
                let namespace = &routing.key.namespace;
                if !owners.permits(view, namespace, &host, server.port) {
                    continue;
                }
                receivers
                    .entry(host.clone())
                    .or_default()
                    .insert(namespace.clone());
                let vhost = hosts.entry(host.clone());
                let vhost = vhost.or_insert_with(|| virtual_host(&host, server.number));
                if added.insert((routing.key.to_string(), host)) {
                    if vhost.metadata.is_none() {
                        let metadata = &mut vhost.metadata;
                        trireme_proxy_xds::metadata::set_object(metadata, &routing.reference);
                    }
                    vhost.routes.extend(routes.iter().cloned());
                }
                if redirects {
                    vhost.require_tls = pb::virtual_host::TlsRequirementType::All as i32;
                }
            }
        }

        if redirects {
            for (_, host) in &server.hosts {
                let vhost = hosts.entry(host.clone());
                let vhost = vhost.or_insert_with(|| {
                    let mut redirect_only = virtual_host(host, server.number);
                    if let Some(reference) = &server.reference {
                        trireme_proxy_xds::metadata::set_object(
                            &mut redirect_only.metadata,
                            reference,
                        );
                    }
                    redirect_only
                });
                vhost.require_tls = pb::virtual_host::TlsRequirementType::All as i32;
            }
        }
    }

    if let Some(server) = servers
        .iter()
        .find(|server| server.gateway == ingress::NAME)
    {
        let context = Context {
            view,
            scope,
            workload,
            gateways: &BTreeSet::new(),
            port: server.number,
            tls: server.server.tls.is_some(),
        };
        for (host, built) in ingress_hosts::hosts(&context, &owners, server.port) {
            let Host {
                deep_subdomain_routes: subdomain_routes,
                mut routes,
                blocking_len: blocking_count,
                namespaces,
            } = built;
            receivers
                .entry(host.clone())
                .or_default()
                .extend(namespaces);
            let is_new = !hosts.contains_key(&host);
            let vhost = hosts.entry(host.clone());
            // `subdomain_routes` make an Ingress wildcard host match only one DNS label. Add them only if no
            // VirtualService has already created this virtual host, because a VirtualService wildcard matches
            // subdomains at any depth.
            let vhost = vhost.or_insert_with(|| pb::VirtualHost {
                routes: subdomain_routes,
                metadata: routes.first().and_then(|route| route.metadata.clone()),
                ..virtual_host(&host, server.number)
            });
            if !is_new {
                // The first `blocking_count` Ingress routes include the routes that deny a path with 403. Put them
                // before the VirtualService routes, so that no VirtualService can expose a denied path.
                vhost.routes.splice(0..0, routes.drain(..blocking_count));
            }
            vhost.routes.extend(routes);
        }
    }

    for (host, (routes, namespaces)) in api_hosts::hosts(view, scope, workload, &servers, &owners) {
        receivers
            .entry(host.clone())
            .or_default()
            .extend(namespaces);
        let vhost = hosts
            .entry(host.clone())
            .or_insert_with(|| virtual_host(&host, servers[0].number));
        vhost.routes.extend(routes);
    }

    if let Some(server) = servers.first() {
        for host in isolation::hosts_to_isolate(view, &owners, server.port, &receivers) {
            let empty_host = || virtual_host(host, server.number);
            hosts.entry(host.to_owned()).or_insert_with(empty_host);
        }
    }

    let mut hosts: Vec<pb::VirtualHost> = hosts.into_values().collect();
    for host in &mut hosts {
        host.routes
            .sort_by_key(|route| route.r#match.as_ref().is_some_and(is_catch_all));
    }

    if hosts.is_empty() {
        let number = servers.first().map_or(80, |server| server.number);
        let mut black_hole = virtual_host("*", number);
        black_hole.name = format!("blackhole:{number}");
        hosts.push(black_hole);
    }

    let mut configuration = configuration(name, hosts);
    crate::filters::routes(
        view,
        workload,
        crate::filters::Context::Gateway,
        &mut configuration,
    );
    configuration
}

fn virtual_host(host: &str, port: u32) -> pb::VirtualHost {
    pb::VirtualHost {
        name: format!("{host}:{port}"),
        domains: vec![host.to_owned()],
        include_request_attempt_count: true,
        ..pb::VirtualHost::default()
    }
}
