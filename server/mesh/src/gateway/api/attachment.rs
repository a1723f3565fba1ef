//! Gateway API route attachment: matches routes to listeners and resolves their backend Services.

use trireme_model::istio::gateway_api::{GROUP, Gateway, Listener, Reference, Route};
use trireme_model::istio::{Destination, PortSelector};
use trireme_model::kinds::Kind;
use trireme_model::selector::LabelSelector;
use trireme_reconcile::ObjectKey;

use super::{ConditionError, hostname, resolve_reference, route_kinds};
use crate::gateway::{Server, servers};
use crate::host;
use crate::service::Origin;
use crate::view::View;
use crate::workload::Workload;

/// An HTTPRoute, GRPCRoute or TLSRoute.
#[derive(Clone, Copy)]
pub struct AnyRoute<'a> {
    pub kind: &'static Kind,
    pub object: &'a Route,
    /// Whether the route is evaluated for a Service parent. Its backends then need no ReferenceGrant, because clients
    /// call them with their own identity.
    pub in_mesh: bool,
}

/// Returns the route kinds that a listener accepts.
pub fn kinds_of(listener: &Listener) -> Vec<&'static str> {
    let referenced = &listener.allowed_routes.kinds;
    let all = route_kinds(listener).iter().copied();
    all.filter(|kind| {
        referenced.is_empty() || referenced.iter().any(|allowed| allowed.is(GROUP, kind))
    })
    .collect()
}

/// Returns the routes attached to a listener, oldest first, each with the hostnames that it shares with the listener.
pub fn attached<'a>(
    view: &'a View,
    gateway: &Gateway,
    listener: &'a Listener,
) -> Vec<(AnyRoute<'a>, Vec<&'a str>)> {
    let key = Some(ObjectKey::of(&gateway.metadata));
    let all = AnyRoute::all(view).filter(|route| {
        let mut parents = route.object.spec.parent_refs.iter();
        parents.any(|parent| route.gateway(parent) == key && selects_listener(parent, listener))
            && route.is_allowed(view, gateway, listener)
    });
    let mut all: Vec<_> = all.map(|route| (route, route.hosts(listener))).collect();
    all.retain(|(_, hosts)| !hosts.is_empty());
    all.sort_by_key(|(route, _)| route.object.creation_order());
    all
}

fn selects_listener(parent: &Reference, listener: &Listener) -> bool {
    (parent.section_name.is_empty() || parent.section_name == listener.name)
        && parent.port.is_none_or(|port| port == listener.port)
}

