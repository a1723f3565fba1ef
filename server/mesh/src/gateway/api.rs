//! Kubernetes Gateway API: determines which Gateways this controller manages, which proxies serve them, and which
//! listeners are valid.
//!
//! A Gateway is exposed through a Service and served by the proxies behind that Service. If the Gateway's addresses
//! include a `Hostname`, that hostname names the Service. Otherwise, a Gateway of class `trireme` uses the ingress
//! gateway's Service, and any other Gateway gets a Service of its own. Proxy configuration and status are derived from
//! the same validation, so they always agree.

pub mod attachment;
pub mod deployment;
pub mod service_routes;

use std::collections::BTreeMap;

use trireme_model::istio::gateway_api::{CONTROLLER, GROUP, Gateway, Listener, Reference};
use trireme_model::istio::{self, ServerTlsMode, ServerTlsSettings};
use trireme_model::kinds;
use trireme_reconcile::ObjectKey;

use super::{Server, workload_ports};
use crate::mesh_config::NAMESPACE;
use crate::ownership::Source;
use crate::protocol::Protocol;
use crate::service::{ANY_ADDRESS, Origin, Service};
use crate::view::{INGRESS_GATEWAY_SERVICE, View, in_namespace, selects};
use crate::workload::{Role, Workload};

pub use attachment::{destinations, routes_of};
pub use service_routes::ServiceRoutes;

/// The GatewayClass whose Gateways share the cluster's ingress gateway.
pub const SHARED_CLASS: &str = "trireme";
/// Ports that the proxy reserves for its own endpoints.
const RESERVED_PORTS: [u32; 4] = [15000, 15020, 15021, 15090];

const PROTOCOL_CONFLICT: &str = "ProtocolConflict";
pub const HOSTNAME_CONFLICT: &str = "HostnameConflict";
/// The reasons for rejecting a listener that also set its `Conflicted` condition.
pub const CONFLICT_REASONS: [&str; 2] = [PROTOCOL_CONFLICT, HOSTNAME_CONFLICT];

/// The `reason` and `message` of a status condition that reports a failure. The reason is one of the values that the
/// Gateway API defines.
pub type ConditionError = (&'static str, String);

/// A Gateway whose class is managed by this controller.
pub struct ManagedGateway<'a> {
    pub object: &'a Gateway,
    /// The Service that exposes the Gateway.
    pub service: ObjectKey,
    /// True if the Gateway has its own Service and proxy Deployment, instead of using an existing Service such as that
    /// of the ingress gateway.
    pub is_dedicated: bool,
    /// Set if the whole Gateway is invalid and is not served.
    pub error: Option<ConditionError>,
}

