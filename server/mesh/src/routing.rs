//! Preprocessed VirtualServices: names are fully qualified, delegates are inlined, and objects are sorted oldest first.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use trireme_model::istio::{self, HttpMatchRequest, HttpRoute, StringMatch};
use trireme_reconcile::ObjectKey;

use crate::gateway_name::{MESH_GATEWAY, qualify_gateways};
use crate::service::Visibility;
use crate::view::View;
use crate::{host, reference};

/// A VirtualService in the form that xDS generation uses: its hosts and gateway names are fully qualified, and its
/// delegate VirtualServices are inlined.
#[derive(Debug, Clone)]
pub struct Routing {
    pub key: ObjectKey,
    pub created: Option<Timestamp>,
    /// Fully qualified, lowercase hosts.
    pub hosts: Vec<String>,
    /// The gateways that the VirtualService is bound to: `mesh` or `namespace/name`.
    pub gateways: Vec<String>,
    pub visibility: Visibility,
    /// The spec, with fully qualified destinations and with delegates inlined.
    pub spec: istio::VirtualServiceSpec,
    /// The API path of the VirtualService. Generated routes record it in their xDS metadata to identify where they came
    /// from.
    pub reference: String,
}

impl Routing {
    /// Returns all destinations of the VirtualService, including mirrors.
    pub fn destinations(&self) -> impl Iterator<Item = &istio::Destination> {
        let http = self.spec.http.iter().flat_map(|route| {
            let routes = route.route.iter().map(|route| &route.destination);
            let mirrors = route.mirrors.iter().map(|mirror| &mirror.destination);
            routes.chain(&route.mirror).chain(mirrors)
        });
        let tls = self.spec.tls.iter().flat_map(|route| &route.route);
        let tcp = self.spec.tcp.iter().flat_map(|route| &route.route);
        http.chain(tls.chain(tcp).map(|route| &route.destination))
    }

    pub fn for_mesh(&self) -> bool {
        self.gateways.iter().any(|gateway| gateway == MESH_GATEWAY)
    }
}

/// Index of all preprocessed VirtualServices.
#[derive(Debug, Default)]
pub struct RoutingIndex {
    /// All VirtualServices that have hosts, oldest first.
    all: Vec<Arc<Routing>>,
    by_gateway: BTreeMap<String, Vec<Arc<Routing>>>,
    /// True if some route matches on source labels, so that pods in the same namespace may get different routes.
    pub uses_source_labels: bool,
}

impl RoutingIndex {
    pub fn build(view: &View) -> RoutingIndex {
        let mut index = RoutingIndex::default();
        let with_hosts = view.virtual_services.values();
        for object in with_hosts.filter(|object| !object.spec.hosts.is_empty()) {
            index.all.push(Arc::new(preprocess(view, object)));
        }
        index.all.sort_by(|one, other| {
            let rank = |routing: &Routing| {
                (
                    routing.created,
                    routing.key.name.clone(),
                    routing.key.namespace.clone(),
                )
            };
            rank(one).cmp(&rank(other))
        });
        for routing in &index.all {
            for gateway in &routing.gateways {
                let bound = index.by_gateway.entry(gateway.clone());
                bound.or_default().push(routing.clone());
            }
            index.uses_source_labels |= uses_source_labels(&routing.spec);
        }
        index
    }

    pub fn all(&self) -> &[Arc<Routing>] {
        &self.all
    }

    /// Returns the VirtualServices bound to a gateway (`mesh` or `namespace/name`), oldest first.
    pub fn for_gateway(&self, gateway: &str) -> &[Arc<Routing>] {
        self.by_gateway.get(gateway).map_or(&[], Vec::as_slice)
    }
}

