//! Builds Sidecar scopes: selects the services, VirtualServices and DestinationRules that are visible to a workload.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use trireme_model::istio::{self, OutboundTrafficMode};
use trireme_reconcile::ObjectKey;

use crate::dual_stack::IpFamilies;
use crate::gateway::api::ServiceRoutes;
use crate::gateway_name::MESH_GATEWAY;
use crate::invalidation::ScopeVersion;
use crate::protocol::Protocol;
use crate::provider::ProviderService;
use crate::routing::{Routing, RoutingIndex};
use crate::rules::RuleIndex;
use crate::scope::{Egress, EgressPort, Scope, ScopeKey};
use crate::service::{Origin, Resolution, Service};
use crate::view::{View, selects};
use crate::workload::{Role, Workload};
use crate::{host, ownership};

/// Returns the key of the scope that a workload belongs to.
pub fn scope_key(
    view: &View,
    routings: &RoutingIndex,
    rules: &RuleIndex,
    workload: &Workload,
) -> ScopeKey {
    let filters = view.envoy_filters.values();
    let depends_on_labels = workload.role == Role::Router
        || routings.uses_source_labels
        || rules.uses_workload_selector
        || view.telemetries.values().any(|telemetry| crate::telemetry::is_workload_scoped(telemetry))
        // With an OpenTelemetry provider, the generated configuration also depends on the workload's labels,
        // because the service name in spans is derived from them.
        || view.mesh.extension_providers.iter().any(|provider| provider.opentelemetry.is_some())
        || filters
            .clone()
            .any(|filter| filter.spec.workload_selector.is_some());
    ScopeKey {
        role: workload.role,
        families: IpFamilies::of(view, workload),
        is_pod: view.pods.contains_key(&workload.key()),
        overrides: view.overrides(workload),
        namespace: workload.namespace.clone(),
        sidecar: sidecar_of(view, workload).map(|sidecar| ObjectKey::of(&sidecar.metadata)),
        labels: match depends_on_labels {
            true => workload.labels.clone(),
            false => BTreeMap::new(),
        },
    }
}

/// Builds the scope with this key, of which `workload` is a member.
pub fn build_scope(
    view: &View,
    routings: &RoutingIndex,
    rules: &RuleIndex,
    workload: &Workload,
    key: ScopeKey,
) -> Scope {
    let sidecar = key
        .sidecar
        .as_ref()
        .and_then(|sidecar_key| view.sidecars.get(sidecar_key));
    let namespace = workload.namespace.as_str();
    let visible = VisibleServices {
        view,
        namespace,
        role: key.role,
    };
    let visible_routings: Vec<Arc<Routing>> = routings
        .for_gateway(MESH_GATEWAY)
        .iter()
        .filter(|routing| routing.visibility.includes(namespace))
        .cloned()
        .collect();

    let listeners = sidecar.map_or(&[][..], |sidecar| &sidecar.spec.egress);
    let mut services = BTreeMap::new();
    let mut egress: Vec<Egress> = match listeners.is_empty() {
        true => {
            let all = visible.all();
            services = match key.role {
                Role::Router => gateway_destinations(view, routings, workload, visible),
                Role::Sidecar | Role::Grpc => all.clone(),
            };
            vec![Egress {
                port: None,
                bind: String::new(),
                bound: false,
                services: all,
                routings: visible_routings,
            }]
        }
        false => {
            let narrow = |listener| sidecar_egress(listener, visible, &visible_routings);
            let egress: Vec<Egress> = listeners.iter().map(narrow).collect();
            for listener in &egress {
                let local = listener.services.iter();
                services.extend(local.map(|(host, service)| (host.clone(), service.clone())));
                let destinations = listener
                    .routings
                    .iter()
                    .flat_map(|routing| routing.destinations());
                for destination in destinations {
                    if let Some(service) = visible.get(&destination.host) {
                        services.insert(service.host.clone(), service.clone());
                    }
                }
            }
            egress
        }
    };

    // Always make the services of MeshConfig extension providers visible to the workload. This applies even if a
    // provider's service is not exported to the workload's namespace. It also applies if that namespace defines its
    // own service with the same host.
    let providers = view.mesh.extension_providers.iter();
    for provider in providers.filter_map(|provider| ProviderService::of(view, provider)) {
        services.insert(provider.service.host.clone(), provider.service.clone());
    }

    let service_routes = ServiceRoutes::for_client(view, workload, &services);
    let backends = service_routes
        .backends(view)
        .filter_map(|host| visible.get(&host));
    for backend in backends {
        services
            .entry(backend.host.clone())
            .or_insert_with(|| backend.clone());
    }

    services
        .values_mut()
        .for_each(|service| visible.merge_ports(service));
    if key.overrides.dns_capture && key.overrides.dns_auto_allocate != Some(false) {
        crate::dns_capture::allocate_addresses(&mut services, key.families);
    }

    key.families.restrict_services(&mut services);
    for listener in &mut egress {
        for entry in listener
            .services
            .values_mut()
            .filter(|service| service.origin == Origin::ServiceEntry)
        {
            if let Some(completed) = services
                .get(&entry.host)
                .filter(|service| service.source == entry.source)
            {
                entry.clone_from(completed);
            }
        }
        key.families.restrict_services(&mut listener.services);
    }

    let found = services.iter().filter_map(|(host, service)| {
        let root = view.mesh.root_namespace.as_str();
        let rule = rules.find(service, namespace, &workload.labels, root)?;
        Some((host.clone(), rule.clone()))
    });
    let mut aliases: BTreeMap<String, Vec<Arc<Service>>> = BTreeMap::new();
    let alias_services = services
        .values()
        .filter(|service| service.resolution == Resolution::Alias);
    for service in alias_services {
        let same = aliases.entry(service.external_name.clone()).or_default();
        same.push(service.clone());
    }

    let policy = sidecar
        .and_then(|sidecar| sidecar.spec.outbound_traffic_policy.as_ref())
        .or(view.mesh.outbound_traffic_policy.as_ref());
    Scope {
        rules: found.collect(),
        aliases,
        key,
        egress,
        services: Arc::new(services),
        version: ScopeVersion::default(),
        allow_any: policy.is_none_or(|policy| policy.mode == OutboundTrafficMode::AllowAny),
        egress_proxy: policy.and_then(|policy| policy.egress_proxy.clone()).map(
            |mut destination| {
                destination.host = host::resolve(&destination.host, namespace);
                destination
            },
        ),
        sidecar: sidecar.cloned(),
        service_routes,
        generated: Mutex::default(),
    }
}

