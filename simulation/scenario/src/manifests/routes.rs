//! The HTTP rules of Ingresses, HTTPRoutes and VirtualServices in one form, and the entry points that they define.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::networking::v1::{IngressBackend, IngressSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::istio::{self, HttpMatchRequest, StringMatch, gateway_api};
use trireme_model::meta;

use super::{Decoded, HttpRoute, MESH_NAMESPACE, Manifests, VirtualService};
use crate::json;
use crate::target::{self, Target, TargetError};

/// The name of the simulated gateway's Service in [`MESH_NAMESPACE`].
pub const GATEWAY_SERVICE: &str = "istio-ingressgateway";
/// The start of the URL of an entry point.
pub(crate) const URL_SCHEME: &str = "http://";
const HTTP_PORT: u16 = 80;
/// The host of requests to a route that accepts every host.
const ANY_HOST: &str = "any-host.example";

/// An object that has HTTP rules.
#[derive(Clone, Copy)]
pub(crate) enum Route<'a> {
    Ingress(Decoded<'a, IngressSpec>),
    Http(HttpRoute<'a>),
    Istio(VirtualService<'a>),
}

impl<'a> Route<'a> {
    pub(crate) fn object(self) -> &'a Value {
        match self {
            Route::Ingress(route) => route.object,
            Route::Http(route) => route.object,
            Route::Istio(route) => route.object,
        }
    }
}

/// A rule that sends requests to Services.
pub(crate) struct RouteRule<'a> {
    pub(crate) route: Route<'a>,
    /// The first host of the rule. It is empty if the rule accepts every host.
    host: &'a str,
    /// A path whose GET requests match the rule. There is none if the rule has other conditions.
    pub(crate) path: Option<&'a str>,
    pub(crate) backends: Vec<Backend<'a>>,
}

/// A reference from a [`RouteRule`] to a Service.
pub(crate) struct Backend<'a> {
    /// The path of the reference in its route.
    pub(crate) path: String,
    /// The ID of the Service.
    pub(crate) service: String,
    pub(crate) port: Option<BackendPort<'a>>,
    /// The destination of a VirtualService.
    pub(crate) destination: Option<&'a istio::Destination>,
    /// True if the reference has a `namespace` field.
    pub(crate) has_namespace: bool,
}

/// The port of a Service to which a [`Backend`] refers.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum BackendPort<'a> {
    Name(&'a str),
    Number(i64),
}

impl BackendPort<'_> {
    pub(crate) fn matches(self, port: &ServicePort) -> bool {
        match self {
            BackendPort::Name(name) => port.name.as_deref() == Some(name),
            BackendPort::Number(number) => i64::from(port.port) == number,
        }
    }
}

/// A URL on the gateway that leads to Services of the manifests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EntryPoint {
    /// The kind of the route.
    pub route_kind: String,
    /// The ID of the route.
    pub route: String,
    /// The port of the gateway.
    pub port: u16,
    host: String,
    path: String,
    pub(crate) services: Vec<String>,
}

/// A port and a host pattern on which a gateway accepts requests.
pub(crate) struct Listener<'a> {
    port: u16,
    host: &'a str,
}

impl Listener<'_> {
    fn new(port: u32, host: &str) -> Listener<'_> {
        let port = port.try_into().unwrap_or(HTTP_PORT);
        Listener { port, host }
    }
}