impl<'a> AnyRoute<'a> {
    pub fn all(view: &'a View) -> impl Iterator<Item = AnyRoute<'a>> {
        view.api
            .routes()
            .into_iter()
            .map(|(kind, object)| AnyRoute {
                kind,
                object,
                in_mesh: false,
            })
    }

    pub fn reference(self) -> String {
        super::reference(self.kind.kind(), &ObjectKey::of(&self.object.metadata))
    }

    /// Returns the Gateway that a parent reference refers to, or `None` if the parent is of another kind.
    pub fn gateway(self, parent: &Reference) -> Option<ObjectKey> {
        parent
            .is(GROUP, "Gateway")
            .then(|| ObjectKey::new(parent.namespace_or(self.object.namespace()), &parent.name))
    }

    fn is_allowed(self, view: &View, gateway: &Gateway, listener: &Listener) -> bool {
        let allowed = &listener.allowed_routes.namespaces;
        let own = self.object.namespace();
        let namespace_allowed = match allowed.from.as_str() {
            "All" => true,
            "Selector" => match (
                LabelSelector::from_json(&allowed.selector),
                view.namespaces.get(own),
            ) {
                (Ok(selector), Some(labels)) => {
                    !allowed.selector.is_null() && selector.matches(labels)
                }
                _ => false,
            },
            _ => own == gateway.namespace(),
        };
        namespace_allowed && kinds_of(listener).contains(&self.kind.kind())
    }

    fn hosts(self, listener: &'a Listener) -> Vec<&'a str> {
        let outer = hostname(listener);
        let own = &self.object.spec.hostnames;
        if own.is_empty() {
            return vec![outer];
        }
        let shared = own
            .iter()
            .map(String::as_str)
            .filter(|name| host::matches(name, outer));
        shared
            .map(|name| {
                if host::covers(outer, name) {
                    name
                } else {
                    outer
                }
            })
            .collect()
    }

    /// If no listener of the parent Gateway accepts the route, returns the reason.
    pub fn rejection(
        self,
        view: &View,
        gateway: &'a Gateway,
        parent: &Reference,
    ) -> Option<ConditionError> {
        let chosen = || {
            gateway
                .spec
                .listeners
                .iter()
                .filter(|listener| selects_listener(parent, listener))
        };
        let allowing = || chosen().filter(|listener| self.is_allowed(view, gateway, listener));
        let (reason, message) = if chosen().next().is_none() {
            (
                "NoMatchingParent",
                "The Gateway has no listener that matches this sectionName and port",
            )
        } else if allowing().next().is_none() {
            (
                "NotAllowedByListeners",
                "No listener's allowedRoutes permits this route kind and namespace",
            )
        } else if allowing().all(|listener| self.hosts(listener).is_empty()) {
            (
                "NoMatchingListenerHostname",
                "No listener matches any of the route's hostnames",
            )
        } else {
            return None;
        };
        Some((reason, message.to_owned()))
    }

    /// Returns the references to all of the route's backends, including mirror targets.
    pub fn backends(self) -> impl Iterator<Item = &'a Reference> {
        self.object.spec.rules.iter().flat_map(|rule| {
            let mirrors = rule
                .filters
                .iter()
                .filter_map(|filter| filter.request_mirror.as_ref());
            rule.backend_refs
                .iter()
                .map(|backend| &backend.to)
                .chain(mirrors.map(|mirror| &mirror.backend_ref))
        })
    }

    pub fn destination(
        self,
        view: &View,
        referenced: &Reference,
    ) -> Result<Destination, ConditionError> {
        if !referenced.is("", "Service") {
            return Err((
                "InvalidKind",
                format!("{} {} is not a Service", referenced.kind, referenced.name),
            ));
        }
        let namespace = self.object.namespace();
        let key = match self.in_mesh {
            true => ObjectKey::new(referenced.namespace_or(namespace), &referenced.name),
            false => resolve_reference(view, self.kind.kind(), namespace, referenced)?,
        };
        let number = referenced.port.unwrap_or_default();
        let service = view.registry.for_source(Origin::Kubernetes, &key).first();
        let Some(service) = service.filter(|service| service.port(number).is_some()) else {
            return Err((
                "BackendNotFound",
                format!("Service {key} does not exist or has no port {number}"),
            ));
        };
        Ok(Destination {
            host: service.host.clone(),
            subset: String::new(),
            port: Some(PortSelector { number }),
        })
    }
}

pub fn listener_of<'a>(view: &'a View, server: &Server) -> Option<(&'a Gateway, &'a Listener)> {
    let (key, index) = server.listener.as_ref()?;
    let gateway: &Gateway = view.api.gateways.get(key)?;
    Some((gateway, gateway.spec.listeners.get(*index)?))
}

/// Returns the routes attached to a server's listener, each with its hostnames on that listener.
pub fn routes_of<'a>(view: &'a View, server: &Server) -> Vec<(AnyRoute<'a>, Vec<&'a str>)> {
    let listener = listener_of(view, server);
    listener.map_or_else(Vec::new, |(gateway, listener)| {
        attached(view, gateway, listener)
    })
}

/// Returns the hosts of all backend Services of a workload's routes.
pub fn destinations(view: &View, workload: &Workload) -> Vec<String> {
    let all = servers(view, workload).into_values().flatten();
    let listeners = all.filter_map(|server| listener_of(view, &server));
    let routes = listeners.flat_map(|(gateway, listener)| attached(view, gateway, listener));
    let found = routes.flat_map(|(route, _)| {
        route
            .backends()
            .filter_map(move |backend| route.destination(view, backend).ok())
    });
    found.map(|destination| destination.host).collect()
}