impl<'a> ManagedGateway<'a> {
    pub fn lookup(view: &'a View, key: &ObjectKey) -> Option<ManagedGateway<'a>> {
        let object: &Gateway = view.api.gateways.get(key)?;
        let spec = &object.spec;
        let class = view
            .api
            .classes
            .get(&ObjectKey::new("", &spec.gateway_class_name));
        let class = class.filter(|class| class.spec.controller_name == CONTROLLER)?;
        let host = spec
            .addresses
            .iter()
            .find(|address| address.r#type == "Hostname" && !address.value.is_empty());
        let referenced = host.map(|address| {
            let mut labels = address.value.split('.');
            let name = labels.next().unwrap_or_default();
            ObjectKey::new(labels.next().unwrap_or(object.namespace()), name)
        });
        let shared_service = referenced.or_else(|| {
            (class.name() == SHARED_CLASS)
                .then(|| ObjectKey::new(NAMESPACE, INGRESS_GATEWAY_SERVICE))
        });
        let error = if class.spec.parameters_ref.is_some()
            || spec.infrastructure.parameters_ref.is_some()
        {
            Some((
                "InvalidParameters",
                "parametersRef is not supported; edit the Gateway's Deployment directly instead",
            ))
        } else if spec
            .addresses
            .iter()
            .any(|address| address.r#type != "IPAddress" && address.r#type != "Hostname")
        {
            Some((
                "UnsupportedAddress",
                "Each address must have type IPAddress or Hostname, and a Hostname address must name a Service \
                 that selects gateway proxies",
            ))
        } else if spec.tls.is_some() {
            Some((
                "Invalid",
                "spec.tls is not supported; use an Istio Gateway to require client certificates, or a \
                 DestinationRule to present a client certificate to backends",
            ))
        } else if !["", "None"].contains(&spec.allowed_listeners.namespaces.from.as_str()) {
            Some((
                "Invalid",
                "ListenerSets are not supported; define all listeners in the Gateway",
            ))
        } else if shared_service.is_some() && spec.infrastructure != Default::default() {
            Some((
                "Invalid",
                "spec.infrastructure requires a Gateway with dedicated proxies; use GatewayClass istio",
            ))
        } else {
            None
        };
        Some(ManagedGateway {
            object,
            is_dedicated: shared_service.is_none(),
            service: shared_service.unwrap_or_else(|| deployment::key(object)),
            error: error.map(|(reason, message)| (reason, message.to_owned())),
        })
    }

    /// Returns all managed Gateways, oldest first.
    pub fn all(view: &'a View) -> Vec<ManagedGateway<'a>> {
        let mut all: Vec<ManagedGateway<'a>> = view
            .api
            .gateways
            .keys()
            .filter_map(|key| ManagedGateway::lookup(view, key))
            .collect();
        all.sort_by_key(|gateway| gateway.object.creation_order());
        all
    }

    pub fn key(&self) -> ObjectKey {
        ObjectKey::of(&self.object.metadata)
    }

    pub fn backing_service<'v>(&self, view: &'v View) -> Option<&'v Service> {
        view.registry
            .for_source(Origin::Kubernetes, &self.service)
            .first()
            .map(|service| service.as_ref())
    }

    /// Returns the label selector of the Gateway's proxies.
    pub fn selector(&self, view: &View) -> Option<BTreeMap<String, String>> {
        match self.is_dedicated {
            true => Some(deployment::selector(self.object)),
            false => Some(self.backing_service(view)?.selector.clone())
                .filter(|selector| !selector.is_empty()),
        }
    }

    pub fn is_run_by(&self, view: &View, workload: &Workload) -> bool {
        workload.role == Role::Router
            && workload.namespace == self.service.namespace
            && self
                .selector(view)
                .is_some_and(|selector| selects(&selector, &workload.labels))
    }

    /// Returns the reason why a listener is not accepted, if any.
    pub fn listener_error(&self, view: &View, listener: &Listener) -> Option<ConditionError> {
        let port = listener.port;
        let protocol = &listener.protocol;
        let is_port_missing = !self.is_dedicated
            && self
                .backing_service(view)
                .is_some_and(|service| service.port(port).is_none());
        if route_kinds(listener).is_empty() {
            Some((
                "UnsupportedProtocol",
                format!("Protocol {protocol} is not supported; use HTTP, HTTPS, TLS or TCP"),
            ))
        } else if RESERVED_PORTS.contains(&port) {
            Some((
                "PortUnavailable",
                format!("Port {port} is reserved by the proxy"),
            ))
        } else if is_port_missing {
            Some((
                "PortUnavailable",
                format!(
                    "Service {} has no port {port}; add the port to the Service, or use GatewayClass istio",
                    self.service
                ),
            ))
        } else if listener
            .tls
            .as_ref()
            .is_some_and(|tls| !tls.options.is_empty() || tls.certificate_refs.len() > 1)
        {
            Some((
                "UnsupportedValue",
                "A listener supports only one certificate and no TLS options".to_owned(),
            ))
        } else {
            self.conflict(listener)
        }
    }

    /// Returns a conflict error if another listener of the Gateway cannot be distinguished from this listener. In that
    /// case, neither listener is served.
    fn conflict(&self, listener: &Listener) -> Option<ConditionError> {
        let same_port = self.object.spec.listeners.iter();
        let mut same_port = same_port.filter(|other| {
            other.port == listener.port
                && other.protocol != listener.protocol
                && !route_kinds(other).is_empty()
        });
        same_port.find_map(|other| {
            let message = format!(
                "Listener {} uses {} on the same port",
                other.name, other.protocol
            );
            match [other, listener]
                .iter()
                .any(|listener| ["HTTP", "TCP"].contains(&listener.protocol.as_str()))
            {
                true => Some((PROTOCOL_CONFLICT, message)),
                false => {
                    (other.hostname == listener.hostname).then_some((HOSTNAME_CONFLICT, message))
                }
            }
        })
    }

    /// Returns the listener's certificate Secret, or `None` if the listener does not terminate TLS.
    pub fn certificate(
        &self,
        view: &View,
        listener: &Listener,
    ) -> Result<Option<ObjectKey>, ConditionError> {
        let tls = listener.tls.as_ref().filter(|tls| tls.mode == "Terminate");
        if tls.is_none() && listener.protocol != "HTTPS" {
            return Ok(None);
        }
        let invalid = |message: String| ("InvalidCertificateRef", message);
        let referenced = tls
            .and_then(|tls| tls.certificate_refs.first())
            .filter(|reference| reference.is("", "Secret"));
        let referenced = referenced
            .ok_or_else(|| invalid("tls.certificateRefs must name a Secret".to_owned()))?;
        let key = resolve_reference(view, "Gateway", self.object.namespace(), referenced)?;
        let contains_marker = |pem: &[u8], end: &str| String::from_utf8_lossy(pem).contains(end);
        match view.certificate(&key) {
            Some(credential)
                if contains_marker(&credential.certificate, "CERTIFICATE-----")
                    && contains_marker(&credential.private_key, "PRIVATE KEY-----") =>
            {
                Ok(Some(key))
            }
            _ => Err(invalid(format!(
                "Secret {key} does not exist or does not contain PEM-encoded tls.crt and tls.key"
            ))),
        }
    }
}

/// Returns the route kinds that a listener's protocol supports.
pub fn route_kinds(listener: &Listener) -> &'static [&'static str] {
    match listener.protocol.as_str() {
        "HTTP" | "HTTPS" => &["HTTPRoute", "GRPCRoute"],
        "TLS" => &["TLSRoute"],
        "TCP" => &["TCPRoute"],
        _ => &[],
    }
}

pub fn hostname(listener: &Listener) -> &str {
    if listener.hostname.is_empty() {
        "*"
    } else {
        &listener.hostname
    }
}

/// Resolves a reference from an object of the given kind and namespace. A cross-namespace reference requires a
/// ReferenceGrant.
fn resolve_reference(
    view: &View,
    kind: &str,
    namespace: &str,
    referenced: &Reference,
) -> Result<ObjectKey, ConditionError> {
    let target_namespace = referenced.namespace_or(namespace);
    let is_granted = in_namespace(&view.api.grants, target_namespace).any(|grant| {
        let mut from = grant.spec.from.iter();
        let mut to = grant.spec.to.iter();
        from.any(|source| source.is(GROUP, kind) && source.namespace == namespace)
            && to.any(|target| {
                target.is(&referenced.group, &referenced.kind)
                    && (target.name.is_empty() || target.name == referenced.name)
            })
    });
    let key = ObjectKey::new(target_namespace, &referenced.name);
    match target_namespace == namespace || is_granted {
        true => Ok(key),
        false => Err((
            "RefNotPermitted",
            format!(
                "No ReferenceGrant in namespace {target_namespace} allows a {kind} in namespace {namespace} to \
                 reference {} {key}",
                referenced.kind
            ),
        )),
    }
}

/// Returns the xDS metadata reference to a Gateway API object.
fn reference(kind: &str, key: &ObjectKey) -> String {
    format!(
        "/apis/{GROUP}/v1/namespaces/{}/{kind}/{}",
        key.namespace, key.name
    )
}

/// Returns one `Workload` for each Gateway API Gateway that this controller manages. The workload represents the proxy
/// pods that serve the Gateway.
pub fn workloads(view: &View) -> Vec<Workload> {
    let all = ManagedGateway::all(view).into_iter();
    all.filter_map(|gateway| {
        Some(Workload::router(
            &gateway.service.namespace,
            gateway.selector(view)?,
        ))
    })
    .collect()
}

/// Converts each valid Gateway API listener that `workload` serves into the internal `Server` type, which also
/// represents Istio Gateway servers. Port conflicts with other Gateways are not resolved yet.
pub fn servers(view: &View, workload: &Workload) -> Vec<Server> {
    let mut servers = Vec::new();
    for gateway in ManagedGateway::all(view)
        .iter()
        .filter(|gateway| gateway.error.is_none() && gateway.is_run_by(view, workload))
    {
        let key = gateway.key();
        for (index, listener) in gateway.object.spec.listeners.iter().enumerate() {
            if gateway.listener_error(view, listener).is_some() {
                continue;
            }
            let Ok(certificate) = gateway.certificate(view, listener) else {
                continue;
            };
            let protocol = Protocol::parse(&listener.protocol);
            let mode = if certificate.is_some() {
                ServerTlsMode::Simple
            } else {
                ServerTlsMode::Passthrough
            };
            let tls = protocol.is_tls().then(|| ServerTlsSettings {
                mode,
                ..ServerTlsSettings::default()
            });
            for port in workload_ports(view, workload, listener.port) {
                servers.push(Server {
                    source: Source::of(kinds::KUBERNETES_GATEWAY, &gateway.object.metadata),
                    bind: ANY_ADDRESS.to_owned(),
                    port,
                    // Include a colon in the gateway name. A VirtualService cannot reference a name with a colon, so it
                    // cannot attach to this Gateway API listener.
                    gateway: format!("{GROUP}:{key}"),
                    reference: Some(reference("Gateway", &key)),
                    hosts: vec![("*".to_owned(), hostname(listener).to_owned())],
                    server: istio::Server {
                        tls: tls.clone(),
                        ..istio::Server::default()
                    },
                    number: listener.port,
                    protocol,
                    route_name: match protocol {
                        Protocol::Http => format!("http.{port}"),
                        _ => format!("https.{}.{}~{key}", listener.port, listener.name),
                    },
                    certificate: certificate.clone(),
                    listener: Some((key.clone(), index)),
                });
            }
        }
    }
    servers
}
