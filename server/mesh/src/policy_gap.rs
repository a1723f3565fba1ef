//! Finds traffic that a security policy with `targetRefs` would guard in Istio, but that no proxy here can check.
//!
//! Admission rejects a write that opens such a gap. A stored policy that has one gets a condition.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::istio::{Object, Targeted};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_reconcile::{Change, ObjectKey};

use crate::gateway::api::ManagedGateway;
use crate::policy_target::Frontends;
use crate::routing::RoutingIndex;
use crate::service::{Origin, Service};
use crate::view::{Typed, View, selects};
use crate::{host, mesh_config};

pub const POLICY_KINDS: [&Kind; 2] = [kinds::AUTHORIZATION_POLICY, kinds::REQUEST_AUTHENTICATION];
/// The namespaced kinds that decide which traffic a policy has to guard.
const SUBJECT_KINDS: [&Kind; 7] = [
    kinds::SERVICE,
    kinds::SERVICE_ENTRY,
    kinds::VIRTUAL_SERVICE,
    kinds::KUBERNETES_GATEWAY,
    kinds::HTTP_ROUTE,
    kinds::GRPC_ROUTE,
    kinds::TCP_ROUTE,
];

/// Traffic for which a policy is not enforced.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap {
    pub policy_kind: &'static str,
    pub policy: ObjectKey,
    /// The namespace of the Gateway, ServiceEntry or route that carries the traffic.
    namespace: String,
    pub(crate) reason: &'static str,
    /// The traffic, and how to close the gap.
    pub description: String,
}

/// A backend to which a route sends the requests for a Service of the route's own namespace.
struct RoutedBackend<'a> {
    route: String,
    frontend: &'a Service,
    host: String,
    port: Option<u32>,
}

impl RoutedBackend<'_> {
    /// Returns the backend's namespace if its host is the name of a Kubernetes Service.
    fn namespace(&self) -> Option<&str> {
        let name = self.host.strip_suffix(host::CLUSTER_DOMAIN)?;
        Some(name.strip_suffix(".svc.")?.split_once('.')?.1)
    }

    /// Returns true if the frontend selects all pod ports to which the route sends requests.
    fn is_behind_frontend(&self, backend: &Service) -> bool {
        let frontend = self.frontend;
        let mut ports = backend
            .ports
            .iter()
            .filter(|port| self.port.is_none_or(|number| number == port.number));
        backend.namespace == frontend.namespace
            && !frontend.selector.is_empty()
            && selects(&frontend.selector, &backend.selector)
            && ports.all(|port| frontend.ports.iter().any(|own| own.target == port.target))
    }
}

fn routed_backends(view: &View) -> Vec<RoutedBackend<'_>> {
    let mut all = Vec::new();
    let routings = RoutingIndex::build(view);
    for routing in routings.all().iter().filter(|routing| routing.for_mesh()) {
        let services = routing
            .hosts
            .iter()
            .flat_map(|host| view.registry.for_host(host));
        for frontend in services.filter(|service| service.namespace == routing.key.namespace) {
            all.extend(routing.destinations().map(|destination| RoutedBackend {
                route: format!("VirtualService {}", routing.key),
                frontend,
                host: destination.host.clone(),
                port: destination.port.as_ref().map(|port| port.number),
            }));
        }
    }

    for (kind, route) in view.api.routes() {
        let namespace = route.namespace();
        let parents = route.spec.parent_refs.iter();
        let parents = parents
            .filter(|parent| parent.is_service() && parent.namespace_or(namespace) == namespace);
        let frontends = parents.flat_map(|parent| {
            let key = ObjectKey::new(namespace, &parent.name);
            view.registry.for_source(Origin::Kubernetes, &key)
        });
        for frontend in frontends {
            let backends = route.spec.rules.iter().flat_map(|rule| &rule.backend_refs);
            all.extend(backends.map(|backend| RoutedBackend {
                route: format!("{} {namespace}/{}", kind.kind(), route.name()),
                frontend,
                host: host::resolve(&backend.to.name, backend.to.namespace_or(namespace)),
                port: backend.to.port,
            }));
        }
    }
    all.retain(|routed| {
        routed.frontend.origin == Origin::Kubernetes && routed.host != routed.frontend.host
    });
    all
}

/// Returns the gaps of all policies.
pub(crate) fn find(view: &View) -> BTreeSet<Gap> {
    let mut gaps = BTreeSet::new();
    let authorization = &view.authorization_policies;
    gaps.extend(gaps_of(view, "AuthorizationPolicy", authorization));
    let authentication = &view.request_authentications;
    gaps.extend(gaps_of(view, "RequestAuthentication", authentication));
    gaps
}