fn uses_source_labels(spec: &istio::VirtualServiceSpec) -> bool {
    let http = spec.http.iter().flat_map(|route| &route.r#match);
    let tls = spec.tls.iter().flat_map(|route| &route.r#match);
    let tcp = spec.tcp.iter().flat_map(|route| &route.r#match);
    http.clone()
        .any(|matched| !matched.source_labels.is_empty())
        || tls.clone().any(|matched| !matched.source_labels.is_empty())
        || tcp.clone().any(|matched| !matched.source_labels.is_empty())
}

fn preprocess(view: &View, object: &istio::VirtualService) -> Routing {
    let namespace = object.namespace();
    let mut spec = object.spec.clone();
    spec.http = spec
        .http
        .into_iter()
        .flat_map(|route| match &route.delegate {
            Some(delegate) => delegated(view, namespace, &route, delegate),
            None => {
                let mut route = route;
                qualify_http_route(&mut route, namespace);
                vec![route]
            }
        })
        .collect();
    for route in &mut spec.tls {
        for matched in &mut route.r#match {
            qualify_gateways(&mut matched.gateways, namespace);
        }
        qualify_destinations(&mut route.route, namespace);
    }

    for route in &mut spec.tcp {
        for matched in &mut route.r#match {
            qualify_gateways(&mut matched.gateways, namespace);
        }
        qualify_destinations(&mut route.route, namespace);
    }

    let mut gateways = spec.gateways.clone();
    if gateways.is_empty() {
        gateways.push(MESH_GATEWAY.to_owned());
    }
    qualify_gateways(&mut gateways, namespace);

    let export_to = match object.spec.export_to.is_empty() {
        true => &view.mesh.default_virtual_service_export_to,
        false => &object.spec.export_to,
    };
    Routing {
        key: ObjectKey::of(&object.metadata),
        created: object
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0),
        hosts: spec
            .hosts
            .iter()
            .map(|name| host::resolve(name, namespace))
            .collect(),
        gateways,
        visibility: Visibility::read(export_to.iter().map(String::as_str), namespace),
        spec,
        reference: reference("VirtualService", &ObjectKey::of(&object.metadata)),
    }
}

fn qualify_destinations(routes: &mut [istio::RouteDestination], namespace: &str) {
    for route in routes {
        qualify_destination(&mut route.destination, namespace);
    }
}

fn qualify_destination(destination: &mut istio::Destination, namespace: &str) {
    destination.host = host::resolve(&destination.host, namespace);
}

fn qualify_http_route(route: &mut HttpRoute, namespace: &str) {
    for matched in &mut route.r#match {
        qualify_gateways(&mut matched.gateways, namespace);
    }
    for destination in &mut route.route {
        qualify_destination(&mut destination.destination, namespace);
    }
    for mirror in &mut route.mirrors {
        qualify_destination(&mut mirror.destination, namespace);
    }
    if let Some(mirror) = &mut route.mirror {
        qualify_destination(mirror, namespace);
    }
}

/// Returns the routes of a delegate VirtualService, each narrowed by the match conditions of the delegating route.
/// Returns no routes if the delegate does not exist or is not exported to this namespace. Nested delegation is ignored.
fn delegated(
    view: &View,
    namespace: &str,
    root: &HttpRoute,
    delegate: &istio::Delegate,
) -> Vec<HttpRoute> {
    let delegate_namespace = match delegate.namespace.as_str() {
        "" => namespace,
        other => other,
    };
    let key = ObjectKey::new(delegate_namespace, delegate.name.clone());
    let Some(object) = view.virtual_services.get(&key) else {
        return Vec::new();
    };

    let visibility = Visibility::read(
        object.spec.export_to.iter().map(String::as_str),
        delegate_namespace,
    );
    if !object.spec.hosts.is_empty() || !visibility.includes(namespace) {
        return Vec::new();
    }

    let mut routes = Vec::new();
    for route in object
        .spec
        .http
        .iter()
        .filter(|route| route.delegate.is_none())
    {
        let mut merged = route.clone();
        qualify_http_route(&mut merged, delegate_namespace);
        let mut outer = root.r#match.clone();
        for matched in &mut outer {
            qualify_gateways(&mut matched.gateways, namespace);
        }

        merged.r#match = match (outer.is_empty(), merged.r#match.is_empty()) {
            (true, _) => merged.r#match,
            (false, true) => outer,
            (false, false) => {
                let pairs = outer.iter().flat_map(|outer| {
                    let inner = merged.r#match.iter();
                    inner
                        .filter_map(|inner| intersect(outer, inner))
                        .collect::<Vec<_>>()
                });
                let narrowed: Vec<HttpMatchRequest> = pairs.collect();
                if narrowed.is_empty() {
                    // No request can satisfy both the match conditions of the delegating VirtualService route and those
                    // of this route in the delegate, so skip this route.
                    continue;
                }
                narrowed
            }
        };
        merged.name = match (root.name.is_empty(), merged.name.is_empty()) {
            (false, false) => format!("{}-{}", root.name, merged.name),
            (false, true) => root.name.clone(),
            (true, _) => merged.name,
        };
        inherit(&mut merged, root);
        routes.push(merged);
    }
    routes
}