/// The services that are visible in a namespace. They are looked up on demand, because most Sidecar resources list only
/// a few services.
#[derive(Clone, Copy)]
struct VisibleServices<'a> {
    view: &'a View,
    namespace: &'a str,
    role: Role,
}

impl<'a> VisibleServices<'a> {
    fn get(self, host: &str) -> Option<&'a Arc<Service>> {
        let registry = &self.view.registry;
        registry.visible_if(host, self.namespace, |service| self.is_permitted(service))
    }

    fn is_permitted(self, service: &Service) -> bool {
        ownership::is_visible(self.view, service, self.namespace, self.role)
    }

    /// Adds the ports of the namespace's other ServiceEntries that describe the same host in the same way.
    fn merge_ports(self, service: &mut Arc<Service>) {
        if service.origin != Origin::ServiceEntry {
            return;
        }
        for other in self.view.registry.for_host(&service.host) {
            let [ours, theirs] = [&*service, other].map(|service| {
                (
                    service.origin,
                    &service.namespace,
                    service.resolution,
                    service.mesh_external,
                    &service.addresses,
                    &service.endpoints,
                    &service.selector,
                    &service.subject_alt_names,
                    &service.visibility,
                )
            });
            if other.source == service.source || ours != theirs || !self.is_permitted(other) {
                continue;
            }
            for port in &other.ports {
                if service.port(port.number).is_none() {
                    Arc::make_mut(service).ports.push(port.clone());
                }
            }
        }
    }

    fn iter(self) -> impl Iterator<Item = (&'a String, &'a Arc<Service>)> {
        let registry = &self.view.registry;
        registry.all_visible(self.namespace, move |service| self.is_permitted(service))
    }

    fn all(self) -> BTreeMap<String, Arc<Service>> {
        let all = self.iter();
        all.map(|(host, service)| (host.clone(), service.clone()))
            .collect()
    }
}

/// Returns the services that a gateway's routes and rate limit filters refer to. A gateway only receives configuration
/// for these services, and not for the rest of the mesh.
fn gateway_destinations(
    view: &View,
    routings: &RoutingIndex,
    workload: &Workload,
    visible: VisibleServices<'_>,
) -> BTreeMap<String, Arc<Service>> {
    let gateways = crate::gateway::gateways_for_workload(view, workload).into_iter();
    let bound = gateways.flat_map(|gateway| {
        let name = ObjectKey::of(&gateway.metadata).to_string();
        routings.for_gateway(&name).iter()
    });
    let bound = bound.filter(|routing| routing.visibility.includes(&workload.namespace));
    let mut hosts: Vec<String> = bound
        .flat_map(|routing| routing.destinations())
        .map(|destination| destination.host.clone())
        .collect();
    hosts.extend(crate::gateway::ingress::destinations(view, workload));
    hosts.extend(crate::gateway::api::destinations(view, workload));
    hosts.extend(crate::filters::rate_limit_hosts(view, workload));

    let mut services = BTreeMap::new();
    for host in hosts {
        let Some(service) = visible.get(&host) else {
            continue;
        };
        if let Some(target) = visible.get(&service.external_name) {
            services.insert(target.host.clone(), target.clone());
        }
        services.insert(host, service.clone());
    }
    services
}

