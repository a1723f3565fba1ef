//! Outbound listeners of a sidecar: `virtualOutbound`, which receives all intercepted traffic, and one listener per
//! destination address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use trireme_proxy_xds::metadata::{DNS_CAPTURE_PORT, DNS_LISTENER, set_dns_names};

use super::service_port::{ServicePort, tcp_chains};
use super::tcp::single;
use super::{
    Chain, ManagerOptions, OUTBOUND_PORT, Routes, VIRTUAL_OUTBOUND, base, detection_timeout,
    listener_filters, manager, name, unbound,
};
use crate::cluster_name::BLACK_HOLE;
use crate::endpoint::endpoints;
use crate::gateway_name::MESH_GATEWAY;
use crate::listener_class::ListenerClass;
use crate::ownership;
use crate::proto::{boolean, core, http, listener as pb, no_timeout};
use crate::protocol::{SERVER_FIRST_PORTS, Treatment};
use crate::resource::Resource;
use crate::route::{Context, fallthrough};
use crate::routing::Routing;
use crate::scope::{Egress, Scope};
use crate::service::{ANY_ADDRESS, Port, Service};
use crate::view::View;
use crate::workload::Workload;

/// The protocols that an outbound sidecar listener handles, based on the service ports that have been added to it so
/// far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListenerProtocol {
    Http,
    Tcp,
    /// The listener handles both HTTP and TCP, and uses protocol detection to choose for each connection.
    Either,
}

struct ListenerEntry {
    bind: String,
    port: u32,
    bound: bool,
    protocol: ListenerProtocol,
    chains: Vec<Chain>,
    /// True if a Sidecar egress listener that was processed earlier defined this listener. Later egress listeners
    /// cannot add filter chains to a locked listener.
    locked: bool,
}

type Entries = BTreeMap<(String, u32), ListenerEntry>;

/// Returns all outbound listeners of a sidecar, for the services that are visible to it (`scope`).
pub fn outbound(view: &View, scope: &Scope, workload: &Workload) -> Vec<Resource> {
    let gateways = BTreeSet::from([MESH_GATEWAY.to_owned()]);
    let mut entries = Entries::new();
    for egress in &scope.egress {
        match &egress.port {
            Some(_) => add_explicit_port(view, scope, workload, egress, &gateways, &mut entries),
            None => add_service_ports(view, scope, workload, egress, &gateways, &mut entries),
        }
    }
    let mut listeners = vec![virtual_outbound(view, scope)];
    listeners.extend(
        scope
            .key
            .overrides
            .dns_capture
            .then(|| dns_names(view, scope)),
    );
    listeners.extend(entries.into_values().map(|entry| build(view, scope, entry)));
    super::finish(view, workload, ListenerClass::Outbound, listeners)
}

/// Returns the names of the route configurations that the outbound listeners refer to.
pub fn route_names(view: &View, scope: &Scope) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for egress in &scope.egress {
        if let Some(port) = &egress.port {
            if port.protocol.treatment() == Treatment::Http {
                names.insert(port.number.to_string());
            }
            continue;
        }
        for service in egress.services.values() {
            for port in &service.ports {
                match port.protocol.treatment() {
                    Treatment::Http => drop(names.insert(port.number.to_string())),
                    Treatment::Auto => drop(names.insert(
                        match has_dedicated_listener(view, service, port) {
                            true => format!("{}:{}", service.host, port.number),
                            false => port.number.to_string(),
                        },
                    )),
                    Treatment::Tcp | Treatment::None => {}
                }
            }
        }
    }
    names
}

/// For a service port that uses protocol detection, returns true if the service gets its own outbound listener instead
/// of sharing the wildcard listener for that port.
fn has_dedicated_listener(view: &View, service: &Service, port: &Port) -> bool {
    match service.is_headless() {
        true => !endpoints(view, service, port).is_empty() || !is_entry_without_selector(service),
        false => service.address().parse::<IpAddr>().is_ok(),
    }
}

/// Returns true if the service is a ServiceEntry without a workload selector.
fn is_entry_without_selector(service: &Service) -> bool {
    service.origin == crate::service::Origin::ServiceEntry && service.selector.is_empty()
}

/// Adds a Sidecar egress listener with an explicit port. All of its hosts are reached through that port.
fn add_explicit_port(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    egress: &Egress,
    gateways: &BTreeSet<String>,
    entries: &mut Entries,
) {
    let Some(listener) = &egress.port else { return };
    let bind = match (egress.bind.as_str(), egress.bound) {
        ("", true) => Some("127.0.0.1".to_owned()),
        ("", false) => None,
        (bind, _) => Some(bind.to_owned()),
    };
    for service in oldest_first(egress) {
        let same_port = service.port(listener.number);
        let Some(port) = same_port.or_else(|| service.ports.first()) else {
            continue;
        };
        let service_port = ServicePort {
            service,
            port,
            number: listener.number,
            protocol: listener.protocol,
            bind: bind.clone(),
            bound: egress.bound,
            destinations: Vec::new(),
        };
        add(
            view,
            scope,
            workload,
            &egress.routings,
            gateways,
            entries,
            service_port,
        );
    }

    for entry in entries.values_mut() {
        entry.locked |= entry.port == listener.number;
    }
}

