//! Kubernetes Ingress support. All Ingresses act as one additional Gateway on the ingress gateway workload, with an
//! HTTP server for all hosts and an HTTPS server per certificate.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1 as networking;
use trireme_model::ingress::classes::{Assignment, orphaned_message};
use trireme_model::ingress::{Annotations, access_control_message, is_access_control};
use trireme_model::istio::{self, ServerTlsMode, ServerTlsSettings};
use trireme_model::kinds::{INGRESS, INGRESS_CLASS_ANNOTATION};
use trireme_reconcile::ObjectKey;

use super::{Server, Servers, add_if_compatible, workload_ports};
use crate::host;
use crate::mesh_config::NAMESPACE;
use crate::ownership::{GatewayOwners, Source};
use crate::protocol::Protocol;
use crate::service::{ANY_ADDRESS, Origin};
use crate::view::{INGRESS_GATEWAY_SERVICE, View, is_ingress_gateway};
use crate::workload::{Role, Workload};

/// The placeholder Gateway name for the gateway servers that are generated from Ingresses. It cannot collide with a
/// real Gateway, because real Gateways are named `namespace/name`.
pub const NAME: &str = "ingress";
pub const HTTP_PORT: u32 = 80;
pub const HTTPS_PORT: u32 = 443;
/// The route configuration shared by all Ingress HTTPS servers.
const HTTPS_ROUTES: &str = "https.443.ingress";
pub const ANY: &str = "*";

/// An Ingress that no other Ingress controller is responsible for.
pub struct Ingress<'a> {
    pub key: &'a ObjectKey,
    pub object: &'a networking::Ingress,
    pub annotations: Annotations<'a>,
    /// Set if the gateway does not serve this Ingress.
    pub not_served: Option<NotServedReason<'a>>,
    /// True if the Ingress has unsupported access-control annotations. The gateway then returns 403 for the Ingress's
    /// paths, so that a broader rule cannot expose those paths without access control.
    pub is_blocked: bool,
}

/// The reason why an Ingress is not served.
pub enum NotServedReason<'a> {
    /// The Ingress's IngressClass belonged to another controller and has been deleted.
    Orphaned { class: &'a str, controller: &'a str },
    /// The Ingress has these unsupported access-control annotations.
    AccessControl(Vec<&'a str>),
}

impl NotServedReason<'_> {
    /// Returns the reason and message of the Warning event that tells the user why the Ingress is not served.
    pub fn report(&self) -> (&'static str, String) {
        match self {
            NotServedReason::Orphaned { class, controller } => {
                ("IngressClassRemoved", orphaned_message(class, controller))
            }
            NotServedReason::AccessControl(names) => {
                ("UnsupportedAccessControl", access_control_message(names))
            }
        }
    }
}

impl Ingress<'_> {
    pub fn is_orphaned(&self) -> bool {
        matches!(self.not_served, Some(NotServedReason::Orphaned { .. }))
    }

    /// Returns the hosts of the Ingress's rules, with `*` for a rule without a host and for a default backend.
    pub fn routed_hosts(&self) -> impl Iterator<Item = &str> {
        let hosts = self
            .rules()
            .map(|rule| rule.host.as_deref().filter(|host| !host.is_empty()));
        let default = self.default_backend().map(|_| ANY);
        hosts.map(|host| host.unwrap_or(ANY)).chain(default)
    }

    pub fn reference(&self) -> String {
        let key = self.key;
        let group = "networking.k8s.io";
        trireme_proxy_xds::metadata::object_reference(
            group,
            "v1",
            "Ingress",
            &key.namespace,
            &key.name,
        )
    }

    pub fn rules(&self) -> impl Iterator<Item = &networking::IngressRule> {
        let spec = self.object.spec.iter();
        spec.flat_map(|spec| spec.rules.iter().flatten())
    }

    /// Returns the hosts that are set explicitly in the Ingress's rules.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        let hosts = self.rules().filter_map(|rule| rule.host.as_deref());
        hosts.filter(|host| !host.is_empty())
    }

    pub fn default_backend(&self) -> Option<&networking::IngressBackend> {
        self.object.spec.as_ref()?.default_backend.as_ref()
    }

    pub fn tls(&self) -> impl Iterator<Item = &networking::IngressTLS> {
        let spec = self.object.spec.iter();
        spec.flat_map(|spec| spec.tls.iter().flatten())
    }

    /// Returns true if plaintext requests for the host are redirected to HTTPS.
    pub fn redirects(&self, host: &str) -> bool {
        let has_certificate = self.tls().any(|tls| match tls.hosts.as_deref() {
            None | Some([]) => true,
            Some(names) => host == ANY || names.iter().any(|name| host::covers(name, host)),
        });
        self.annotations.redirects(has_certificate)
    }
}

