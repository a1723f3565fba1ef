//! Checks the gateways, backends and subsets that routes refer to.

use trireme_model::istio::gateway_api::RouteSpec;
use trireme_model::istio::{HttpMatchRequest, HttpRoute, StringMatch};
use trireme_model::meta;

use super::{Checker, list};
use crate::Rule;
use crate::manifests::{
    Backend, BackendPort, ISTIO_GATEWAY, Route, RouteRule, Service, VirtualService,
};

impl Checker<'_> {
    pub(super) fn check_routes(&mut self) {
        for route in self.manifests.all() {
            self.check_rule_order(route);
            if route.spec.gateways.iter().any(|gateway| gateway != "mesh") {
                self.check_gateway(Route::Istio(route), "spec.gateways", ISTIO_GATEWAY);
            }
        }
        for route in self.manifests.all::<RouteSpec>() {
            let mut parents = route.spec.parent_refs.iter();
            if parents.any(|parent| parent.kind != "Service") {
                self.check_gateway(Route::Http(route), "spec.parentRefs", "Gateway");
            }
        }

        for service in self.manifests.of_kind("Service") {
            self.check_competing_routes(&self.manifests.id(service));
        }

        for rule in self.manifests.rules() {
            for backend in &rule.backends {
                self.check_backend(&rule, backend);
                if rule.path.is_none() {
                    self.findings
                        .assumption(rule.route.object(), &backend.path)
                        .because("The default load has no request for a rule that matches headers or a pattern.")
                        .suggest("Test it on a cluster.");
                }
            }
        }
    }

    /// The first rule of a VirtualService that matches a request gets it.
    fn check_rule_order(&mut self, route: VirtualService) {
        let rules = &route.spec.http;
        let any_path = HttpMatchRequest {
            uri: Some(StringMatch::Prefix("/".into())),
            ..HttpMatchRequest::default()
        };
        let matches_all =
            |rule: &HttpRoute| rule.r#match.is_empty() || rule.r#match.contains(&any_path);
        if let Some(index) = rules.iter().position(matches_all)
            && index + 1 < rules.len()
        {
            let field = format!("spec.http[{index}].match");
            self.findings
                .mistake(Rule::Route, route.object, &field)
                .because("This rule matches every request, so the later ones get none.")
                .suggest("Move it to the end.");
        }
    }

    /// Gateways merge the VirtualServices of a host, but sidecars do not.
    fn check_competing_routes(&mut self, service: &str) {
        let routes = self
            .manifests
            .virtual_services_of(service)
            .filter(|route| !route.spec.http.is_empty() && route.spec.export_to.is_empty());
        for route in routes.skip(1) {
            self.findings
                .mistake(Rule::Route, route.object, "spec.hosts")
                .explains(service)
                .because(format!("Another VirtualService also routes {service}, and sidecars use only the oldest."))
                .suggest("Merge their rules.");
        }
    }

    fn check_gateway(&mut self, route: Route, field: &str, kind: &str) {
        if !self.manifests.listeners_of(route).is_empty() {
            return;
        }
        // Gateways usually belong to the platform. One that the input defines and no route uses is probably the intended one.
        let mut routes = self
            .manifests
            .routes()
            .filter(|other| meta::kind(other.object()) == meta::kind(route.object()));
        let has_unused_gateway = self.manifests.of_kind(kind).next().is_some()
            && routes.all(|other| self.manifests.listeners_of(other).is_empty());
        self.findings
            .mistake(Rule::Route, route.object(), field)
            .unless(!has_unused_gateway)
            .because("The route's Gateway is not in the input, so no request takes this route.")
            .suggest("Correct its name and namespace, or add it to the input.");
    }

    fn check_backend(&mut self, rule: &RouteRule, backend: &Backend) {
        let id = &backend.service;
        let Some(service): Option<Service> = self.manifests.get(id) else {
            return self.report_missing_backend(rule.route, backend);
        };

        if let Some(port) = backend.port
            && !service.ports().iter().any(|known| port.matches(known))
            && !service.is_external_name()
        {
            let field = match (rule.route, port) {
                (Route::Http(_), _) => "port",
                (_, BackendPort::Name(_)) => "port.name",
                (_, BackendPort::Number(_)) => "port.number",
            };
            let path = format!("{}.{field}", backend.path);
            self.findings
                .mistake(Rule::Route, rule.route.object(), &path)
                .explains(id)
                .because(format!(
                    "The Service {id} does not have this port. It has {}.",
                    list(service.ports().iter().map(|port| port.port))
                ))
                .suggest("Use a port of the Service, not of its pods.");
        }

        if let Some(destination) = backend.destination
            && !destination.subset.is_empty()
        {
            self.check_subset(rule, backend, &destination.subset);
        }
    }

    fn report_missing_backend(&mut self, route: Route, backend: &Backend) {
        let namespace = meta::namespace(route.object());
        let host = backend.destination.map(|destination| &destination.host);
        let is_elsewhere = host
            .is_some_and(|host| host.contains('.') && !host.contains(&format!(".{namespace}.")))
            || backend.has_namespace
            || backend.port == Some(BackendPort::Name("use-annotation"));

        let field = if host.is_some() { "host" } else { "name" };
        let explanation = match host {
            Some(host) if !host.contains('.') => format!(
                "The short name {host} refers to the route's namespace, {namespace}, which has no such Service."
            ),
            _ => format!(
                "The Service {} is not in the input.",
                host.unwrap_or(&backend.service)
            ),
        };
        let routed_host = match route {
            Route::Istio(route) => route.spec.hosts.first().map_or("", String::as_str),
            _ => "",
        };
        let path = format!("{}.{field}", backend.path);
        self.findings
            .mistake(Rule::Route, route.object(), &path)
            .unless(is_elsewhere)
            .explains(&self.manifests.id_of_host(routed_host, namespace))
            .because(explanation)
            .suggest("Correct the name, or add the Service to the input.");
    }

    fn check_subset(&mut self, rule: &RouteRule, backend: &Backend, name: &str) {
        let service = &backend.service;
        let definition = self
            .manifests
            .destination_rules_of(service)
            .into_iter()
            .find_map(|destination_rule| {
                let mut subsets = destination_rule.spec.subsets.iter();
                let index = subsets.position(|subset| subset.name == name)?;
                Some((destination_rule, index))
            });
        let Some((destination_rule, index)) = definition else {
            let field = format!("{}.subset", backend.path);
            self.findings
                .mistake(Rule::Route, rule.route.object(), &field)
                .explains(service)
                .because(format!("No DestinationRule defines the subset {name} of {service}, so its requests get a 503."))
                .suggest("Define the subset before a route uses it.");
            return;
        };

        let labels = &destination_rule.spec.subsets[index].labels;
        let workloads = self.manifests.workloads_behind(service);
        if !workloads
            .iter()
            .any(|workload| workload.has_labels(labels) && workload.has_replicas())
        {
            let field = format!("spec.subsets[{index}].labels");
            self.findings
                .mistake(Rule::Route, destination_rule.object, &field)
                .unless(workloads.is_empty())
                .explains(service)
                .because(format!(
                    "The subset {name} matches no pod of {service}, so its requests get a 503."
                ))
                .suggest("Correct the labels, or remove the route to the subset.");
        }
    }
}
