//! A workload's inbound ports, as declared by Services or by a Sidecar's `ingress` listeners.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_model::istio::{ConnectionPoolSettings, IngressListener, ServerTlsSettings};
use trireme_reconcile::ObjectKey;

use crate::protocol::{Protocol, Treatment};
use crate::reference;
use crate::scope::Scope;
use crate::service::{Port, Service, TargetPort};
use crate::view::{View, selects};
use crate::workload::Workload;

/// A port on which the application serves.
#[derive(Debug, Clone)]
pub struct InboundPort {
    /// The port number in the pod.
    pub number: u32,
    pub protocol: Protocol,
    /// The services that target this port, in order of precedence.
    pub services: Vec<Arc<Service>>,
    /// The Service port that maps to this pod port, taken from the first entry of `services`.
    pub service_port: u32,
    /// The application's address and port. `None` means the connection's original destination.
    pub endpoint: Option<(String, u32)>,
    pub connection_pool: Option<ConnectionPoolSettings>,
    /// Set if the sidecar terminates TLS on this port.
    pub tls: Option<ServerTlsSettings>,
    /// The path of the Sidecar resource that declares this port, to be recorded in xDS metadata. `None` if no Sidecar
    /// declares the port.
    pub reference: Option<String>,
    /// The address on which the proxy listens directly, if traffic to this port is not intercepted.
    pub bind: Option<String>,
}

/// Returns a workload's inbound ports.
pub fn inbound_ports(view: &View, scope: &Scope, workload: &Workload) -> Vec<InboundPort> {
    let served = service_ports(view, scope, workload);
    let sidecar = match &scope.sidecar {
        Some(sidecar) if !sidecar.spec.ingress.is_empty() => sidecar,
        _ => return served.into_values().collect(),
    };
    let reference = reference("Sidecar", &ObjectKey::of(&sidecar.metadata));
    let common = sidecar.spec.inbound_connection_pool.as_ref();
    let listeners = sidecar.spec.ingress.iter();
    listeners
        .filter_map(|listener| {
            let port = listener.port.as_ref()?;
            let existing = served.get(&port.number);
            let pool = listener.connection_pool.as_ref().or(common).cloned();
            Some(InboundPort {
                number: port.number,
                protocol: match (Protocol::parse(&port.protocol), &listener.tls) {
                    (Protocol::Https, Some(_)) => Protocol::Http,
                    (Protocol::Tls, Some(_)) => Protocol::Tcp,
                    (protocol, _) => protocol,
                },
                tls: listener.tls.clone(),
                services: existing
                    .map(|existing| existing.services.clone())
                    .unwrap_or_default(),
                service_port: existing.map_or(port.number, |existing| existing.service_port),
                endpoint: endpoint(listener, workload),
                connection_pool: pool.or_else(|| existing?.connection_pool.clone()),
                reference: Some(reference.clone()),
                bind: (listener.capture_mode == trireme_model::istio::CaptureMode::None).then(
                    || match listener.bind.as_str() {
                        "" => workload.address.clone(),
                        bind => bind.to_owned(),
                    },
                ),
            })
        })
        .collect()
}

/// Parses the `defaultEndpoint` of a Sidecar ingress listener into the address and port of the application.
/// `127.0.0.1:PORT` is the application on loopback, and `0.0.0.0:PORT` means the pod's own IP.
fn endpoint(listener: &IngressListener, workload: &Workload) -> Option<(String, u32)> {
    let text = listener.default_endpoint.as_str();
    if text.is_empty() {
        return None;
    }
    if text.starts_with("unix://") {
        return Some((text.to_owned(), 0));
    }
    let (host, port) = text.rsplit_once(':')?;
    let host = match host.trim_matches(['[', ']']) {
        "0.0.0.0" | "::" => workload.address.as_str(),
        host => host,
    };
    Some((host.to_owned(), port.parse().ok()?))
}

fn service_ports(view: &View, scope: &Scope, workload: &Workload) -> BTreeMap<u32, InboundPort> {
    let mut services: Vec<&Arc<Service>> = view
        .registry
        .services_selecting(&workload.namespace, &workload.labels);
    services.sort_by_key(|service| (service.origin, service.created, service.host.clone()));
    let pool = scope
        .sidecar
        .as_ref()
        .and_then(|sidecar| sidecar.spec.inbound_connection_pool.clone());
    let mut ports: BTreeMap<u32, InboundPort> = BTreeMap::new();
    for service in services {
        debug_assert!(selects(&service.selector, &workload.labels));
        for port in &service.ports {
            let Some(number) = target(view, workload, port) else {
                continue;
            };
            if port.protocol.treatment() == Treatment::None {
                continue;
            }

            match ports.get_mut(&number) {
                Some(existing) => existing.services.push(service.clone()),
                None => {
                    let rule = scope.rule(&service.host);
                    let port_policy = rule.map(|rule| rule.policy(port.number, None));
                    let ingress = InboundPort {
                        number,
                        protocol: port.protocol,
                        services: vec![service.clone()],
                        service_port: port.number,
                        endpoint: None,
                        tls: None,
                        connection_pool: pool
                            .clone()
                            .or(port_policy.and_then(|policy| policy.connection_pool)),
                        reference: None,
                        bind: None,
                    };
                    ports.insert(number, ingress);
                }
            }
        }
    }
    ports
}

fn target(view: &View, workload: &Workload, port: &Port) -> Option<u32> {
    match &port.target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Name(name) => view.pods.get(&workload.key())?.ports.get(name).copied(),
    }
}