/// Returns all Ingresses that no other controller is responsible for, oldest first. These are the Ingresses that have
/// one of the gateway's classes, no class, or a class that does not exist.
pub fn all(view: &View) -> Vec<Ingress<'_>> {
    let mut all = Vec::new();
    for (key, object) in &view.ingresses {
        let spec = object.spec.as_ref();
        let class = spec.and_then(|spec| spec.ingress_class_name.as_deref());
        let class = class.or_else(|| annotation(object, INGRESS_CLASS_ANNOTATION));
        let created = object
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0);
        let annotations = object.metadata.annotations.iter().flatten();
        let access_control: Vec<&str> = annotations
            .filter(|(name, value)| is_access_control(name, value))
            .map(|(name, _)| name.as_str())
            .collect();
        let is_blocked = !access_control.is_empty();
        let not_served = match view.ingress_classes.assignment(class, created) {
            Assignment::Other => continue,
            Assignment::Orphaned { class, controller } => {
                Some(NotServedReason::Orphaned { class, controller })
            }
            Assignment::BuiltIn => {
                is_blocked.then_some(NotServedReason::AccessControl(access_control))
            }
        };
        all.push(Ingress {
            key,
            annotations: Annotations::read(|name| annotation(object, name)),
            object,
            not_served,
            is_blocked,
        });
    }

    all.sort_by_key(|ingress| {
        let created = ingress.object.metadata.creation_timestamp.as_ref();
        created.map(|time| time.0)
    });
    all
}

/// Returns a workload that represents the pods of the ingress gateway.
pub fn workload(view: &View) -> Option<Workload> {
    let key = ObjectKey::new(NAMESPACE, INGRESS_GATEWAY_SERVICE);
    let service = view.registry.for_source(Origin::Kubernetes, &key).first()?;
    Some(Workload::router(NAMESPACE, service.selector.clone()))
}

fn annotation<'a>(ingress: &'a networking::Ingress, name: &str) -> Option<&'a str> {
    let annotations = ingress.metadata.annotations.as_ref()?;
    annotations.get(name).map(String::as_str)
}

/// Returns the Ingresses that a gateway workload has routes for. This includes Ingresses with unsupported
/// access-control annotations, whose routes only return 403.
pub fn for_workload<'a>(view: &'a View, workload: &Workload) -> Vec<Ingress<'a>> {
    let services = view
        .registry
        .services_selecting(&workload.namespace, &workload.labels);
    match workload.role == Role::Router
        && services
            .iter()
            .any(|service| is_ingress_gateway(&service.source))
    {
        true => all(view)
            .into_iter()
            .filter(|ingress| ingress.not_served.is_none() || ingress.is_blocked)
            .collect(),
        false => Vec::new(),
    }
}

/// Returns the hosts of the backend Services of a workload's Ingresses.
pub fn destinations(view: &View, workload: &Workload) -> Vec<String> {
    let mut found = Vec::new();
    for ingress in for_workload(view, workload)
        .iter()
        .filter(|ingress| !ingress.is_blocked)
    {
        let rules = ingress.rules().filter_map(|rule| rule.http.as_ref());
        let rule_backends = rules.flat_map(|http| &http.paths).map(|path| &path.backend);
        let services = rule_backends.chain(ingress.default_backend());
        let services = services.filter_map(|backend| backend.service.as_ref());
        found.extend(services.map(|service| host::service(&service.name, &ingress.key.namespace)));
    }
    found
}