fn add_service_ports(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    egress: &Egress,
    gateways: &BTreeSet<String>,
    entries: &mut Entries,
) {
    for entry in entries.values_mut() {
        entry.locked = true;
    }
    for service in oldest_first(egress) {
        for port in &service.ports {
            let service_port = |bind: Option<String>| ServicePort {
                service,
                port,
                number: port.number,
                protocol: port.protocol,
                bind: bind.or_else(|| (!egress.bind.is_empty()).then(|| egress.bind.clone())),
                bound: egress.bound,
                destinations: Vec::new(),
            };
            let by_address = egress.bind.is_empty() && port.protocol.treatment() != Treatment::Http;
            let by_pod = service.is_headless() && by_address;
            let found = match by_pod {
                true => endpoints(view, service, port),
                false => Vec::new(),
            };
            let needs_service_listener =
                !by_pod || (found.is_empty() && is_entry_without_selector(service));
            let each = found
                .iter()
                .filter(|endpoint| endpoint.address.parse::<IpAddr>().is_ok())
                // Pod IPs are assigned by the cluster, so they can be trusted. A WorkloadEntry can claim any address,
                // so check that the WorkloadEntry's namespace may capture traffic to that address.
                .filter(|endpoint| {
                    !endpoint.node.is_empty()
                        || ownership::may_capture(
                            view,
                            &service.namespace,
                            &workload.namespace,
                            &endpoint.address,
                        )
                })
                .map(|endpoint| Some(endpoint.address.clone()));

            let is_by_ip = by_address && !service.address().contains('/');
            let others = service
                .addresses
                .iter()
                .skip(1)
                .filter(|address| is_by_ip && !address.contains('/'));
            let each = each.chain(others.cloned().map(Some));
            for bind in needs_service_listener
                .then_some(None)
                .into_iter()
                .chain(each)
            {
                add(
                    view,
                    scope,
                    workload,
                    &egress.routings,
                    gateways,
                    entries,
                    service_port(bind),
                );
            }
        }
    }
}

/// Returns the services oldest first, so that the oldest wins an address conflict.
fn oldest_first(egress: &Egress) -> Vec<&Arc<Service>> {
    let mut services: Vec<_> = egress.services.values().collect();
    services.sort_by_key(|service| (service.created, service.host.clone()));
    services
}

fn add(
    view: &View,
    scope: &Scope,
    workload: &Workload,
    routings: &[Arc<Routing>],
    gateways: &BTreeSet<String>,
    entries: &mut Entries,
    mut service_port: ServicePort<'_>,
) {
    use crate::service::Resolution;
    let treatment = service_port.protocol.treatment();
    if service_port.service.resolution == Resolution::Alias || treatment == Treatment::None {
        return;
    }

    let bind = match (service_port.bind.clone(), treatment) {
        (Some(bind), _) => bind,
        (None, Treatment::Http) => ANY_ADDRESS.to_owned(),
        (None, _) => match service_port.service.address() {
            // A listener cannot bind to a CIDR. Use the wildcard listener, and match the CIDR in the filter chain.
            cidr if cidr.contains('/') => {
                service_port
                    .destinations
                    .clone_from(&service_port.service.addresses);
                ANY_ADDRESS.to_owned()
            }
            address => address.to_owned(),
        },
    };

    let key = (bind.clone(), service_port.number);
    let context = Context {
        view,
        scope,
        workload,
        gateways,
        port: service_port.number,
        tls: false,
    };
    if let Some(entry) = entries.get(&key) {
        if entry.locked {
            return;
        }
        let mixed = !matches!(
            (entry.protocol, treatment),
            (ListenerProtocol::Http, Treatment::Http) | (ListenerProtocol::Tcp, Treatment::Tcp)
        );
        if mixed && SERVER_FIRST_PORTS.contains(&service_port.number) {
            return;
        }
    }

    let mut chains = Vec::new();
    let mut protocol = match treatment {
        Treatment::Http => ListenerProtocol::Http,
        Treatment::Tcp => ListenerProtocol::Tcp,
        _ => ListenerProtocol::Either,
    };
    let existing = entries.get(&key).map(|entry| entry.protocol);
    if treatment != Treatment::Http {
        chains.extend(tcp_chains(&context, routings, &bind, &service_port));
    }

    let needs_http = match (treatment, existing) {
        // The existing listener already handles HTTP.
        (Treatment::Http, Some(ListenerProtocol::Http | ListenerProtocol::Either)) => return,
        (Treatment::Http, _) => true,
        (Treatment::Auto, Some(ListenerProtocol::Http | ListenerProtocol::Either)) => false,
        (Treatment::Auto, _) => true,
        _ => false,
    };
    if needs_http {
        let dedicated = treatment == Treatment::Auto && bind != ANY_ADDRESS;
        let rds = match dedicated {
            true => format!("{}:{}", service_port.service.host, service_port.number),
            false => service_port.number.to_string(),
        };
        // A listener address that several services share can receive any protocol, so use the HTTP filter chain only
        // for connections that are detected as HTTP.
        let sniffs = treatment == Treatment::Auto || bind == ANY_ADDRESS || existing.is_some();
        if sniffs {
            protocol = ListenerProtocol::Either;
        }
        chains.push(http_chain(
            view,
            workload,
            &bind,
            &service_port,
            rds,
            sniffs,
        ));
    }

    match entries.get_mut(&key) {
        Some(entry) => {
            for chain in chains {
                if !entry
                    .chains
                    .iter()
                    .any(|existing| existing.conflicts(&chain))
                {
                    entry.chains.push(chain);
                }
            }
            if entry.protocol != protocol {
                entry.protocol = ListenerProtocol::Either;
            }
        }
        None => {
            let entry = ListenerEntry {
                bind,
                port: service_port.number,
                bound: service_port.bound,
                protocol,
                chains,
                locked: false,
            };
            entries.insert(key, entry);
        }
    }
}

