//! The HTTP rules of Ingresses, HTTPRoutes and VirtualServices in one form, and the entry points that they define.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::meta;

use super::source::ISTIO_GATEWAY;
use super::{MESH_NAMESPACE, Manifests};
use crate::json::{entries, items, text};
use crate::target::{self, Target, TargetError};

/// The name of the simulated gateway's Service in [`MESH_NAMESPACE`].
pub const GATEWAY_SERVICE: &str = "istio-ingressgateway";
/// The start of the URL of an entry point.
pub(crate) const URL_SCHEME: &str = "http://";
const HTTP_PORT: u16 = 80;
/// The host of requests to a route that accepts every host.
const ANY_HOST: &str = "any-host.example";

/// A rule that sends requests to Services.
pub(crate) struct RouteRule<'a> {
    pub(crate) route: &'a Value,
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
    pub(crate) reference: &'a Value,
    /// The ID of the Service.
    pub(crate) service: String,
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

impl Manifests {
    pub(crate) fn rules(&self) -> Vec<RouteRule<'_>> {
        let mut rules = Vec::new();
        for ingress in self.of_kind("Ingress") {
            self.add_ingress_rules(ingress, &mut rules);
        }
        for route in self.of_kind("HTTPRoute") {
            self.add_http_route_rules(route, &mut rules);
        }
        for route in self.of_kind("VirtualService") {
            self.add_virtual_service_rules(route, &mut rules);
        }
        rules
    }

    fn add_ingress_rules<'a>(&self, route: &'a Value, rules: &mut Vec<RouteRule<'a>>) {
        let mut add = |host, path, field: &str, backend: &'a Value| {
            let reference = &backend["service"];
            if let Some(name) = reference["name"].as_str() {
                let service = self.id_in(meta::namespace(route), name);
                let backends = vec![Backend {
                    path: format!("{field}.service"),
                    reference,
                    service,
                }];
                rules.push(RouteRule {
                    route,
                    host,
                    path: Some(path),
                    backends,
                });
            }
        };

        for (rule_index, rule) in items(&route["spec"]["rules"]).iter().enumerate() {
            for (index, path) in items(&rule["http"]["paths"]).iter().enumerate() {
                let field = format!("spec.rules[{rule_index}].http.paths[{index}].backend");
                add(
                    text(&rule["host"]),
                    text(&path["path"]),
                    &field,
                    &path["backend"],
                );
            }
        }
        add(
            "",
            "/",
            "spec.defaultBackend",
            &route["spec"]["defaultBackend"],
        );
    }

    fn add_http_route_rules<'a>(&self, route: &'a Value, rules: &mut Vec<RouteRule<'a>>) {
        for (rule_index, rule) in items(&route["spec"]["rules"]).iter().enumerate() {
            let mut backends = Vec::new();
            for (index, reference) in items(&rule["backendRefs"]).iter().enumerate() {
                if matches!(text(&reference["kind"]), "" | "Service") && reference["weight"] != 0 {
                    let namespace = reference["namespace"]
                        .as_str()
                        .unwrap_or(meta::namespace(route));
                    backends.push(Backend {
                        path: format!("spec.rules[{rule_index}].backendRefs[{index}]"),
                        reference,
                        service: self.id_in(namespace, text(&reference["name"])),
                    });
                }
            }

            let path = plain_path(&rule["matches"], "path", |path| {
                path["value"]
                    .as_str()
                    .filter(|_| path["type"] != "RegularExpression")
            });
            rules.push(RouteRule {
                route,
                host: text(&route["spec"]["hostnames"][0]),
                path,
                backends,
            });
        }
    }

    fn add_virtual_service_rules<'a>(&self, route: &'a Value, rules: &mut Vec<RouteRule<'a>>) {
        for (rule_index, rule) in items(&route["spec"]["http"]).iter().enumerate() {
            let destinations = items(&rule["route"]);
            let mut backends = Vec::new();
            for (index, weighted) in destinations.iter().enumerate() {
                if destinations.len() == 1 || weighted["weight"].as_u64() > Some(0) {
                    let reference = &weighted["destination"];
                    backends.push(Backend {
                        path: format!("spec.http[{rule_index}].route[{index}].destination"),
                        reference,
                        service: self.id_of_host(text(&reference["host"]), meta::namespace(route)),
                    });
                }
            }

            let path = plain_path(&rule["match"], "uri", |uri| {
                uri["prefix"].as_str().or(uri["exact"].as_str())
            });
            rules.push(RouteRule {
                route,
                host: text(&route["spec"]["hosts"][0]),
                path,
                backends,
            });
        }
    }

    /// Returns true if a route applies to the mesh's requests to the Service with this ID.
    pub(crate) fn routes_mesh_traffic(&self, route: &Value, service: &str) -> bool {
        let spec = &route["spec"];
        let is_service =
            |host: &Value| self.id_of_host(text(host), meta::namespace(route)) == service;
        let gateways = items(&spec["gateways"]);
        let is_in_mesh = gateways.is_empty() || gateways.iter().any(|gateway| gateway == "mesh");
        is_in_mesh && items(&spec["hosts"]).iter().any(is_service)
            || items(&spec["parentRefs"])
                .iter()
                .any(|parent| parent["kind"] == "Service" && is_service(&parent["name"]))
    }

    /// Returns the listeners of the gateways in the manifests that a route names.
    pub(crate) fn listeners_of(&self, route: &Value) -> Vec<Listener<'_>> {
        if meta::kind(route) == "Ingress" {
            return vec![Listener {
                port: HTTP_PORT,
                host: "",
            }];
        }

        let mut listeners = Vec::new();
        for name in items(&route["spec"]["gateways"]).iter().map(text) {
            let id = match name.split_once('/') {
                Some((namespace, name)) => self.id_in(namespace, name),
                None => self.id_of_host(name, meta::namespace(route)),
            };
            let gateway = self.object(ISTIO_GATEWAY, &id).unwrap_or(&Value::Null);
            for server in items(&gateway["spec"]["servers"]) {
                let port = (&server["port"]["number"])
                    .as_u64()
                    .and_then(|port| port.try_into().ok())
                    .unwrap_or(HTTP_PORT);
                let hosts = items(&server["hosts"])
                    .iter()
                    .filter_map(|host| text(host).rsplit('/').next());
                listeners.extend(hosts.map(|host| Listener { port, host }));
            }
        }

        for parent in items(&route["spec"]["parentRefs"])
            .iter()
            .filter(|parent| parent["kind"] != "Service")
        {
            let namespace = parent["namespace"]
                .as_str()
                .unwrap_or(meta::namespace(route));
            let gateway = self.object("Gateway", &self.id_in(namespace, text(&parent["name"])));
            let mut specs: Vec<&Value> =
                items(&gateway.unwrap_or(&Value::Null)["spec"]["listeners"])
                    .iter()
                    .collect();
            specs.sort_by_key(|spec| {
                spec["name"] != parent["sectionName"] && spec["port"] != parent["port"]
            });
            listeners.extend(specs.into_iter().map(|spec| {
                Listener {
                    port: (&spec["port"])
                        .as_u64()
                        .and_then(|port| port.try_into().ok())
                        .unwrap_or(HTTP_PORT),
                    host: text(&spec["hostname"]),
                }
            }));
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
                .map(|backend| backend.reference.to_string())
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
            route_kind: meta::kind(rule.route).into(),
            route: self.id(rule.route),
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

/// Returns the path of the first of a rule's `matches` that has no other condition. `read` gets its field `path_field`.
fn plain_path<'a>(
    matches: &'a Value,
    path_field: &str,
    read: fn(&Value) -> Option<&str>,
) -> Option<&'a str> {
    if items(matches).is_empty() {
        return Some("/");
    }
    items(matches)
        .iter()
        .filter(|conditions| {
            entries(conditions)
                .all(|(key, _)| [path_field, "name", "ignoreUriCase"].contains(&key.as_str()))
        })
        .filter_map(|conditions| read(&conditions[path_field]))
        .find(|path| target::is_url_encoded(path))
}