/// Adds the servers for Ingresses to `servers`, which holds the servers that Gateways define. A hostname that a Gateway
/// already serves stays with that Gateway.
pub fn add_servers(
    view: &View,
    workload: &Workload,
    owners: &GatewayOwners,
    servers: &mut Servers,
) {
    let served = for_workload(view, workload);
    let Some(first) = served.first() else {
        return;
    };
    for port in workload_ports(view, workload, HTTP_PORT) {
        let on_port = servers.entry((ANY_ADDRESS.to_owned(), port));
        let plain = Server {
            source: Source::of(INGRESS, &first.object.metadata),
            bind: ANY_ADDRESS.to_owned(),
            port,
            gateway: NAME.to_owned(),
            listener: None,
            reference: None,
            hosts: vec![(ANY.to_owned(), ANY.to_owned())],
            server: istio::Server::default(),
            number: HTTP_PORT,
            protocol: Protocol::Http,
            route_name: format!("http.{port}"),
            certificate: None,
        };
        add_if_compatible(view, on_port.or_default(), plain);
    }

    for port in workload_ports(view, workload, HTTPS_PORT) {
        let certificates = certificates(view, &served, owners, port);
        if certificates.is_empty() {
            continue;
        }
        let on_port = servers.entry((ANY_ADDRESS.to_owned(), port)).or_default();
        for (names, secret, ingress) in &certificates {
            let is_free = |name: &&String| {
                let existing = on_port
                    .iter()
                    .filter(|server| !view.ownership.is_enforced || server.occupies(name));
                !existing
                    .flat_map(|server| &server.hosts)
                    .any(|(_, host)| host == *name)
            };
            let free = names.iter().filter(is_free);
            let hosts: Vec<_> = free.map(|name| (ANY.to_owned(), name.clone())).collect();
            if hosts.is_empty() {
                continue;
            }

            let secure = Server {
                source: Source::of(INGRESS, &ingress.object.metadata),
                bind: ANY_ADDRESS.to_owned(),
                port,
                gateway: NAME.to_owned(),
                listener: None,
                reference: Some(ingress.reference()),
                hosts,
                server: istio::Server {
                    tls: Some(ServerTlsSettings {
                        mode: ServerTlsMode::Simple,
                        ..ServerTlsSettings::default()
                    }),
                    ..istio::Server::default()
                },
                number: HTTPS_PORT,
                protocol: Protocol::Https,
                route_name: HTTPS_ROUTES.to_owned(),
                certificate: Some(secret.clone()),
            };
            add_if_compatible(view, on_port, secure);
        }
    }
}

/// Returns the TLS certificates of the Ingresses in `served`. Each entry holds the hostnames, the key of the TLS Secret
/// and the Ingress that declares it. The first certificate is also the default for all other hostnames. Entries whose
/// Secret is missing are skipped.
fn certificates<'a>(
    view: &View,
    served: &'a [Ingress<'a>],
    owners: &GatewayOwners,
    port: u32,
) -> Vec<(BTreeSet<String>, ObjectKey, &'a Ingress<'a>)> {
    let mut found = Vec::new();
    for ingress in served.iter().filter(|ingress| !ingress.is_orphaned()) {
        for tls in ingress.tls() {
            let name = tls.secret_name.as_deref().unwrap_or_default();
            let secret = ObjectKey::new(ingress.key.namespace.as_str(), name);
            if view.certificate(&secret).is_none() {
                continue;
            }
            let mut names: BTreeSet<String> = match tls.hosts.as_deref() {
                None | Some([]) => ingress.hosts().map(str::to_owned).collect(),
                Some(names) => names.iter().cloned().collect(),
            };
            let has_names = !names.is_empty();
            names.retain(|name| owners.permits(view, &ingress.key.namespace, name, port));
            if !(has_names && names.is_empty()) {
                found.push((names, secret, ingress));
            }
        }
    }
    if let Some((_, secret, ingress)) = found.first().cloned() {
        found.push((BTreeSet::from([ANY.to_owned()]), secret, ingress));
    }
    found
}