/// Copies settings from the delegating route `root` into the delegate's route, for each setting that the delegate's
/// route does not specify.
fn inherit(route: &mut HttpRoute, root: &HttpRoute) {
    route.rewrite = route.rewrite.take().or_else(|| root.rewrite.clone());
    route.timeout = route.timeout.or(root.timeout);
    route.retries = route.retries.take().or_else(|| root.retries.clone());
    route.fault = route.fault.take().or_else(|| root.fault.clone());
    route.cors_policy = route
        .cors_policy
        .take()
        .or_else(|| root.cors_policy.clone());
    route.mirror = route.mirror.take().or_else(|| root.mirror.clone());
    if route.mirror_percentage.is_none() {
        route.mirror_percentage = root.mirror_percentage.clone();
    }
    if route.mirrors.is_empty() {
        route.mirrors = root.mirrors.clone();
    }

    let Some(outer) = &root.headers else { return };
    let inner = route.headers.get_or_insert_default();
    for (inner, outer) in [
        (&mut inner.request, &outer.request),
        (&mut inner.response, &outer.response),
    ] {
        let Some(outer) = outer else { continue };
        let inner = inner.get_or_insert_default();
        for (name, value) in &outer.set {
            inner
                .set
                .entry(name.clone())
                .or_insert_with(|| value.clone());
        }
        for (name, value) in &outer.add {
            inner
                .add
                .entry(name.clone())
                .or_insert_with(|| value.clone());
        }
        inner.remove.extend(outer.remove.iter().cloned());
    }
}

/// Combines a match condition of a delegating VirtualService route (`outer`) with one of its delegate (`inner`). The
/// result matches the requests that satisfy both. Returns `None` if the two conditions conflict.
fn intersect(outer: &HttpMatchRequest, inner: &HttpMatchRequest) -> Option<HttpMatchRequest> {
    fn either(
        outer: &Option<StringMatch>,
        inner: &Option<StringMatch>,
    ) -> Option<Option<StringMatch>> {
        match (outer, inner) {
            (Some(outer), Some(inner)) => narrows(outer, inner).then(|| Some(inner.clone())),
            (one, other) => Some(other.clone().or_else(|| one.clone())),
        }
    }
    fn union<V: Clone>(
        outer: &BTreeMap<String, V>,
        inner: &BTreeMap<String, V>,
        is_compatible: fn(&V, &V) -> bool,
    ) -> Option<BTreeMap<String, V>> {
        let mut all = outer.clone();
        for (name, value) in inner {
            if all
                .insert(name.clone(), value.clone())
                .is_some_and(|previous| !is_compatible(&previous, value))
            {
                return None;
            }
        }
        Some(all)
    }

    let uri = either(&outer.uri, &inner.uri)?;
    if outer.port != 0 && inner.port != 0 && outer.port != inner.port {
        return None;
    }
    if !outer.source_namespace.is_empty()
        && !inner.source_namespace.is_empty()
        && outer.source_namespace != inner.source_namespace
    {
        return None;
    }

    let name = match (outer.name.is_empty(), inner.name.is_empty()) {
        (false, false) => format!("{}-{}", outer.name, inner.name),
        (false, true) => outer.name.clone(),
        (true, _) => inner.name.clone(),
    };
    Some(HttpMatchRequest {
        name,
        uri,
        scheme: either(&outer.scheme, &inner.scheme)?,
        method: either(&outer.method, &inner.method)?,
        authority: either(&outer.authority, &inner.authority)?,
        headers: union(&outer.headers, &inner.headers, narrows)?,
        without_headers: union(
            &outer.without_headers,
            &inner.without_headers,
            PartialEq::eq,
        )?,
        query_params: union(&outer.query_params, &inner.query_params, narrows)?,
        port: outer.port.max(inner.port),
        source_labels: union(&outer.source_labels, &inner.source_labels, PartialEq::eq)?,
        source_namespace: match inner.source_namespace.is_empty() {
            true => outer.source_namespace.clone(),
            false => inner.source_namespace.clone(),
        },
        gateways: match inner.gateways.is_empty() {
            true => outer.gateways.clone(),
            false => inner.gateways.clone(),
        },
        ignore_uri_case: outer.ignore_uri_case || inner.ignore_uri_case,
        stat_prefix: match inner.stat_prefix.is_empty() {
            true => outer.stat_prefix.clone(),
            false => inner.stat_prefix.clone(),
        },
    })
}

/// Returns true if `outer` matches everything that `inner` matches.
fn narrows(outer: &StringMatch, inner: &StringMatch) -> bool {
    match (outer, inner) {
        (StringMatch::Prefix(prefix), StringMatch::Prefix(text) | StringMatch::Exact(text)) => {
            text.starts_with(prefix)
        }
        _ => outer == inner,
    }
}
