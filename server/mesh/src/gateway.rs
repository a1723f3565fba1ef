//! Resolves the servers of a gateway proxy: its ports, hostnames and TLS settings. They come from three sources. The
//! first is the Istio Gateways that select the gateway workload. The second is Ingresses, which only apply to the
//! built-in ingress gateway. The third is Gateway API listeners.

pub mod api;
pub mod ingress;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trireme_model::istio::{self, ServerTlsMode};
use trireme_model::kinds;
use trireme_reconcile::ObjectKey;

use crate::ownership::{self, Source};
use crate::protocol::{Protocol, Treatment};
use crate::service::{ANY_ADDRESS, TargetPort};
use crate::view::{View, selects};
use crate::workload::Workload;
use crate::{host, reference};

/// A Gateway server, bound to a port of the gateway workload.
pub struct Server {
    /// The object that this gateway server was generated from. This is a Gateway or, if the server was generated for
    /// Ingresses, the first Ingress that needs it.
    pub source: Source,
    /// The address that the server binds to on the gateway workload. The `port` field is the port on the workload,
    /// which may differ from the Service port.
    pub bind: String,
    pub port: u32,
    /// `namespace/name` of the Gateway.
    pub gateway: String,
    /// The path of the object that defines this gateway server, to be recorded in xDS metadata. It is `None` unless the
    /// server comes from exactly one object.
    pub reference: Option<String>,
    /// The namespace pattern and hostname of each `hosts` entry.
    pub hosts: Vec<(String, String)>,
    pub server: istio::Server,
    /// The port number that clients connect to.
    pub number: u32,
    pub protocol: Protocol,
    pub route_name: String,
    /// The TLS Secret of an Ingress or Gateway API listener. It may be in a different namespace from the workload.
    pub certificate: Option<ObjectKey>,
    /// For a Gateway API server, the Gateway and the index of its listener.
    pub listener: Option<(ObjectKey, usize)>,
}

/// How a gateway server determines which host a connection or request is meant for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// The host is taken from the HTTP `Host` header.
    Http,
    /// The host is taken from the SNI of the TLS handshake.
    Tls,
    /// The traffic is opaque TCP, so the gateway cannot tell which host it is meant for.
    Tcp,
}

impl Server {
    pub fn traffic(&self) -> Traffic {
        if self.protocol.treatment() == Treatment::Http {
            Traffic::Http
        } else if self.protocol.is_tls() && self.server.tls.is_some() {
            Traffic::Tls
        } else {
            Traffic::Tcp
        }
    }

    pub fn is_tls_passthrough(&self) -> bool {
        is_tls_passthrough(&self.server)
    }

    pub fn has_http_routes(&self) -> bool {
        self.traffic() == Traffic::Http
            || (self.protocol == Protocol::Https && terminates_tls(&self.server))
    }

    /// Returns true if merely declaring `host` on this gateway server affects traffic for that host, even when no route
    /// is attached. A wildcard host on a plain HTTP or TLS passthrough server has no such effect, because it only
    /// determines which routes may attach.
    pub fn occupies(&self, host: &str) -> bool {
        !host::is_wildcard(host)
            || match self.traffic() {
                Traffic::Http => self
                    .server
                    .tls
                    .as_ref()
                    .is_some_and(|tls| tls.https_redirect),
                Traffic::Tls => !self.is_tls_passthrough(),
                Traffic::Tcp => true,
            }
    }

    /// Returns the hosts whose connections a TCP route on this server receives.
    pub fn connection_hosts(&self) -> Vec<&str> {
        match self.traffic() {
            Traffic::Tls => self.hosts.iter().map(|(_, host)| host.as_str()).collect(),
            Traffic::Http | Traffic::Tcp => vec!["*"],
        }
    }
}

/// Servers, keyed by the workload's bind address and port.
pub type Servers = BTreeMap<(String, u32), Vec<Server>>;

/// Returns the Gateways that select a workload, oldest first.
pub fn gateways_for_workload<'a>(
    view: &'a View,
    workload: &Workload,
) -> Vec<&'a Arc<istio::Gateway>> {
    let mut gateways: Vec<_> = view
        .gateways
        .values()
        .filter(|gateway| selects(&gateway.spec.selector, &workload.labels))
        .collect();
    gateways.sort_by_key(|gateway| {
        let created = gateway
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        (
            created,
            gateway.name().to_owned(),
            gateway.namespace().to_owned(),
        )
    });
    gateways
}

/// Returns one representative `Workload` for each distinct gateway deployment (namespace and pod labels) in the
/// cluster, including gateways that have no pods yet.
pub fn workloads(view: &View) -> Vec<Workload> {
    let selectors: BTreeSet<_> = view
        .gateways
        .values()
        .map(|gateway| &gateway.spec.selector)
        .collect();
    let pods = view.pods.values().filter(|pod| {
        pod.gateway
            || selectors
                .iter()
                .any(|selector| !selector.is_empty() && selects(selector, &pod.labels))
    });
    let mut all: Vec<Workload> = pods
        .map(|pod| Workload {
            name: pod.key.name.clone(),
            ..Workload::router(&pod.key.namespace, (*pod.labels).clone())
        })
        .collect();
    all.extend(ingress::workload(view));
    all.extend(api::workloads(view));
    let mut seen = BTreeSet::new();
    all.retain(|workload| seen.insert((workload.namespace.clone(), workload.labels.clone())));
    all
}

/// Maps a Service port to the workload's target ports. Returns the port itself if no Service exposes it.
pub fn workload_ports(view: &View, workload: &Workload, number: u32) -> Vec<u32> {
    let pod = view.pods.get(&workload.key());
    let services = view
        .registry
        .services_selecting(&workload.namespace, &workload.labels);
    let mut targets: Vec<u32> = services
        .iter()
        .filter_map(|service| match &service.port(number)?.target {
            TargetPort::Number(target) => Some(*target),
            TargetPort::Name(name) => pod?.ports.get(name).copied(),
        })
        .collect();
    targets.sort_unstable();
    targets.dedup();
    if targets.is_empty() {
        targets.push(number);
    }
    targets
}

