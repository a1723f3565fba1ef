//! Inbound listeners of a sidecar.

use trireme_proxy_xds::metadata::UNREACHED_HEADER;

use super::{
    Chain, INBOUND_PORT, ManagerOptions, Routes, VIRTUAL_INBOUND, base, detection_timeout,
    http_inspector, listener_filters, manager, name, original_destination, single, tls_inspector,
};
use crate::app_unreachable;
use crate::authorization::{TcpPort, network_filters};
use crate::cluster_name::{self, BLACK_HOLE, INBOUND_PASSTHROUGH};
use crate::inbound_port::{InboundPort, inbound_ports};
use crate::listener_class::ListenerClass;
use crate::mtls::{self, Mode};
use crate::proto::{boolean, core, edit, http, kind, listener as pb, no_timeout, route};
use crate::protocol::{Protocol, Treatment};
use crate::resource::Resource;
use crate::scope::Scope;
use crate::server_tls;
use crate::service::ANY_ADDRESS;
use crate::view::View;
use crate::workload::Workload;
use crate::workload_port::WorkloadPort;

/// A placeholder with port number 0. It stands for all inbound ports of a workload that no Service or Sidecar resource
/// declares.
const UNDECLARED_PORT: TcpPort = TcpPort {
    port: 0,
    detects_http: true,
};

/// Returns a sidecar's inbound listeners. The `virtualInbound` listener receives all intercepted traffic. There is also
/// one listener for each port that a Sidecar resource binds directly, without interception.
pub fn inbound(view: &View, scope: &Scope, workload: &Workload) -> Vec<Resource> {
    let ports = inbound_ports(view, scope, workload);
    let mut listeners = vec![virtual_inbound(view, workload, &ports)];
    for port in ports.iter().filter(|port| port.bind.is_some()) {
        let listener = bound_listener(view, workload, port);
        if !listener.filter_chains.is_empty() {
            listeners.push(listener);
        }
    }
    super::finish(view, workload, ListenerClass::Inbound, listeners)
}

fn virtual_inbound(view: &View, workload: &Workload, ports: &[InboundPort]) -> pb::Listener {
    let mut chains = vec![
        // Drop connections whose destination is the sidecar's own inbound port. Forwarding them would loop forever.
        Chain {
            name: "virtualInbound-blackhole".to_owned(),
            destination_port: Some(INBOUND_PORT),
            filters: vec![single(view, BLACK_HOLE)],
            ..Chain::default()
        },
    ];
    let undeclared = PortFilters {
        name: "virtualInbound-catchall-http".to_owned(),
        port: None,
        http: Some(vec![http(&passthrough_manager(view, workload))]),
        tcp: Some(network_filters(
            view,
            workload,
            UNDECLARED_PORT,
            single(view, INBOUND_PASSTHROUGH),
        )),
        metadata: None,
    };

    let default_mode = mode(view, workload, 0);
    chains.extend(undeclared.chains(view, default_mode));
    for port in ports.iter().filter(|port| port.bind.is_none()) {
        chains.extend(port_chains(view, workload, port));
    }

    let default_chain = Chain {
        name: VIRTUAL_INBOUND.to_owned(),
        filters: network_filters(
            view,
            workload,
            UNDECLARED_PORT,
            single(view, INBOUND_PASSTHROUGH),
        ),
        ..Chain::default()
    };
    let mut listener = base(
        VIRTUAL_INBOUND,
        ANY_ADDRESS,
        INBOUND_PORT,
        core::TrafficDirection::Inbound,
    );
    listener.listener_filters = vec![original_destination()];
    if chains.iter().any(|chain| chain.tls.is_some()) {
        listener.listener_filters.push(tls_inspector());
    }

    listener.listener_filters.push(inspector(&chains));
    listener.listener_filters_timeout = detection_timeout(&view.mesh);
    listener.filter_chains = chains.into_iter().map(Chain::build).collect();
    listener.default_filter_chain = (default_mode != Mode::Strict).then(|| default_chain.build());
    listener
}

fn mode(view: &View, workload: &Workload, port: u32) -> Mode {
    mtls::mode_at(view, WorkloadPort::of(view, workload, port))
}

