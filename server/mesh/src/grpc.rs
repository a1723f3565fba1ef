//! Proxyless gRPC: configuration for gRPC's built-in xDS client.
//!
//! A client dials `xds:///HOST:PORT`. The listener named `HOST:PORT` refers to the route configuration of that service
//! port, and the route configuration refers to the port's clusters. gRPC supports round robin and ring hash load
//! balancing, and requires locality weights.

use std::collections::BTreeSet;

use crate::proto::{self, address, ads, core, extensions, hcm, http_filter, listener, route as pb};
use crate::protocol::{Protocol, Treatment};
use crate::resource::Resource;
use crate::scope::Scope;
use crate::service::{Port, Resolution, Service};
use crate::view::View;
use crate::workload::Workload;
use crate::{cluster_name, host, route};

/// Returns the service ports that can carry gRPC.
fn ports(scope: &Scope) -> impl Iterator<Item = (&Service, &Port)> {
    let services = scope
        .services
        .values()
        .filter(|service| service.resolution != Resolution::Alias);
    services.flat_map(|service| {
        let ports = service
            .ports
            .iter()
            .filter(|port| port.protocol != Protocol::Udp);
        let ports = ports.filter(|port| port.protocol.treatment() != Treatment::None);
        ports.map(move |port| (service.as_ref(), port))
    })
}

/// Returns the xDS API listeners for a proxyless gRPC client: one for each `HOST:PORT` name under which the client can
/// dial a service.
pub fn listeners(scope: &Scope) -> Vec<Resource> {
    let mut listeners = Vec::new();
    for (service, port) in ports(scope) {
        let routes = cluster_name::outbound(port.number, "", &service.host);
        let manager = hcm::HttpConnectionManager {
            http_filters: vec![
                http_filter(
                    "envoy.filters.http.fault",
                    &extensions::filters::http::fault::v3::HttpFault::default(),
                ),
                http_filter(
                    proto::ROUTER_FILTER,
                    &extensions::filters::http::router::v3::Router::default(),
                ),
            ],
            route_specifier: Some(hcm::http_connection_manager::RouteSpecifier::Rds(
                hcm::Rds {
                    config_source: Some(ads()),
                    route_config_name: routes,
                },
            )),
            ..hcm::HttpConnectionManager::default()
        };

        let api = trireme_proxy_xds::pack(&manager);
        let mut names = vec![service.host.clone()];
        names.extend(host::aliases(&service.host, &scope.key.namespace));
        for name in names {
            let name = format!("{name}:{}", port.number);
            let listener = listener::Listener {
                name: name.clone(),
                address: Some(address(service.address(), port.number)),
                traffic_direction: core::TrafficDirection::Outbound as i32,
                api_listener: Some(listener::ApiListener {
                    api_listener: Some(api.clone()),
                }),
                ..listener::Listener::default()
            };
            listeners.push(Resource::new(name, &listener));
        }
    }

    listeners.sort_by(|one, other| one.name.cmp(&other.name));
    listeners.dedup_by(|one, other| one.name == other.name);
    listeners
}

pub fn route_names(scope: &Scope) -> BTreeSet<String> {
    ports(scope)
        .map(|(service, port)| cluster_name::outbound(port.number, "", &service.host))
        .collect()
}

/// Returns the route configuration of one service port for a proxyless gRPC client. The route configuration has the
/// same `name` as the port's cluster: `outbound|PORT||HOST`.
pub fn routes(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    name: &str,
) -> pb::RouteConfiguration {
    let hosts = match cluster_name::parse_outbound(name) {
        Some((port, "", host)) => route::service_virtual_hosts(view, scope, workload, host, port),
        _ => Vec::new(),
    };
    pb::RouteConfiguration {
        name: name.to_owned(),
        virtual_hosts: hosts,
        ..pb::RouteConfiguration::default()
    }
}