/// Returns all Gateway servers of a workload. If two servers conflict on a port, the server from the older object is
/// kept.
pub fn servers(view: &View, workload: &Workload) -> Servers {
    let owners = ownership::enforced(view, workload);
    let add = |servers: &mut Servers, all: Vec<Server>| {
        for one in all
            .into_iter()
            .filter_map(|server| owners.restrict(view, server))
        {
            add_if_compatible(
                view,
                servers.entry((one.bind.clone(), one.port)).or_default(),
                one,
            );
        }
    };
    let mut servers = Servers::new();
    add(&mut servers, istio_servers(view, workload));
    ingress::add_servers(view, workload, &owners, &mut servers);
    add(&mut servers, api::servers(view, workload));
    servers
}

/// Returns the servers that Istio Gateways define for a workload, before conflicts are resolved.
pub fn istio_servers(view: &View, workload: &Workload) -> Vec<Server> {
    let mut servers = Vec::new();
    for gateway in gateways_for_workload(view, workload) {
        let key = ObjectKey::of(&gateway.metadata);
        for server in &gateway.spec.servers {
            let Some(port) = &server.port else { continue };
            let protocol = Protocol::parse(&port.protocol);
            let bind = match server.bind.as_str() {
                "" => ANY_ADDRESS.to_owned(),
                bind => bind.to_owned(),
            };
            for target in workload_ports(view, workload, port.number) {
                servers.push(Server {
                    source: Source::of(kinds::GATEWAY, &gateway.metadata),
                    bind: bind.clone(),
                    port: target,
                    gateway: key.to_string(),
                    reference: Some(reference("Gateway", &key)),
                    hosts: hosts(server, &key.namespace),
                    number: port.number,
                    protocol,
                    route_name: route_name(server, protocol, &bind, target, &key),
                    server: server.clone(),
                    certificate: None,
                    listener: None,
                });
            }
        }
    }
    servers
}

fn add_if_compatible(view: &View, on_port: &mut Vec<Server>, one: Server) {
    // Do not treat two TLS servers from different namespaces as conflicting if one of them is a passthrough server and
    // host ownership is enforced. A wildcard host on a passthrough server does not claim any host, so it must not
    // displace the other namespace's server.
    let is_independent = |other: &Server| {
        view.ownership.is_enforced
            && other.source.key.namespace != one.source.key.namespace
            && [other, &one]
                .iter()
                .all(|server| server.traffic() == Traffic::Tls)
            && (other.is_tls_passthrough() || one.is_tls_passthrough())
    };
    if on_port
        .iter()
        .all(|other| can_share(other, &one) || is_independent(other))
    {
        on_port.push(one);
    }
}

/// Returns the route configuration name: `http.PORT`, or `https.PORT.PORT-NAME.GATEWAY.NAMESPACE` if the server
/// terminates TLS.
fn route_name(
    server: &istio::Server,
    protocol: Protocol,
    bind: &str,
    target: u32,
    gateway: &ObjectKey,
) -> String {
    let (number, port_name) = match &server.port {
        Some(port) => (port.number, port.name.as_str()),
        None => (target, ""),
    };
    if protocol.treatment() == Treatment::Http {
        return match bind {
            ANY_ADDRESS => format!("http.{target}"),
            bind => format!("http.{target}.{bind}"),
        };
    }
    format!(
        "https.{number}.{port_name}.{}.{}",
        gateway.name, gateway.namespace
    )
}

fn hosts(server: &istio::Server, namespace: &str) -> Vec<(String, String)> {
    let entries = server.hosts.iter().map(|text| {
        let (host_namespace, host) = text.split_once('/').unwrap_or(("*", text));
        let host_namespace = if host_namespace == "." {
            namespace
        } else {
            host_namespace
        };
        (host_namespace.to_owned(), host.to_ascii_lowercase())
    });
    entries.collect()
}

pub fn terminates_tls(server: &istio::Server) -> bool {
    server.tls.as_ref().is_some_and(|tls| {
        matches!(
            tls.mode,
            ServerTlsMode::Simple
                | ServerTlsMode::Mutual
                | ServerTlsMode::OptionalMutual
                | ServerTlsMode::IstioMutual
        )
    })
}

pub fn is_tls_passthrough(server: &istio::Server) -> bool {
    server.tls.as_ref().is_some_and(|tls| {
        matches!(
            tls.mode,
            ServerTlsMode::Passthrough | ServerTlsMode::AutoPassthrough
        )
    })
}

/// Returns true if two servers can share a port: both are HTTP, or both are selected by SNI and have different hosts.
/// Any other server needs a port of its own.
fn can_share(old: &Server, new: &Server) -> bool {
    let http = |server: &Server| server.protocol.treatment() == Treatment::Http;
    let uses_sni = |server: &Server| server.protocol.is_tls() && server.server.tls.is_some();
    if http(old) && http(new) {
        return true;
    }
    if !(uses_sni(old) && uses_sni(new)) {
        return false;
    }
    if is_tls_passthrough(&old.server) && is_tls_passthrough(&new.server) {
        // Two TLS passthrough servers can always share a port. Their connections are distinguished by the `sniHosts` of
        // the attached VirtualServices.
        return true;
    }
    let names = |server: &Server| {
        server
            .hosts
            .iter()
            .map(|(_, host)| host.clone())
            .collect::<Vec<_>>()
    };
    !names(old).iter().any(|one| names(new).contains(one))
}
