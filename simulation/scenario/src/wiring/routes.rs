//! Checks the gateways, backends and subsets that routes refer to.

use serde_json::{Value, json};
use trireme_model::meta;

use super::{Checker, list};
use crate::Rule;
use crate::json::{entries, items, text};
use crate::manifests::{Backend, ISTIO_GATEWAY, RouteRule};

impl Checker<'_> {
    pub(super) fn check_routes(&mut self) {
        for route in self.manifests.of_kind("VirtualService") {
            self.check_rule_order(route);
            if items(&route["spec"]["gateways"])
                .iter()
                .any(|gateway| gateway != "mesh")
            {
                self.check_gateway(route, "spec.gateways", ISTIO_GATEWAY);
            }
        }
        for route in self.manifests.of_kind("HTTPRoute") {
            if items(&route["spec"]["parentRefs"])
                .iter()
                .any(|parent| parent["kind"] != "Service")
            {
                self.check_gateway(route, "spec.parentRefs", "Gateway");
            }
        }

        for service in self.manifests.of_kind("Service") {
            self.check_competing_routes(&self.manifests.id(service));
        }

        for rule in self.manifests.rules() {
            for backend in &rule.backends {
                self.check_backend(&rule, backend);
                if rule.path.is_none() {
                    self.findings.assumption(rule.route, &backend.path, "The default load has no request for a rule that matches headers or a pattern.", "Test it on a cluster.");
                }
            }
        }
    }

    /// The first rule of a VirtualService that matches a request gets it.
    fn check_rule_order(&mut self, route: &Value) {
        let rules = items(&route["spec"]["http"]);
        let matches_all = |rule: &Value| {
            let conditions = items(&rule["match"]);
            conditions.is_empty() || conditions.contains(&json!({"uri": {"prefix": "/"}}))
        };
        if let Some(index) = rules.iter().position(matches_all)
            && index + 1 < rules.len()
        {
            self.findings.mistake(
                Rule::Route,
                route,
                &format!("spec.http[{index}].match"),
                "This rule matches every request, so the later ones get none.",
                "Move it to the end.",
            );
        }
    }

    /// Gateways merge the VirtualServices of a host, but sidecars do not.
    fn check_competing_routes(&mut self, service: &str) {
        let manifests = self.manifests;
        let routes = manifests.of_kind("VirtualService").filter(|route| {
            route["spec"]["http"].is_array()
                && route["spec"]["exportTo"].is_null()
                && manifests.routes_mesh_traffic(route, service)
        });
        for route in routes.skip(1) {
            let explanation = format!(
                "Another VirtualService also routes {service}, and sidecars use only the oldest."
            );
            self.findings
                .mistake(
                    Rule::Route,
                    route,
                    "spec.hosts",
                    &explanation,
                    "Merge their rules.",
                )
                .explains(service);
        }
    }

    fn check_gateway(&mut self, route: &Value, field: &str, kind: &str) {
        if !self.manifests.listeners_of(route).is_empty() {
            return;
        }
        // Gateways usually belong to the platform. One that the input defines and no route uses is probably the intended one.
        let mut routes = self.manifests.of_kind(meta::kind(route));
        let has_unused_gateway = self.manifests.of_kind(kind).next().is_some()
            && routes.all(|other| self.manifests.listeners_of(other).is_empty());
        self.findings
            .mistake(
                Rule::Route,
                route,
                field,
                "The route's Gateway is not in the input, so no request takes this route.",
                "Correct its name and namespace, or add it to the input.",
            )
            .unless(!has_unused_gateway);
    }

    fn check_backend(&mut self, rule: &RouteRule, backend: &Backend) {
        let Backend {
            path,
            reference,
            service: id,
        } = backend;
        let port = &reference["port"];
        let host = reference["host"].as_str();
        let Some(service) = self.manifests.object("Service", id) else {
            let is_elsewhere = host.is_some_and(|host| {
                host.contains('.') && !host.contains(&format!(".{}.", meta::namespace(rule.route)))
            }) || !reference["namespace"].is_null()
                || port["name"] == "use-annotation";
            let field = format!("{path}.{}", if host.is_some() { "host" } else { "name" });
            let explanation = match host {
                Some(host) if !host.contains('.') => format!(
                    "The short name {host} refers to the route's namespace, {}, which has no such Service.",
                    meta::namespace(rule.route)
                ),
                _ => format!("The Service {} is not in the input.", host.unwrap_or(id)),
            };
            let routed = self.manifests.id_of_host(
                text(&rule.route["spec"]["hosts"][0]),
                meta::namespace(rule.route),
            );
            self.findings
                .mistake(
                    Rule::Route,
                    rule.route,
                    &field,
                    &explanation,
                    "Correct the name, or add the Service to the input.",
                )
                .unless(is_elsewhere)
                .explains(&routed);
            return;
        };

        let ports = items(&service["spec"]["ports"]);
        let is_requested = |candidate: &Value| match port["name"].as_str() {
            Some(name) => candidate["name"] == name,
            None => candidate["port"] == *port || candidate["port"] == port["number"],
        };
        if !port.is_null()
            && !ports.iter().any(is_requested)
            && service["spec"]["type"] != "ExternalName"
        {
            let explanation = format!(
                "The Service {id} does not have this port. It has {}.",
                list(ports.iter().map(|port| &port["port"]))
            );
            self.findings
                .mistake(
                    Rule::Route,
                    rule.route,
                    &entries(port).fold(format!("{path}.port"), |field, (key, _)| {
                        format!("{field}.{key}")
                    }),
                    &explanation,
                    "Use a port of the Service, not of its pods.",
                )
                .explains(id);
        }

        if let Some(subset) = reference["subset"]
            .as_str()
            .filter(|subset| !subset.is_empty())
        {
            self.check_subset(rule, backend, subset);
        }
    }

    fn check_subset(&mut self, rule: &RouteRule, backend: &Backend, name: &str) {
        let service = &backend.service;
        let definition = self
            .manifests
            .destination_rules_of(service)
            .into_iter()
            .find_map(|destination_rule| {
                let index = items(&destination_rule["spec"]["subsets"])
                    .iter()
                    .position(|subset| subset["name"] == name)?;
                Some((destination_rule, index))
            });
        let Some((destination_rule, index)) = definition else {
            self.findings
                .mistake(
                    Rule::Route,
                    rule.route,
                    &format!("{}.subset", backend.path),
                    &format!("No DestinationRule defines the subset {name} of {service}, so its requests get a 503."),
                    "Define the subset before a route uses it.",
                )
                .explains(service);
            return;
        };

        let labels = &destination_rule["spec"]["subsets"][index]["labels"];
        let workloads = self.manifests.workloads_behind(service);
        if !workloads
            .iter()
            .any(|workload| workload.has_json_labels(labels) && workload.replicas() > 0)
        {
            self.findings
                .mistake(
                    Rule::Route,
                    destination_rule,
                    &format!("spec.subsets[{index}].labels"),
                    &format!(
                        "The subset {name} matches no pod of {service}, so its requests get a 503."
                    ),
                    "Correct the labels, or remove the route to the subset.",
                )
                .unless(workloads.is_empty())
                .explains(service);
        }
    }
}