impl Manifests {
    pub(crate) fn routes(&self) -> impl Iterator<Item = Route<'_>> {
        self.all()
            .map(Route::Ingress)
            .chain(self.all().map(Route::Http))
            .chain(self.all().map(Route::Istio))
    }

    pub(crate) fn rules(&self) -> Vec<RouteRule<'_>> {
        self.routes()
            .flat_map(|route| match route {
                Route::Ingress(ingress) => self.ingress_rules(ingress),
                Route::Http(route) => self.http_route_rules(route),
                Route::Istio(route) => self.virtual_service_rules(route),
            })
            .collect()
    }

    fn ingress_rules<'a>(&self, ingress: Decoded<'a, IngressSpec>) -> Vec<RouteRule<'a>> {
        let rule_for = |host, path, field: &str, backend: &'a IngressBackend| {
            let reference = backend.service.as_ref()?;
            let port = reference.port.as_ref().and_then(|port| match &port.name {
                Some(name) => Some(BackendPort::Name(name)),
                None => Some(BackendPort::Number(port.number?.into())),
            });
            let backend = Backend {
                path: format!("{field}.service"),
                service: self.id_in(ingress.namespace(), &reference.name),
                port,
                destination: None,
                has_namespace: false,
            };
            Some(RouteRule {
                route: Route::Ingress(ingress),
                host,
                path: Some(path),
                backends: vec![backend],
            })
        };

        let mut rules = Vec::new();
        for (rule_index, rule) in ingress.spec.rules.iter().flatten().enumerate() {
            let host = rule.host.as_deref().unwrap_or_default();
            for (index, entry) in rule.http.iter().flat_map(|http| &http.paths).enumerate() {
                let field = format!("spec.rules[{rule_index}].http.paths[{index}].backend");
                let path = entry.path.as_deref().unwrap_or_default();
                rules.extend(rule_for(host, path, &field, &entry.backend));
            }
        }
        if let Some(backend) = &ingress.spec.default_backend {
            rules.extend(rule_for("", "/", "spec.defaultBackend", backend));
        }
        rules
    }

    fn http_route_rules<'a>(&self, route: HttpRoute<'a>) -> Vec<RouteRule<'a>> {
        let mut rules = Vec::new();
        for (rule_index, rule) in route.spec.rules.iter().enumerate() {
            let mut backends = Vec::new();
            for (index, weighted) in rule.backend_refs.iter().enumerate() {
                let to = &weighted.to;
                if to.kind == "Service" && weighted.weight != 0 {
                    backends.push(Backend {
                        path: format!("spec.rules[{rule_index}].backendRefs[{index}]"),
                        service: self.id_in(to.namespace_or(route.namespace()), &to.name),
                        port: to.port.map(|number| BackendPort::Number(number.into())),
                        destination: None,
                        has_namespace: !to.namespace.is_empty(),
                    });
                }
            }
            rules.push(RouteRule {
                route: Route::Http(route),
                host: route.spec.hostnames.first().map_or("", String::as_str),
                path: plain_path(&rule.matches, http_route_path),
                backends,
            });
        }
        rules
    }

    fn virtual_service_rules<'a>(&self, route: VirtualService<'a>) -> Vec<RouteRule<'a>> {
        let mut rules = Vec::new();
        for (rule_index, rule) in route.spec.http.iter().enumerate() {
            let mut backends = Vec::new();
            for (index, weighted) in rule.route.iter().enumerate() {
                let destination = &weighted.destination;
                if rule.route.len() == 1 || weighted.weight > 0 {
                    let port = destination.port.as_ref();
                    backends.push(Backend {
                        path: format!("spec.http[{rule_index}].route[{index}].destination"),
                        service: self.id_of_host(&destination.host, route.namespace()),
                        port: port.map(|port| BackendPort::Number(port.number.into())),
                        destination: Some(destination),
                        has_namespace: false,
                    });
                }
            }
            rules.push(RouteRule {
                route: Route::Istio(route),
                host: route.spec.hosts.first().map_or("", String::as_str),
                path: plain_path(&rule.r#match, virtual_service_path),
                backends,
            });
        }
        rules
    }

    /// Returns true if a route applies to the mesh's requests to the Service with this ID.
    pub(crate) fn routes_mesh_traffic(&self, route: Route, service: &str) -> bool {
        let is_service =
            |host: &String| self.id_of_host(host, meta::namespace(route.object())) == service;
        match route {
            Route::Ingress(_) => false,
            Route::Http(route) => route
                .spec
                .parent_refs
                .iter()
                .any(|parent| parent.kind == "Service" && is_service(&parent.name)),
            Route::Istio(route) => {
                let gateways = &route.spec.gateways;
                let is_in_mesh = gateways.is_empty() || gateways.iter().any(|name| name == "mesh");
                is_in_mesh && route.spec.hosts.iter().any(is_service)
            }
        }
    }

    /// Returns the VirtualServices that apply to the mesh's requests to the Service with this ID.
    pub(crate) fn virtual_services_of(
        &self,
        service: &str,
    ) -> impl Iterator<Item = VirtualService<'_>> {
        self.all()
            .filter(|route| self.routes_mesh_traffic(Route::Istio(*route), service))
    }

    /// Returns the listeners of the gateways in the manifests that a route names.
    pub(crate) fn listeners_of(&self, route: Route) -> Vec<Listener<'_>> {
        match route {
            Route::Ingress(_) => vec![Listener::new(HTTP_PORT.into(), "")],
            Route::Http(route) => self.gateway_listeners(route),
            Route::Istio(route) => self.istio_listeners(route),
        }
    }

    fn istio_listeners(&self, route: VirtualService) -> Vec<Listener<'_>> {
        let gateways = route.spec.gateways.iter().filter_map(|name| {
            let id = match name.split_once('/') {
                Some((namespace, name)) => self.id_in(namespace, name),
                None => self.id_of_host(name, route.namespace()),
            };
            self.get::<istio::GatewaySpec>(&id)
        });

        let mut listeners = Vec::new();
        for server in gateways.flat_map(|gateway| &gateway.spec.servers) {
            let port = server.port.as_ref().map_or(0, |port| port.number);
            let hosts = server
                .hosts
                .iter()
                .filter_map(|host| host.rsplit('/').next());
            listeners.extend(hosts.map(|host| Listener::new(port, host)));
        }
        listeners
    }

    fn gateway_listeners(&self, route: HttpRoute) -> Vec<Listener<'_>> {
        let mut listeners = Vec::new();
        for parent in &route.spec.parent_refs {
            let id = self.id_in(parent.namespace_or(route.namespace()), &parent.name);
            if parent.kind != "Service"
                && let Some(gateway) = self.get::<gateway_api::GatewaySpec>(&id)
            {
                let mut specs = Vec::from_iter(&gateway.spec.listeners);
                specs.sort_by_key(|spec| {
                    spec.name != parent.section_name && Some(spec.port) != parent.port
                });
                listeners.extend(
                    specs
                        .iter()
                        .map(|spec| Listener::new(spec.port, &spec.hostname)),
                );
            }
        }
        listeners
    }

    /// Returns one entry point for each set of backends of each route, by URL.
    pub(super) fn find_entry_points(&self) -> BTreeMap<String, EntryPoint> {
        let mut entry_points = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for rule in self.rules() {
            let Some(entry) = self.entry_point_of(&rule) else {
                continue;
            };
            let references: Vec<String> = rule
                .backends
                .iter()
                .map(|backend| json::field(rule.route.object(), &backend.path).to_string())
                .collect();
            if seen.insert((entry.route_kind.clone(), entry.route.clone(), references)) {
                let url = format!("{URL_SCHEME}{}{}", entry.authority(), entry.path);
                entry_points.entry(url).or_insert(entry);
            }
        }
        entry_points
    }

    fn entry_point_of(&self, rule: &RouteRule) -> Option<EntryPoint> {
        let services: Vec<String> = rule
            .backends
            .iter()
            .map(|backend| backend.service.clone())
            .collect();
        if services.is_empty()
            || services
                .iter()
                .any(|service| self.workloads_behind(service).is_empty())
        {
            return None;
        }

        let listeners = self.listeners_of(rule.route);
        let accepts_host =
            |listener: &&Listener| rule.host.ends_with(listener.host.trim_start_matches('*'));
        let listener = listeners.iter().find(accepts_host).or(listeners.first())?;
        let host = match rule.host.strip_prefix('*') {
            Some(suffix) if listener.host.ends_with(suffix) => listener.host,
            None if rule.host.is_empty() => listener.host,
            _ => rule.host,
        };
        Some(EntryPoint {
            route_kind: meta::kind(rule.route.object()).into(),
            route: self.id(rule.route.object()),
            port: listener.port,
            host: match host {
                "" | "*" => ANY_HOST.into(),
                _ => host.replace('*', "any"),
            },
            path: format!("/{}", rule.path?.trim_start_matches('/')),
            services,
        })
    }

    /// Returns the entry point that has the host and port of a URL, and the longest prefix of its path.
    pub fn entry_point(&self, url: &str) -> Option<&EntryPoint> {
        let (authority, path) = split_url(url)?;
        let on_host = self
            .entry_points
            .values()
            .filter(|entry| entry.authority() == authority);
        on_host.max_by_key(|entry| (path.starts_with(&entry.path[1..]), entry.path.len()))
    }

    pub(super) fn gateway_target(&self, url: &str) -> Result<Target, TargetError> {
        let entry = self
            .entry_point(url)
            .ok_or_else(|| TargetError::UnknownEntryPoint {
                known: self.entry_points.keys().cloned().collect(),
            })?;
        let (_, path) = split_url(url).unwrap_or_default();
        if !target::is_url_encoded(path) {
            return Err(TargetError::UnencodedPath);
        }
        Ok(Target {
            service: url.into(),
            route_host: Some(entry.host.clone()),
            host: format!("{GATEWAY_SERVICE}.{MESH_NAMESPACE}"),
            port: entry.port,
            path: format!("/{path}"),
        })
    }
}

