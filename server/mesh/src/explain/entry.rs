//! Explains how a request enters its proxy: the address that the client connects to, and the listener and filter chain
//! that accept it.

use trireme_reconcile::ObjectKey;

use super::inbound::ClientMtls;
use super::{Explanation, Request};
use crate::listener::{VIRTUAL_OUTBOUND, name};
use crate::mesh::Mesh;
use crate::proto::{hcm, listener as pb};
use crate::resource::Subscription;
use crate::scope::Scope;
use crate::service::{ANY_ADDRESS, Resolution, Service};
use crate::workload::{Role, Workload};
use crate::{Kind, cluster, cluster_name, gateway, host};

/// How a proxy's listener handles the connection that `trireme explain route` is tracing.
pub enum Entry {
    /// Handled as HTTP, with the named route configuration.
    Routes(String),
    /// Proxied as TCP to these clusters, each given by weight and name.
    Clusters(Vec<(u32, String)>),
    Unhandled(String),
}

pub fn find(
    mesh: &Mesh,
    scope: &Scope,
    workload: &Workload,
    request: &Request,
    explanation: &mut Explanation,
) -> Entry {
    let workload_name = format!("{}/{}", workload.namespace, workload.name);
    match workload.role {
        Role::Router => return at_gateway(mesh, workload, request, explanation),
        Role::Grpc => {
            let service = resolve_service(scope, workload, &request.host);
            return match service {
                Some(service) => {
                    Entry::Routes(cluster_name::outbound(request.port, "", &service.host))
                }
                None => Entry::Unhandled(format!("no service is named {}", request.host)),
            };
        }
        Role::Sidecar => {}
    }

    if let Some(sidecar) = &scope.sidecar {
        let key = ObjectKey::of(&sidecar.metadata);
        let reference = crate::reference("Sidecar", &key);
        explanation.add(
            format!("workload {workload_name}"),
            format!(
                "has {} hosts in its Sidecar egress scope",
                scope.services.len()
            ),
            Some(&reference),
        );
    }

    let service = resolve_service(scope, workload, &request.host);
    match service {
        Some(service) => explanation.add(
            format!("host {}", request.host),
            format!(
                "resolves to service {} at {}",
                service.host,
                service.address()
            ),
            cluster::service_reference(service).as_deref(),
        ),
        None => explanation.add(
            format!("host {}", request.host),
            "is not a service visible to the workload",
            None,
        ),
    }

    let address = match service.map(|service| service.address()) {
        Some(address) if !address.contains('/') => address.to_owned(),
        _ => request.host.clone(),
    };
    let listeners = mesh.generate(workload, Kind::Listener, &Subscription::All);
    let listener_name = [
        name(&address, request.port),
        name(ANY_ADDRESS, request.port),
        VIRTUAL_OUTBOUND.to_owned(),
    ];
    let found = listener_name.iter().find_map(|listener_name| {
        let resource = listeners
            .iter()
            .find(|listener| listener.name == *listener_name)?;
        trireme_proxy_xds::unpack::<pb::Listener>(&resource.body).ok()
    });
    let Some(listener) = found else {
        return Entry::Unhandled("the proxy has no matching listener".to_owned());
    };
    select_chain(&listener, request, explanation)
}

/// Explains a request from a client that has no proxy. The client's node forwards the request to an endpoint, and mesh
/// routing rules do not apply.
pub fn without_proxy(
    mesh: &Mesh,
    scope: &Scope,
    workload: &Workload,
    request: &Request,
    mut explanation: Explanation,
) -> Explanation {
    let workload_name = format!("{}/{}", workload.namespace, workload.name);
    explanation.add(
        format!("workload {workload_name}"),
        "has no sidecar, so mesh routes and traffic policies do not apply to its requests",
        None,
    );

    let service = resolve_service(scope, workload, &request.host);
    let port = service.and_then(|service| Some((service, service.port(request.port)?)));
    let Some((service, port)) = port else {
        return match service {
            Some(service) => {
                let ports: Vec<String> = service
                    .ports
                    .iter()
                    .map(|port| port.number.to_string())
                    .collect();
                let ports = ports.join(", ");
                explanation.with_outcome(format!(
                    "refused: {} only exposes ports {ports}",
                    service.host
                ))
            }
            None => explanation.with_outcome("sent directly to the address that DNS returns"),
        };
    };

    let mut found = crate::endpoint::endpoints(mesh.view(), service, port);
    found.retain(|endpoint| !service.node_local || endpoint.node == workload.node_name);
    explanation.add(
        format!("host {}", request.host),
        format!(
            "resolves to service {} at {}",
            service.host,
            service.address()
        ),
        cluster::service_reference(service).as_deref(),
    );
    if let Some(denial) = super::inbound::at_endpoints(
        mesh,
        workload,
        request,
        &found,
        ClientMtls::Disabled(None),
        &mut explanation,
    ) {
        return explanation.with_outcome(denial);
    }

    match found.len() {
        0 => explanation.with_outcome("refused: the service has no ready endpoints"),
        1 => explanation.with_outcome(format!(
            "sent directly to {}:{}",
            found[0].address, found[0].port
        )),
        several => explanation.with_outcome(format!("sent directly to one of {several} endpoints")),
    }
}