fn gaps_of<S: Default + Targeted>(
    view: &View,
    policy_kind: &'static str,
    policies: &Typed<Object<S>>,
) -> Vec<Gap> {
    let mut gaps = Vec::new();
    if policies
        .values()
        .all(|policy| policy.spec.targets().is_empty())
    {
        return gaps;
    }
    let mut add = |policy: &Object<S>, namespace: &str, reason, description| {
        gaps.push(Gap {
            policy_kind,
            policy: ObjectKey::of(&policy.metadata),
            namespace: namespace.to_owned(),
            reason,
            description,
        });
    };

    for policy in policies.values() {
        for description in shared_gateways(view, policy.namespace(), &policy.spec) {
            add(policy, policy.namespace(), "SharedGateway", description);
        }
    }

    let services = view.registry.all().flat_map(|(_, services)| services);
    for entry in services.filter(|service| service.origin == Origin::ServiceEntry) {
        for policy in Frontends::of_service(view, entry).policies(view, policies) {
            let description = format!(
                "ServiceEntry {}, which uses its waypoint; use an egress gateway, and label the ServiceEntry \
                 istio.io/use-waypoint=none",
                entry.source
            );
            add(policy, &entry.namespace, "EgressWaypoint", description);
        }
    }

    for routed in routed_backends(view) {
        let frontend = routed.frontend;
        let backends = view.registry.for_host(&routed.host);
        let backend = backends
            .iter()
            .find(|service| service.origin == Origin::Kubernetes);
        let enforced = match backend {
            Some(backend) if routed.is_behind_frontend(backend) => continue,
            Some(backend) => Frontends::of_service(view, backend).policies(view, policies),
            // A Service that does not exist receives no requests.
            None if backends.is_empty() && routed.namespace().is_some() => continue,
            None => Vec::new(),
        };
        for policy in Frontends::of_service(view, frontend).policies(view, policies) {
            if !enforced.iter().any(|other| std::ptr::eq(*other, policy)) {
                let description = format!(
                    "the requests that {} sends from Service {} to {}; the policy must also target that backend",
                    routed.route, frontend.name, routed.host
                );
                add(policy, &frontend.namespace, "RoutedElsewhere", description);
            }
        }
    }
    gaps
}

/// Describes each target of a policy in `namespace` that is a Gateway with the proxies of another namespace.
pub(crate) fn shared_gateways(view: &View, namespace: &str, spec: &impl Targeted) -> Vec<String> {
    let targets = spec.targets().into_iter();
    targets
        .filter(|target| target.kind == "Gateway")
        .filter_map(|target| ManagedGateway::lookup(view, &ObjectKey::new(namespace, &target.name)))
        .filter(|gateway| gateway.service.namespace != namespace)
        .map(|gateway| {
            format!(
                "Gateway {}, which shares the proxies of {}; use GatewayClass istio to give the Gateway dedicated proxies",
                gateway.key(),
                gateway.service
            )
        })
        .collect()
}

/// The stored objects, as admission reads them.
pub trait Objects {
    type Error;

    /// Lists the objects of a kind in one namespace, or in all. It may omit the policies that have no targets.
    fn list(&self, kind: &Kind, namespace: Option<&str>) -> Result<Vec<Value>, Self::Error>;
    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Value>;
}

/// Returns the version of `kind` to pass to [`opened_by`], if writing such an object can open a gap.
pub fn checked_kind(kind: &Kind) -> Option<&'static Kind> {
    let checked = POLICY_KINDS.into_iter().chain(SUBJECT_KINDS);
    checked
        .chain([kinds::NAMESPACE])
        .find(|checked| checked.storage() == kind.storage())
}

/// Returns a gap that writing `object` would open in its own namespace. Other namespaces do not count, so that a tenant
/// cannot block the policy of a shared waypoint or of the whole mesh.
///
/// # Errors
/// Returns the error of a failed list.
pub fn opened_by<O: Objects>(
    objects: &O,
    kind: &'static Kind,
    object: &Value,
) -> Result<Option<Gap>, O::Error> {
    let namespace = match kind == kinds::NAMESPACE {
        true => meta::name(object),
        false => meta::namespace(object),
    };
    let mut view = View::default();
    let settings = objects.get(
        kinds::CONFIG_MAP,
        mesh_config::NAMESPACE,
        mesh_config::CONFIG_MAP,
    );
    load(&mut view, kinds::CONFIG_MAP, settings);
    load(
        &mut view,
        kinds::NAMESPACE,
        objects.get(kinds::NAMESPACE, "", namespace),
    );
    for kind in POLICY_KINDS.into_iter().chain([kinds::GATEWAY_CLASS]) {
        load(&mut view, kind, objects.list(kind, None)?);
    }
    let has_policies =
        !view.authorization_policies.is_empty() || !view.request_authentications.is_empty();
    if !has_policies && !POLICY_KINDS.contains(&kind) {
        return Ok(None);
    }
    for kind in SUBJECT_KINDS {
        load(&mut view, kind, objects.list(kind, Some(namespace))?);
    }

    let before = gaps_in(objects, &mut view, namespace);
    load(&mut view, kind, [object.clone()]);
    let after = gaps_in(objects, &mut view, namespace);
    Ok(after.difference(&before).next().cloned())
}

/// Returns the gaps in one namespace, after adding the backends in other namespaces to `view`.
fn gaps_in(objects: &impl Objects, view: &mut View, namespace: &str) -> BTreeSet<Gap> {
    let backends: BTreeSet<ObjectKey> = routed_backends(view)
        .iter()
        .filter_map(|routed| {
            let name = routed.host.split('.').next()?;
            Some(ObjectKey::new(routed.namespace()?, name))
        })
        .collect();
    for key in backends.iter().filter(|key| key.namespace != namespace) {
        load(
            view,
            kinds::NAMESPACE,
            objects.get(kinds::NAMESPACE, "", &key.namespace),
        );
        load(
            view,
            kinds::SERVICE,
            objects.get(kinds::SERVICE, &key.namespace, &key.name),
        );
    }

    let mut gaps = find(view);
    gaps.retain(|gap| gap.namespace == namespace);
    gaps
}

fn load(view: &mut View, kind: &'static Kind, objects: impl IntoIterator<Item = Value>) {
    for object in objects {
        // The mesh ignores a malformed object too.
        let _ = view.update(kind, Change::Upsert(object));
    }
}