fn http_chain(
    view: &View,
    workload: &Workload,
    bind: &str,
    service_port: &ServicePort<'_>,
    rds: String,
    sniffs: bool,
) -> Chain {
    let manager = manager(
        view,
        ManagerOptions {
            class: ListenerClass::Outbound,
            stat_prefix: format!("outbound_{}", name(bind, service_port.number)),
            routes: Routes::Rds(rds),
            protocol: service_port.protocol,
            port: service_port.number,
            workload,
        },
    );
    Chain {
        plain_http: sniffs,
        filters: vec![http(&manager)],
        ..Chain::default()
    }
}

fn build(view: &View, scope: &Scope, entry: ListenerEntry) -> pb::Listener {
    let mut listener = base(
        &name(&entry.bind, entry.port),
        &entry.bind,
        entry.port,
        core::TrafficDirection::Outbound,
    );
    if !entry.bound {
        unbound(&mut listener);
    }

    listener.listener_filters = listener_filters(&entry.chains);
    // Disable the protocol detection timeout on a port that is declared as HTTP, so that HTTP routes also apply to
    // clients that are slow to send their request.
    let detects = entry.chains.iter().any(|chain| !chain.plain_http);
    let sniffs = entry.chains.iter().any(|chain| chain.plain_http);
    listener.listener_filters_timeout = match sniffs && detects {
        true => detection_timeout(&view.mesh),
        false => no_timeout(),
    };

    let mut default_chain = None;
    for chain in entry.chains {
        match chain.is_match_all() {
            true => default_chain = Some(chain.build()),
            false => listener.filter_chains.push(chain.build()),
        }
    }

    match (default_chain, listener.filter_chains.is_empty()) {
        (Some(only), true) => listener.filter_chains.push(only),
        (Some(default_chain), false) => listener.default_filter_chain = Some(default_chain),
        (None, _) => {
            let chain = Chain {
                name: "PassthroughFilterChain".to_owned(),
                filters: vec![single(view, &fallthrough(scope, entry.port))],
                ..Chain::default()
            };
            listener.default_filter_chain = Some(chain.build());
        }
    }
    listener
}

fn virtual_outbound(view: &View, scope: &Scope) -> pb::Listener {
    let mut listener = base(
        VIRTUAL_OUTBOUND,
        ANY_ADDRESS,
        OUTBOUND_PORT,
        core::TrafficDirection::Outbound,
    );
    listener.use_original_dst = boolean(true);
    // Drop connections whose destination is the sidecar's own outbound port. Forwarding them would loop forever.
    let loop_guard = Chain {
        name: "virtualOutbound-trafficloop".to_owned(),
        destination_port: Some(OUTBOUND_PORT),
        filters: vec![single(view, BLACK_HOLE)],
        ..Chain::default()
    };
    let default_chain = Chain {
        name: "virtualOutbound-catchall-tcp".to_owned(),
        filters: vec![single(view, &fallthrough(scope, OUTBOUND_PORT))],
        ..Chain::default()
    };
    listener.filter_chains = vec![loop_guard.build()];
    listener.default_filter_chain = Some(default_chain.build());
    listener
}

/// Returns a listener that only carries the table for DNS capture. Because the table arrives with the other listeners, a
/// name never resolves before its address can be served.
fn dns_names(view: &View, scope: &Scope) -> pb::Listener {
    let mut listener = base(
        DNS_LISTENER,
        "127.0.0.1",
        DNS_CAPTURE_PORT.into(),
        core::TrafficDirection::Outbound,
    );
    unbound(&mut listener);
    listener.filter_chains.push(
        Chain {
            filters: vec![single(view, BLACK_HOLE)],
            ..Chain::default()
        }
        .build(),
    );
    set_dns_names(&mut listener.metadata, &crate::dns_capture::names(scope));
    listener
}