/// Returns the Sidecar resource that applies to a workload. A Sidecar in the workload's namespace that selects the
/// workload has the highest precedence. Next is a Sidecar in that namespace without a selector, and last is a Sidecar
/// in the root namespace without a selector. At each level, the oldest Sidecar wins.
fn sidecar_of<'a>(view: &'a View, workload: &Workload) -> Option<&'a Arc<istio::Sidecar>> {
    if workload.role == Role::Router {
        return None;
    }
    let sidecars_in = |namespace: &str| {
        let mut found: Vec<_> = view
            .sidecars
            .values()
            .filter(|sidecar| sidecar.namespace() == namespace)
            .collect();
        found.sort_by_key(|sidecar| {
            sidecar
                .metadata
                .creation_timestamp
                .as_ref()
                .map(|time| time.0)
        });
        found
    };

    let local = sidecars_in(&workload.namespace);
    let selects_workload = |sidecar: &&&Arc<istio::Sidecar>| {
        let selector = sidecar.spec.workload_selector.as_ref();
        selector.is_some_and(|selector| selects(&selector.labels, &workload.labels))
    };
    let has_no_selector =
        |sidecar: &&&Arc<istio::Sidecar>| sidecar.spec.workload_selector.is_none();
    local
        .iter()
        .find(selects_workload)
        .or_else(|| local.iter().find(has_no_selector))
        .copied()
        .or_else(|| {
            sidecars_in(&view.mesh.root_namespace)
                .iter()
                .find(has_no_selector)
                .copied()
        })
}

fn sidecar_egress(
    listener: &istio::EgressListener,
    visible: VisibleServices<'_>,
    routings: &[Arc<Routing>],
) -> Egress {
    let VisibleServices {
        view, namespace, ..
    } = visible;
    let patterns: Vec<(&str, String)> = listener
        .hosts
        .iter()
        .filter_map(|text| text.split_once('/'))
        .map(|(within, name)| (if within == "." { namespace } else { within }, name))
        .filter(|(within, _)| *within != "~")
        .map(|(within, name)| (within, name.to_ascii_lowercase()))
        .collect();
    let within = |pattern: &str, of: &str| pattern == "*" || pattern == of;
    let is_selected = |service: &Service| {
        let mut patterns = patterns.iter();
        patterns.any(|(namespace_pattern, name)| {
            host::covers(name, &service.host) && within(namespace_pattern, &service.namespace)
        })
    };

    let mut services = BTreeMap::new();
    let mut pick = |name: &String, service: &Arc<Service>| {
        // Several namespaces may define a service with this host. The Sidecar's host pattern may select a different
        // service than the service that is visible by default.
        let candidates = view.registry.for_host(name).iter();
        let picked = [service].into_iter().chain(candidates);
        let mut picked = picked.filter(|service| {
            service.visibility.includes(namespace)
                && is_selected(service)
                && visible.is_permitted(service)
        });
        if let Some(service) = picked.next() {
            services.insert(name.clone(), service.clone());
        }
    };
    if patterns.iter().any(|(_, name)| host::is_wildcard(name)) {
        for (name, service) in visible.iter() {
            pick(name, service);
        }
    } else {
        // Without wildcards, look up each host instead of scanning all services.
        for (_, name) in &patterns {
            if let Some(service) = visible.get(name) {
                pick(name, service);
            }
        }
    }

    let selected_routings = routings.iter().filter(|routing| {
        patterns.iter().any(|(namespace_pattern, name)| {
            within(namespace_pattern, &routing.key.namespace)
                && routing.hosts.iter().any(|host| host::matches(name, host))
        })
    });
    let routings = selected_routings.cloned().collect();
    Egress {
        port: listener.port.as_ref().map(|port| EgressPort {
            number: port.number,
            name: port.name.clone(),
            protocol: Protocol::parse(&port.protocol),
        }),
        bind: listener.bind.clone(),
        bound: listener.capture_mode == istio::CaptureMode::None,
        services,
        routings,
    }
}