/// Resolves a hostname or address to a service, as seen from the workload's namespace.
pub fn resolve_service<'a>(
    scope: &'a Scope,
    workload: &Workload,
    text: &str,
) -> Option<&'a Service> {
    let text = text.to_ascii_lowercase();
    let matches_name = |service: &Service| {
        service.host == text
            || service.addresses.contains(&text)
            || host::aliases(&service.host, &workload.namespace).contains(&text)
    };
    let found = scope.service(&text).map(|service| service.as_ref());
    let found = found.or_else(|| {
        scope
            .services
            .values()
            .map(|service| service.as_ref())
            .find(|service| matches_name(service))
    })?;
    match found.resolution {
        Resolution::Alias => {
            let target = scope.service(&found.external_name);
            Some(target.map_or(found, |service| service.as_ref()))
        }
        _ => Some(found),
    }
}

fn at_gateway(
    mesh: &Mesh,
    workload: &Workload,
    request: &Request,
    explanation: &mut Explanation,
) -> Entry {
    let servers = gateway::servers(mesh.view(), workload);
    let on_port = servers
        .into_iter()
        .find(|(_, servers)| servers.iter().any(|server| server.number == request.port));
    let Some(((bind, port), servers)) = on_port else {
        return Entry::Unhandled(format!(
            "no Gateway that selects this workload declares port {}",
            request.port
        ));
    };
    for server in servers
        .iter()
        .filter(|server| server.number == request.port)
    {
        let hosts: Vec<&str> = server.hosts.iter().map(|(_, host)| host.as_str()).collect();
        explanation.add(
            format!("port {}", request.port),
            format!(
                "serves protocol {} for hosts {}",
                server.protocol,
                hosts.join(", ")
            ),
            server.reference.as_deref(),
        );
    }

    let listeners = mesh.generate(workload, Kind::Listener, &Subscription::All);
    let listener_name = name(&bind, port);
    let found = listeners
        .iter()
        .find(|listener| listener.name == listener_name);
    match found.and_then(|listener| trireme_proxy_xds::unpack::<pb::Listener>(&listener.body).ok())
    {
        Some(listener) => select_chain(&listener, request, explanation),
        None => Entry::Unhandled("the port is closed because no routes are bound to it".to_owned()),
    }
}

/// Selects the filter chain that handles the connection, by SNI or transport protocol.
fn select_chain(
    listener: &pb::Listener,
    request: &Request,
    explanation: &mut Explanation,
) -> Entry {
    let https = request.head.https;
    let match_rank = |chain: &pb::FilterChain| {
        let Some(matched) = &chain.filter_chain_match else {
            return Some(0);
        };
        if matched
            .destination_port
            .as_ref()
            .is_some_and(|port| port.value != request.port)
        {
            return None;
        }
        let plain = matched.transport_protocol == "raw_buffer";
        if plain && https {
            return None;
        }
        if matched.server_names.is_empty() {
            return Some(usize::from(plain));
        }
        let names = matched.server_names.iter();
        let fits =
            names.filter(|name| https && host::covers(name, &request.host.to_ascii_lowercase()));
        fits.map(|name| name.len() + 1).max()
    };

    let chains = listener.filter_chains.iter();
    let best = chains
        .filter_map(|chain| Some((match_rank(chain)?, chain)))
        .max_by_key(|(rank, _)| *rank);
    let chain = best
        .map(|(_, chain)| chain)
        .or(listener.default_filter_chain.as_ref());
    let Some(chain) = chain else {
        return Entry::Unhandled(format!(
            "connection reset: listener {} has no matching filter chain",
            listener.name
        ));
    };

    let object = trireme_proxy_xds::metadata::object(chain.metadata.as_ref());
    let object = object.or_else(|| trireme_proxy_xds::metadata::object(listener.metadata.as_ref()));
    let any = chain
        .filters
        .last()
        .and_then(|filter| match &filter.config_type {
            Some(pb::filter::ConfigType::TypedConfig(any)) => Some(any),
            _ => None,
        });
    let Some(any) = any else {
        return Entry::Unhandled(format!("listener {} has no filter", listener.name));
    };
    if let Ok(manager) = trireme_proxy_xds::unpack::<hcm::HttpConnectionManager>(any) {
        let routes = match manager.route_specifier {
            Some(hcm::http_connection_manager::RouteSpecifier::Rds(rds)) => rds.route_config_name,
            _ => String::new(),
        };
        explanation.add(
            format!("listener {}", listener.name),
            format!("handled as HTTP with route configuration {routes}"),
            object,
        );
        return Entry::Routes(routes);
    }

    use crate::proto::extensions::filters::network::tcp_proxy::v3 as tcp;
    let Ok(proxy) = trireme_proxy_xds::unpack::<tcp::TcpProxy>(any) else {
        return Entry::Unhandled(format!(
            "listener {} uses an unrecognized network filter",
            listener.name
        ));
    };
    let clusters = match proxy.cluster_specifier {
        Some(tcp::tcp_proxy::ClusterSpecifier::Cluster(name)) => vec![(100, name)],
        Some(tcp::tcp_proxy::ClusterSpecifier::WeightedClusters(several)) => several
            .clusters
            .into_iter()
            .map(|cluster| (cluster.weight, cluster.name))
            .collect(),
        None => Vec::new(),
    };
    explanation.add(
        format!("listener {}", listener.name),
        "handled as TCP; the request is not inspected",
        object,
    );
    Entry::Clusters(clusters)
}