/// The network filters for one inbound port of a sidecar. A port has HTTP filters, TCP filters, or both. If it has
/// both, protocol detection chooses between them.
struct PortFilters {
    name: String,
    port: Option<u32>,
    http: Option<Vec<pb::Filter>>,
    tcp: Option<Vec<pb::Filter>>,
    metadata: Option<core::Metadata>,
}

impl PortFilters {
    /// Returns the port's filter chains for an mTLS mode. A TLS connection that is not mesh mTLS is passed through, for
    /// the application to terminate.
    fn chains(self, view: &View, mode: Mode) -> Vec<Chain> {
        let chain = |filters: &[pb::Filter]| Chain {
            name: self.name.clone(),
            destination_port: self.port,
            filters: filters.to_vec(),
            metadata: self.metadata.clone(),
            ..Chain::default()
        };
        let both = self.http.is_some() && self.tcp.is_some();
        let mut chains = Vec::new();
        if mode != Mode::Plain {
            let strict = mode == Mode::Strict;
            let terminating = |filters: &[pb::Filter], http: bool| Chain {
                tls: Some(match (http, strict) {
                    (true, _) if both => &mtls::HTTP_ALPN,
                    (_, true) => &[],
                    (true, false) => &mtls::ISTIO_ALPN,
                    (false, false) => &mtls::TCP_ALPN,
                }),
                transport_socket: Some(mtls::downstream(view, http)),
                ..chain(filters)
            };
            if let Some(mut filters) = self.http.clone() {
                for filter in &mut filters {
                    edit(filter, app_unreachable::mark_local_replies);
                }
                chains.push(terminating(&filters, true));
            }
            chains.extend(self.tcp.iter().map(|filters| terminating(filters, false)));
            if strict {
                if self.port.is_some() {
                    // Reject clients that do not use mTLS.
                    chains.push(chain(&[single(view, BLACK_HOLE)]));
                }
                return chains;
            }
            chains.extend(self.tcp.iter().map(|filters| Chain {
                tls: Some(&[]),
                ..chain(filters)
            }));
        }

        chains.extend(self.http.iter().map(|filters| Chain {
            plain_http: both,
            ..chain(filters)
        }));

        // Add the catch-all TCP filter chain only for a declared port. On ports that no Service or Sidecar declares,
        // the listener's default filter chain handles the remaining traffic.
        let tcp_filters = self.tcp.iter().filter(|_| self.port.is_some());
        chains.extend(tcp_filters.map(|filters| chain(filters)));
        chains
    }
}

/// Returns the HTTP inspector, disabled on ports whose protocol is declared.
fn inspector(chains: &[Chain]) -> pb::ListenerFilter {
    use pb::listener_filter_chain_match_predicate::{MatchSet, Rule};
    let mut declared_ports: Vec<u32> = chains
        .iter()
        .filter_map(|chain| chain.destination_port)
        .collect();
    declared_ports.sort_unstable();
    declared_ports.dedup();
    declared_ports.retain(|port| {
        let mut on_port = chains
            .iter()
            .filter(|chain| chain.destination_port == Some(*port));
        !on_port.any(|chain| chain.plain_http)
    });

    let mut rules: Vec<pb::ListenerFilterChainMatchPredicate> = declared_ports
        .into_iter()
        .filter_map(|port| i32::try_from(port).ok())
        .map(|port| pb::ListenerFilterChainMatchPredicate {
            rule: Some(Rule::DestinationPortRange(kind::Int32Range {
                start: port,
                end: port + 1,
            })),
        })
        .collect();
    let mut filter = http_inspector();
    filter.filter_disabled = match rules.len() {
        0 => None,
        1 => rules.pop(),
        _ => Some(pb::ListenerFilterChainMatchPredicate {
            rule: Some(Rule::OrMatch(MatchSet { rules })),
        }),
    };
    filter
}

fn bound_listener(view: &View, workload: &Workload, port: &InboundPort) -> pb::Listener {
    let bind = port.bind.as_deref().unwrap_or(ANY_ADDRESS);
    let mut chains = port_chains(view, workload, port);
    for chain in &mut chains {
        // This listener serves only one port, so its filter chains do not need to match on the destination port.
        chain.destination_port = None;
    }
    let mut listener = base(
        &name(bind, port.number),
        bind,
        port.number,
        core::TrafficDirection::Inbound,
    );
    listener.listener_filters = listener_filters(&chains);
    listener.listener_filters_timeout = match listener.listener_filters.is_empty() {
        true => no_timeout(),
        false => detection_timeout(&view.mesh),
    };
    listener.filter_chains = chains.into_iter().map(Chain::build).collect();
    listener
}

