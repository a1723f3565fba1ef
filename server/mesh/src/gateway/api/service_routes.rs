//! Routes whose parent is a Service. They configure the Service's clients in the mesh: all clients if the route is in the
//! Service's namespace (a producer route), and otherwise those in the route's namespace (a consumer route).

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_model::istio::gateway_api::{Reference, Route};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::ObjectKey;

use super::ConditionError;
use super::attachment::AnyRoute;
use crate::protocol::Treatment;
use crate::service::{Origin, Port, Resolution, Service};
use crate::view::View;
use crate::workload::{Role, Workload};

#[derive(Debug)]
struct Attachment {
    kind: &'static Kind,
    object: Arc<Route>,
    ports: Vec<u32>,
}

impl Attachment {
    fn route(&self) -> AnyRoute<'_> {
        AnyRoute {
            kind: self.kind,
            object: &self.object,
            in_mesh: true,
        }
    }
}

/// The routes that apply to a client, by the host of their parent.
#[derive(Debug, Default)]
pub struct ServiceRoutes(BTreeMap<String, Vec<Attachment>>);

/// Returns the Service and the ports to which a parent reference attaches a route.
pub fn resolve_parent<'a>(
    view: &'a View,
    kind: &Kind,
    route: &Route,
    parent: &Reference,
) -> Result<(&'a Service, Vec<u32>), ConditionError> {
    if kind == kinds::TLS_ROUTE {
        return Err((
            "UnsupportedValue",
            "A TLSRoute cannot have a Service parent".to_owned(),
        ));
    }

    let key = ObjectKey::new(parent.namespace_or(route.namespace()), &parent.name);
    let service = view
        .registry
        .for_source(Origin::Kubernetes, &key)
        .first()
        .filter(|service| service.resolution != Resolution::Alias);
    let treatment = if kind == kinds::TCP_ROUTE {
        Treatment::Tcp
    } else {
        Treatment::Http
    };

    let ports = service
        .iter()
        .flat_map(|service| &service.ports)
        .filter(|port| {
            parent.port.is_none_or(|number| number == port.number)
                && (parent.section_name.is_empty() || parent.section_name == port.name)
                && [treatment, Treatment::Auto].contains(&port.protocol.treatment())
        });
    let ports: Vec<u32> = ports.map(|port| port.number).collect();
    match service {
        Some(service) if !ports.is_empty() => Ok((service, ports)),
        _ => Err((
            "NoMatchingParent",
            format!("Service {key} does not exist or has no matching port for this protocol"),
        )),
    }
}

impl ServiceRoutes {
    /// `services` are the services that the client can call.
    pub fn for_client(
        view: &View,
        client: &Workload,
        services: &BTreeMap<String, Arc<Service>>,
    ) -> ServiceRoutes {
        let mut all = ServiceRoutes::default();
        let is_understood = |kind| {
            client.role == Role::Sidecar || (client.role == Role::Grpc && kind == kinds::GRPC_ROUTE)
        };
        for (kind, object) in view
            .api
            .routes()
            .into_iter()
            .filter(|(kind, _)| is_understood(*kind))
        {
            for parent in object
                .spec
                .parent_refs
                .iter()
                .filter(|parent| parent.is_service())
            {
                if let Ok((service, ports)) = resolve_parent(view, kind, object, parent)
                    && (object.namespace() == service.namespace
                        || object.namespace() == client.namespace)
                    && services.contains_key(&service.host)
                {
                    all.0
                        .entry(service.host.clone())
                        .or_default()
                        .push(Attachment {
                            kind,
                            object: object.clone(),
                            ports,
                        });
                }
            }
        }
        all
    }

    /// Returns the hosts to which the routes send traffic.
    pub fn backends(&self, view: &View) -> impl Iterator<Item = String> {
        let routes = self.0.values().flatten().map(Attachment::route);
        routes.flat_map(move |route| {
            route
                .backends()
                .filter_map(move |backend| Some(route.destination(view, backend).ok()?.host))
        })
    }

    /// Returns the routes of a port, oldest first. Consumer routes replace producer routes.
    pub fn attached(&self, service: &Service, port: &Port, is_tcp: bool) -> Vec<AnyRoute<'_>> {
        let all = self.0.get(&service.host).into_iter().flatten();
        let mut routes: Vec<_> = all
            .filter(|attachment| {
                attachment.ports.contains(&port.number)
                    && (attachment.kind == kinds::TCP_ROUTE) == is_tcp
            })
            .map(Attachment::route)
            .collect();
        let is_consumer = |route: &AnyRoute<'_>| route.object.namespace() != service.namespace;
        if routes.iter().any(is_consumer) {
            routes.retain(is_consumer);
        }
        routes.sort_by_key(|route| route.object.creation_order());
        routes
    }
}