impl EntryPoint {
    fn authority(&self) -> String {
        match self.port {
            HTTP_PORT => self.host.clone(),
            port => format!("{}:{port}", self.host),
        }
    }
}

/// Returns the authority of a URL, and its path without the leading slash.
fn split_url(url: &str) -> Option<(&str, &str)> {
    let rest = url.strip_prefix(URL_SCHEME)?;
    Some(rest.split_once('/').unwrap_or((rest, "")))
}

/// Returns the path of the first of a rule's `matches` for which `path_of` has one.
fn plain_path<M>(matches: &[M], path_of: fn(&M) -> Option<&str>) -> Option<&str> {
    if matches.is_empty() {
        return Some("/");
    }
    matches
        .iter()
        .filter_map(path_of)
        .find(|path| target::is_url_encoded(path))
}

/// Returns the literal path of a match that has no other condition.
fn http_route_path(conditions: &gateway_api::Match) -> Option<&str> {
    let path = conditions.path.as_ref()?;
    let is_plain = conditions.method.is_none()
        && conditions.headers.is_empty()
        && conditions.query_params.is_empty();
    (is_plain && path.r#type != "RegularExpression").then_some(&path.value)
}

/// Returns the literal path of a match that has no other condition.
fn virtual_service_path(conditions: &HttpMatchRequest) -> Option<&str> {
    let others = HttpMatchRequest {
        uri: None,
        name: String::new(),
        ignore_uri_case: false,
        ..conditions.clone()
    };
    match conditions.uri.as_ref()? {
        StringMatch::Prefix(path) | StringMatch::Exact(path) => {
            (others == HttpMatchRequest::default()).then_some(path)
        }
        StringMatch::Regex(_) | StringMatch::Present => None,
    }
}