fn port_chains(view: &View, workload: &Workload, port: &InboundPort) -> Vec<Chain> {
    let mut metadata = None;
    if let Some(reference) = &port.reference {
        trireme_proxy_xds::metadata::set_object(&mut metadata, reference);
    }
    let is_http = port.protocol.treatment() == Treatment::Http;
    let transport_socket = match &port.tls {
        None => None,
        Some(settings) => match server_tls::downstream(view, settings, is_http) {
            Some(socket) => Some(socket),
            // The Sidecar resource requests TLS termination on this port, but there is no certificate. Generate no
            // filter chains for the port.
            None => return Vec::new(),
        },
    };

    let treatment = port.protocol.treatment();
    let tcp_filters = single(view, &cluster_name::inbound(port.number));
    let tcp_port = TcpPort {
        port: port.number,
        detects_http: treatment == Treatment::Auto,
    };
    let tcp_filters = network_filters(view, workload, tcp_port, tcp_filters);
    let port_filters = PortFilters {
        name: name(ANY_ADDRESS, port.number),
        port: Some(port.number),
        http: matches!(treatment, Treatment::Http | Treatment::Auto)
            .then(|| vec![http(&port_manager(view, workload, port))]),
        tcp: matches!(treatment, Treatment::Tcp | Treatment::Auto).then_some(tcp_filters),
        metadata,
    };
    if transport_socket.is_none() {
        return port_filters.chains(view, mode(view, workload, port.number));
    }

    // The Sidecar's own TLS settings replace mesh mTLS on this port.
    let mut chains = port_filters.chains(view, Mode::Plain);
    for chain in &mut chains {
        chain.transport_socket.clone_from(&transport_socket);
    }
    chains
}

fn port_manager(
    view: &View,
    workload: &Workload,
    port: &InboundPort,
) -> crate::proto::hcm::HttpConnectionManager {
    let cluster = cluster_name::inbound(port.number);
    let host = port
        .services
        .first()
        .map(|service| service.host.clone())
        .unwrap_or_default();
    let grpc = matches!(port.protocol, Protocol::Grpc | Protocol::GrpcWeb);
    let operation = format!("{host}:{}/*", port.service_port);
    let routes = local_routes(
        &cluster,
        &format!("inbound|http|{}", port.service_port),
        crate::route::inbound_route(cluster.clone(), operation, grpc),
        view,
        workload,
    );
    build(view, workload, port.number, port.protocol, routes)
}

fn passthrough_manager(
    view: &View,
    workload: &Workload,
) -> crate::proto::hcm::HttpConnectionManager {
    let routes = local_routes(
        INBOUND_PASSTHROUGH,
        "inbound|http|0",
        crate::route::inbound_route(
            INBOUND_PASSTHROUGH.to_owned(),
            format!("{INBOUND_PASSTHROUGH}/*"),
            false,
        ),
        view,
        workload,
    );
    build(view, workload, 0, Protocol::Http, routes)
}

fn build(
    view: &View,
    workload: &Workload,
    port: u32,
    protocol: Protocol,
    routes: route::RouteConfiguration,
) -> crate::proto::hcm::HttpConnectionManager {
    manager(
        view,
        ManagerOptions {
            class: ListenerClass::Inbound,
            stat_prefix: format!("inbound_{}", name(ANY_ADDRESS, port)),
            routes: Routes::Inline(routes),
            protocol,
            port,
            workload,
        },
    )
}

fn local_routes(
    name: &str,
    host: &str,
    to: route::Route,
    view: &View,
    workload: &Workload,
) -> route::RouteConfiguration {
    let mut routes = route::RouteConfiguration {
        name: name.to_owned(),
        virtual_hosts: vec![route::VirtualHost {
            name: host.to_owned(),
            domains: vec!["*".to_owned()],
            routes: vec![to],
            ..route::VirtualHost::default()
        }],
        validate_clusters: boolean(false),
        response_headers_to_remove: vec![UNREACHED_HEADER.to_owned()],
        ..route::RouteConfiguration::default()
    };
    crate::filters::routes(
        view,
        workload,
        crate::filters::Context::SidecarInbound,
        &mut routes,
    );
    routes
}
